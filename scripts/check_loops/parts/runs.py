"""The shape of a run: its faults, its ranks, its stages and the batches of its steps."""

from scripts.check_loops.parts.part import Group, Part


def _faults(replicas: int, faults: str, share: float, excludes: tuple[str, ...] = ()) -> Part:
    values = {"replicas": replicas, "faults": tuple(faults.split(", "))}
    return Part(f"{replicas} replicas: {faults}", share, excludes=excludes, values=values)


# The lowest replica saves the results, and the highest leaves first. So after "kill 0" all rests on a healed replica.
# A run that grows beyond its first size divides its batches.
FAULTS = Group(
    "faults",
    (
        _faults(2, "kill 0, scale 1, resume", 6),
        _faults(2, "kill 0, scale 1", 4),
        _faults(2, "kill 0, resume", 1),
        _faults(2, "resume, kill 0", 1, ("two_ranks",)),
        _faults(2, "kill 1, kill 0", 1),
        _faults(2, "scale 1, resume", 2),
        _faults(2, "scale 1, scale 2, kill 0", 1.5),
        _faults(2, "scale 1, resume, scale 2", 1),
        _faults(3, "kill 0, scale 2", 1, ("two_ranks",)),
        _faults(1, "scale 2, kill 0", 1, ("batchwise",)),
        _faults(1, "resume, scale 2, scale 1", 0.5, ("batchwise",)),
    ),
)

_DDP = ("two_ranks", "ddp_on_two_ranks")

RANKS = Group(
    "ranks",
    (
        Part("one_rank", 12),
        Part("ddp_on_one_rank", values={"wrapper": "ddp"}),
        Part("ddp", 1.3, traits=_DDP, values={"wrapper": "ddp", "ranks": 2}),
        Part(
            "fsdp",
            1.3,
            traits=("two_ranks",),
            values={"wrapper": "fsdp", "ranks": 2},
            libraries=("torch.distributed.fsdp",),
        ),
        Part("accelerate", excludes=("no_loader",), values={"wrapper": "accelerate"}, libraries=("accelerate",)),
        # The plain loop has one set of global generators for the loaders of both ranks.
        Part(
            "accelerate_on_two_ranks",
            0.4,
            traits=("accelerate", *_DDP),
            excludes=("no_loader", "global_generators"),
            values={"wrapper": "accelerate", "ranks": 2, "is_split_by_rank": True},
            libraries=("accelerate",),
        ),
    ),
)

ACCUMULATION = Group(
    "accumulation",
    (
        Part("no_accumulation", 3),
        Part("accumulate_2", traits=("accumulation",), values={"accumulate": 2}),
        Part("accumulate_3", traits=("accumulation",), values={"accumulate": 3}),
    ),
)

STAGES = Group(
    "stages",
    (
        Part("one_stage", 13),
        Part("stage_with_new_optimizer", values={"stages": ("", "")}),
        Part(
            "stage_that_unfreezes",
            excludes=("fsdp",),
            values={"stages": ("model.first.requires_grad_(False)", "model.first.requires_grad_(True)")},
        ),
        Part(
            "stage_that_freezes",
            excludes=("fsdp",),
            values={"stages": ("", "model.first.requires_grad_(False)\nmodel.head.weight.data.mul_(0.5)")},
        ),
        Part("stage_with_new_head", excludes=("fsdp",), values={"stages": ("", "model.head = nn.Linear(8, 3)")}),
        Part(
            "stage_with_new_model",
            excludes=("fsdp",),
            values={"stages": ("", "held['first_model'], model = model, Model()")},
        ),
        Part(
            "stage_with_same_optimizer",
            excludes=("accelerate",),
            values={"stages": ("", ""), "keeps_optimizer": True},
        ),
        Part("three_stages", 0.5, values={"stages": ("", "", "")}),
        Part("stage_with_same_data", excludes=("accelerate",), values={"stages": ("", ""), "keeps_data": True}),
    ),
)

LENGTHS = Group("length", (Part("length_in_script"), Part("length_in_flag", values={"has_given_length": True})))

SETTINGS = Group(
    "settings",
    (
        Part("overlap_backward", flags=("--diloco.overlap_backward", "true")),
        Part("frequent_comparisons", flags=("--diloco.sync_every", "3")),
        Part("checkpoints", flags=("--checkpoint.enable", "true", "--checkpoint.interval", "10")),
        Part("evaluation", flags=("--validation.freq", "10"), values={"evaluates": True}),
    ),
    counts=(0, 0, 0, 1, 1),
)
