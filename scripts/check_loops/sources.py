"""Writes a recipe as two programs: ``train.py`` for ``launch``, and ``plain.py``, the same loop in plain PyTorch.

Each takes the folder for its results as its argument. They differ only in their loops, and in what they wrap.
"""

from __future__ import annotations

import json
import shutil
import textwrap
from pathlib import Path

from elastic_train.data.shuffle import permutation, shuffle_key
from scripts.check_loops.recipe import Recipe

SCRIPT, PLAIN = "train.py", "plain.py"

_BESIDE = Path(__file__).with_name("beside")

_HEAD = '''\
"""Seed {seed}, with these parts:

{names}
"""

import atexit, copy, math, os, random, sys, threading
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn, optim
from torch.optim import lr_scheduler as rates
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, WeightedRandomSampler, default_collate

{imports}
from results import describe, save, whole

OUT = Path(sys.argv[1])
SAMPLES, BATCH, RANKS, WORKERS, SCALE = {samples}, {batch}, {ranks}, {workers}, {scale}


class Samples:
    def __init__(self):
        self.x = torch.randn(SAMPLES, 5)
        self.y = (self.x @ torch.randn(5, 3)).argmax(1)
        self.strength, self._shift = 1.0, 0.0

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return {{"x": self.x[index] * self.strength + self._shift, "y": self.y[index].clone(), "index": index}}


{top}


def make_data(rank):
{data}


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second, self.head = nn.Linear(5, 8), nn.Linear(8, 8), nn.Linear(8, 3)
{init}

    def forward(self, batch, step):
        x = batch["x"]
        hidden = self.first(x).tanh()
{forward}
        hidden = self.second(hidden).tanh()
        output = self.head(hidden)
{losses}
        return losses * SCALE


def evaluate():
    return model(default_collate([dataset[index] for index in range(16)]), 0).mean()


torch.manual_seed({seed})
dataset, model, state, held = Samples(), Model(), {{}}, {{}}
'''

_SHARD = """
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

mesh = init_device_mesh("cpu", (RANKS,))
fully_shard(model.first, mesh=mesh)
fully_shard(model, mesh=mesh)
"""

# On the CPU, accelerate's placement would only copy each buffer, and so part it from the script's other names for it.
_ACCELERATOR = """
from accelerate import Accelerator, DistributedDataParallelKwargs

accelerator = Accelerator(
    cpu=True,
    device_placement=False,
    gradient_accumulation_steps={accumulate},
    kwargs_handlers=[DistributedDataParallelKwargs(find_unused_parameters={has_unused})],
)
"""
# A prepared schedule steps once for each rank, so only that of a single rank is the plain one.
_PREPARE = """\
wrapped, data, *optimizers = accelerator.prepare(model, data, *optimizers)
if RANKS == 1 and "schedule" in state:
    schedule = state["schedule"] = accelerator.prepare(schedule)"""


def write_sources(recipe: Recipe, folder: Path) -> None:
    """Write both programs into the folder, with all that they import and read."""
    (folder / SCRIPT).write_text(_program(recipe, is_plain=False))
    (folder / PLAIN).write_text(_program(recipe, is_plain=True))
    for module in _BESIDE.glob("[a-z]*.py"):
        shutil.copy(module, folder)
    if recipe.kind == "dataset":
        (folder / "order.json").write_text(json.dumps(_order(recipe)))


