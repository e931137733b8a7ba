"""Datasets, loaders and streams. ``dataset`` has the samples by index, and ``make_data`` returns what the loop reads.

The plain loop has ``WORKERS = 0``: workers must change nothing.
"""

from scripts.check_loops.parts.part import Group, Part

_LOADER = {"kind": "loader"}
_STREAM = {"kind": "stream"}
_OF_DATASETS = """
    import datasets

    table = datasets.Dataset.from_dict({"x": dataset.x.tolist(), "y": dataset.y.tolist(), "index": range(SAMPLES)})
    stream = table.to_iterable_dataset(num_shards=4).with_format("torch")
"""


_GLOBAL = ("global_generators",)


def _loader(name: str, arguments: str, share: float = 1.0, *, top: str = "", traits: tuple[str, ...] = ()) -> Part:
    return Part(
        name,
        share,
        traits,
        top=top,
        data=f"return DataLoader(dataset, {arguments}, num_workers=WORKERS)",
        values=_LOADER,
    )


DATA = Group(
    "data",
    (
        Part("dataset", 10, traits=("no_loader",), data="return dataset"),
        _loader("loader_in_order", "BATCH, drop_last=True"),
        _loader("shuffling_loader", "BATCH, shuffle=True", 2, traits=_GLOBAL),
        _loader("loader_with_generator", "BATCH, shuffle=True, generator=torch.Generator().manual_seed(5)"),
        _loader("weighted_sampler", "BATCH, sampler=WeightedRandomSampler(1.0 + dataset.y, 5 * BATCH)", traits=_GLOBAL),
        Part(
            "distributed_sampler",
            2,
            excludes=("accelerate",),
            data="""
                sampler = DistributedSampler(dataset, RANKS, rank, seed=3)
                return DataLoader(dataset, BATCH, sampler=sampler, num_workers=WORKERS)
            """,
            values={**_LOADER, "is_split_by_rank": True},
        ),
        _loader(
            "batch_sampler",
            "batch_sampler=Buckets()",
            traits=_GLOBAL,
            top="""
                class Buckets:
                    def __iter__(self):
                        order = np.random.permutation(SAMPLES).tolist()
                        while len(order) >= (size := random.randint(4, 9)):
                            yield [order.pop() for _ in range(size)]
            """,
        ),
        Part(
            "stream_with_state_dict",
            traits=("stream", "no_loader"),
            top="""
                class Stream(IterableDataset):
                    epoch = position = 0

                    def set_epoch(self, epoch):
                        self.epoch = epoch

                    def __iter__(self):
                        order = random.Random(self.epoch).sample(range(SAMPLES), SAMPLES)
                        while self.position < SAMPLES:
                            self.position += 1
                            yield dataset[order[self.position - 1]]
                        self.position = 0

                    def state_dict(self):
                        return {"position": self.position}

                    def load_state_dict(self, state):
                        self.position = state["position"]
            """,
            data="return Stream()",
            values=_STREAM,
        ),
        Part(
            "endless_stream",
            traits=("stream",),
            excludes=("accelerate",),
            top="""
                class Stream(IterableDataset):
                    def __iter__(self):
                        chance = random.Random(4)
                        while True:
                            yield dataset[chance.randrange(SAMPLES)]
            """,
            data="return DataLoader(Stream(), BATCH, num_workers=WORKERS)",
            values=_LOADER,
        ),
        Part(
            "stream_of_datasets",
            traits=("stream", "no_loader"),
            data=f"{_OF_DATASETS}    return stream.shuffle(seed=2, buffer_size=16)",
            libraries=("datasets",),
            values=_STREAM,
        ),
        Part(
            "stream_of_datasets_by_rank",
            0.5,
            traits=("stream",),
            excludes=("accelerate",),
            data=f"""{_OF_DATASETS}
    from datasets.distributed import split_dataset_by_node

    return DataLoader(split_dataset_by_node(stream, rank, RANKS), BATCH, drop_last=True)
            """,
            libraries=("datasets",),
            values={**_LOADER, "is_split_by_rank": True},
        ),
        Part(
            "peeked_stream_of_datasets",
            0.5,
            traits=("stream", "no_loader"),
            data=f"{_OF_DATASETS}    next(iter(stream))\n    return stream",
            values=_STREAM,
            libraries=("datasets",),
        ),
        _loader(
            "batch_sampler_that_sets_attributes",
            "batch_sampler=Batches()",
            0.7,
            top="""
                class Batches:
                    rounds = 0

                    def __iter__(self):
                        self.rounds += 1
                        self.order = random.Random(self.rounds).sample(range(SAMPLES), SAMPLES)
                        for self.first in range(0, SAMPLES, BATCH):
                            yield self.order[self.first : self.first + BATCH]
            """,
        ),
        # The plain loop does not evaluate: which replica does that must not change the order.
        Part(
            "generator_shared_with_evaluation",
            4,
            excludes=("accelerate_on_two_ranks",),
            needs=("evaluation",),
            top="generator = torch.Generator()",
            built="""
                def evaluate():
                    return model(next(iter(DataLoader(dataset, 16, shuffle=True, generator=generator))), 0).mean()
            """,
            data="""
                generator.manual_seed(5)
                return DataLoader(dataset, BATCH, shuffle=True, generator=generator, num_workers=WORKERS)
            """,
            values=_LOADER,
        ),
    ),
)

WORKERS = Group("workers", (Part("no_workers", 5), Part("workers", values={"workers": 2})))

# Every sixth step ends the repetitions of a batch, so no batch is read both before and after a change.
# A loader of accelerate reads ahead, so that a change reaches it late.
CHANGES = Group(
    "changes",
    (
        Part("constant_dataset", 4),
        Part(
            "dataset_with_changing_number",
            excludes=("stream", "accelerate"),
            built="held['dataset'] = vars(dataset)",
            after_step="if step % 6 == 0:\n    dataset.strength *= 0.8",
        ),
        Part(
            "dataset_with_changing_labels",
            0.5,
            excludes=("stream", "accelerate", "weighted_sampler"),
            built="held['dataset'] = vars(dataset)",
            after_step="if step % 6 == 0:\n    dataset.y[step // 6 :: 5] = step // 6 % 3\n    dataset.x[step] += 1",
        ),
        Part(
            "dataset_with_changing_private_number",
            0.5,
            excludes=("stream", "accelerate"),
            after_step="if step % 6 == 0:\n    dataset._shift += 0.1",
        ),
    ),
)

REPEATS = Group(
    "repeats",
    (Part("no_repeat", 12), Part("repeat_twice", values={"repeat": 2}), Part("repeat_thrice", values={"repeat": 3})),
)