def _order(recipe: Recipe) -> list[int]:
    """Return the indices in which a run goes through a dataset. Only that order is the run's own choice."""
    needed = max(recipe.lengths) * recipe.replicas * recipe.ranks * recipe.accumulate * recipe.batch
    epochs = range(needed // recipe.samples + 1)
    orders = [permutation(recipe.samples, shuffle_key(0, epoch)).tolist() for epoch in epochs]
    assert all(sorted(order) == list(range(recipe.samples)) for order in orders), "an epoch has each sample once"
    return [index for order in orders for index in order]


def _program(recipe: Recipe, *, is_plain: bool) -> str:
    lines = [
        _HEAD.format(
            seed=recipe.seed,
            names="\n".join(f"- {name}" for name in recipe.names),
            imports="import plain_ranks" if is_plain else "import elastic_train\nfrom gate import wait_at_gate",
            samples=recipe.samples,
            batch=recipe.batch,
            ranks=recipe.ranks,
            workers=0 if is_plain else recipe.workers,
            scale=recipe.scale,
            top=_lines(recipe, "top", between="\n\n\n"),
            data=_lines(recipe, "data", 1),
            **{place: _lines(recipe, place, 2) for place in ("init", "forward", "losses")},
        )
    ]
    is_distributed = not is_plain and recipe.wrapper in ("ddp", "fsdp")
    if is_distributed:
        lines += ['dist.init_process_group("gloo")', _SHARD if recipe.wrapper == "fsdp" else ""]
    if recipe.wrapper == "accelerate":
        accelerator = _ACCELERATOR.format(accumulate=recipe.accumulate, has_unused=recipe.has_unused)
        lines += ["from accelerate.data_loader import prepare_data_loader" if is_plain else accelerator]
    lines.append(_lines(recipe, "built"))
    for number in range(len(recipe.stages)):
        lines += _stage(recipe, number, is_plain=is_plain)
    lines += [
        "\n# The end",
        _lines(recipe, "facts"),
        "results = describe({'model': model, 'state': state, 'held': held})",
        _if_first(f"save(OUT / 'results.json', results)\n{_lines(recipe, 'end')}", is_plain=is_plain),
        "dist.destroy_process_group()" if is_distributed else "",
    ]
    return "\n".join(filter(None, lines)) + "\n"


def _stage(recipe: Recipe, number: int, *, is_plain: bool) -> list[str]:
    lines = [f"\n# Stage {number + 1}"]
    if number:
        report = f"""
save(OUT / 'after_stage_{number}.json', weights)
with open(OUT / 'stages.txt', 'a') as log:
    log.write('stage {number} has ended\\n')"""
        lines += ["last_loss = loss.item()", "weights = describe(model)", _if_first(report.strip(), is_plain=is_plain)]
    seed = 10 * recipe.seed + number
    lines += [
        f"torch.manual_seed({seed}), np.random.seed({seed}), random.seed({seed})",
        recipe.stages[number],
        f"steps = {sum(recipe.lengths) if recipe.keeps_optimizer else recipe.lengths[number]}",
        "trained = [parameter for parameter in model.parameters() if parameter.requires_grad]",
        "" if number and recipe.keeps_optimizer else _lines(recipe, "stage"),
        f"held['stage_{number + 1}'] = {{'optimizers': optimizers, 'schedule': state.get('schedule')}}",
    ]
    return lines + (_plain_loop if is_plain else _launched_loop)(recipe, number)


def _launched_loop(recipe: Recipe, stage: int) -> list[str]:
    wrapping = {
        "ddp": f"wrapped = nn.parallel.DistributedDataParallel(model, find_unused_parameters={recipe.has_unused})",
        "accelerate": _PREPARE,
    }
    joining = ["wrapped", "optimizers", "state=state"]
    joining += [f"clip={recipe.clip}"] * bool(recipe.clip) + ["evaluate=evaluate"] * recipe.evaluates
    joining += [f"steps={recipe.lengths[stage]}"] * (not recipe.has_given_length)
    reading = ["data", *["BATCH"] * (recipe.kind != "loader")]
    reading += [f"accumulate={recipe.accumulate}"] * (recipe.accumulate > 1 and recipe.wrapper != "accelerate")
    reading += [f"repeat={recipe.repeat}"] * (recipe.repeat > 1)
    reading += ["num_workers=WORKERS"] * (recipe.kind != "loader" and recipe.workers > 0)
    repeated = "losses = losses * (run.once(lambda: batch['x'][:, 0].sigmoid()) + run.repetition / 4)"
    body = [
        "step = run.step_number",
        f"wait_at_gate({sum(recipe.lengths[:stage])} + step)",
        _lines(recipe, "before_pass"),
        "losses = wrapped(batch, step)",
        repeated if recipe.repeat > 1 else "",
        _loss(recipe),
        "accelerator.backward(loss)" if recipe.wrapper == "accelerate" else "loss.backward()",
        f"if run.step(loss{', weight' if recipe.counts else ''}):",
        "    epoch = run.epoch" if recipe.counts_epochs else "",
        _lines(recipe, "after_step", 1) or "    pass",
    ]
    return [
        "" if stage and recipe.keeps_data else "data = make_data(int(os.environ.get('RANK', '0')))",
        wrapping.get(recipe.wrapper, "wrapped = model"),
        f"with elastic_train.join({', '.join(joining)}) as run:",
        f"    for batch in run.batches({', '.join(reading)}):",
        _indented(body, 2),
    ]


def _plain_loop(recipe: Recipe, stage: int) -> list[str]:
    readers = recipe.replicas * recipe.ranks
    count = readers * recipe.accumulate
    loader = "DataLoader(make_data(rank), BATCH)" if recipe.kind == "stream" else "make_data(rank)"
    if recipe.wrapper == "accelerate":
        loader = f"prepare_data_loader({loader}, num_processes=RANKS, process_index=rank)"
    loaders = f"[{loader} for rank in range({recipe.ranks if recipe.is_split_by_rank else 1})]"
    reading = f"read_dataset(make_data(0), BATCH, {count})"
    repeated = f"losses = losses * (batch['x'][:, 0].sigmoid() + (step - 1) % {recipe.repeat} / 4)"
    one_pass = [
        _lines(recipe, "before_pass"),
        "losses = model(batch, step)",
        repeated if recipe.repeat > 1 else "",
        _loss(recipe),
        "loss.backward()",
        f"total_weight += {'weight.item()' if recipe.counts else 1}",
    ]
    body = [
        f"batches = batches if (step - 1) % {recipe.repeat} else next(data)"
        if recipe.repeat > 1
        else "batches = next(data)",
        "total_weight = 0",
        f"for batch in plain_ranks.passes(model, optimizers, batches, ranks={readers}):",
        _indented(one_pass, 1),
        "for parameter in trained:\n    if parameter.grad is not None:\n        parameter.grad /= max(total_weight, 1)",
        f"nn.utils.clip_grad_norm_(trained, {recipe.clip})" if recipe.clip else "",
        "for optimizer in optimizers:\n    optimizer.step()",
        "model.zero_grad()",
        f"epoch = step * {count} * BATCH // SAMPLES" if recipe.counts_epochs else "",
        _lines(recipe, "after_step"),
    ]
    return [
        f"data = plain_ranks.{reading if recipe.kind == 'dataset' else f'read_loaders({loaders}, {count})'}",
        f"for step in range(1, {recipe.lengths[stage]} + 1):",
        _indented(body, 1),
    ]


def _loss(recipe: Recipe) -> str:
    if not recipe.counts:
        return "loss = losses.mean()"
    return f"terms = {recipe.counts}\nloss, weight = (losses * terms).sum(), terms.sum()"


def _if_first(text: str, *, is_plain: bool) -> str:
    return text if is_plain else f"if run.is_first:\n{_indented([text], 1)}"


def _lines(recipe: Recipe, place: str, depth: int = 0, *, between: str = "\n") -> str:
    """Return what all parts have for one place."""
    texts = (textwrap.dedent(getattr(part, place)).strip() for part in recipe.parts)
    return _indented([between.join(filter(None, texts))], depth)


def _indented(texts: list[str], depth: int) -> str:
    return textwrap.indent("\n".join(filter(None, texts)), "    " * depth)
