"""Ranks write checkpoints together, and a run goes on from the newest that is sound, with other replicas and ranks."""

from pathlib import Path

import pytest

from elastic_train.config import load_config
from elastic_train.orchestrator.run_length import source_sizes
from scripts.testbed.launched_run import LaunchedRun
from tests.process.conftest import Launch
from tests.support.checkpoints import samples_and_steps
from tests.support.event_logs import check_invariants, named
from tests.support.files import flip_a_bit
from tests.support.paths import CONFIGS
from tests.support.programs import running

END_S = 200
STEPS = 24
SYNC_EVERY = 4
BATCH = 2
FLAGS = [
    *("--diloco.sync_every", str(SYNC_EVERY), "--debug.seed", "7"),
    *("--checkpoint.enable", "true", "--checkpoint.interval", str(SYNC_EVERY)),
    *("--checkpoint.last_save_model_only", "false", "--debug.min_step_s", "0.05"),
]


def checkpoints(run: LaunchedRun) -> list[Path]:
    """The oldest first."""
    folders = (run.run_dir / "checkpoint").glob("step-*")
    return sorted(folders, key=lambda path: int(path.name.removeprefix("step-")))


def truncate(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-1])


def test_a_run_goes_on_with_other_replicas_and_ranks(launch: Launch) -> None:
    config = load_config(CONFIGS / "llama3_tiny.toml", {}, {}).config
    epochs = (STEPS - 0.5) * 2 * BATCH * config.training.seq_len / sum(source_sizes(config))
    flags = [*FLAGS, "--training.epochs", str(epochs)]
    first = launch("llama3_tiny.toml", *flags, "--orchestrator.replicas", "2", name="first")
    assert first.wait(END_S) == 0, first.tail()
    *_, sound, flipped, truncated = checkpoints(first)
    flip_a_bit(flipped / "__0_0.distcp")
    truncate(truncated / "__0_0.distcp")
    resumed_at = int(sound.name.removeprefix("step-"))
    assert (sound / "data.json").read_text() == (first.run_dir / "data.json").read_text()

    second = launch(
        "llama3_tiny.toml", *flags, "--orchestrator.replicas", "1", "--orchestrator.procs_per_replica", "2",
        "--resume", str(first.run_dir), name="second",
    )  # fmt: skip
    assert second.wait(END_S) == 0, second.tail()

    (restored,) = named(second, "run_restored")
    assert (restored["outer_step"], restored["path"]) == (resumed_at // SYNC_EVERY, str(sound))
    notes = " ".join(event["text"] for event in named(second, "note"))
    assert all(str(path / "__0_0.distcp") in notes for path in (flipped, truncated))
    assert f"keeps the {STEPS} steps that were counted for training.epochs" in notes
    # By the host's own count of the tokens.
    assert named(first, "data_read")[0]["sources"][0]["planned_epochs"] == pytest.approx(epochs, rel=0.05)

    steps = {record["step"]: record for record in second.metrics()}
    before = {record["step"]: record for record in first.metrics() if record["replica"] == 0}
    assert sorted(steps) == list(range(resumed_at + 1, STEPS + 1))
    assert all(steps[step]["lr"] == before[step]["lr"] for step in steps)
    # The two ranks have the weights and the batches that the two replicas had.
    losses = [record["loss"] for record in first.metrics() if record["step"] == resumed_at + 1]
    assert steps[resumed_at + 1]["loss"] == pytest.approx(sum(losses) / 2, abs=0.002)

    # Both have read each of their samples once, the second beginning where the first had committed.
    (at_first, _), (at_end, optimizer_steps) = samples_and_steps(sound), samples_and_steps(checkpoints(second)[-1])
    assert int(at_first.sum()) == resumed_at * 2 * BATCH
    assert bool((at_end >= at_first).all())
    assert int((at_end - at_first).sum()) == (STEPS - resumed_at) * 2 * BATCH
    assert optimizer_steps == STEPS
    check_invariants(second)


RANK = """
import sys
from pathlib import Path
from elastic_train import titan_fixes
import torch
import torch.distributed as dist
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.checkpoint import writer as writing
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo

rank, folder = int(sys.argv[1]), Path(sys.argv[2])
dist.init_process_group("gloo", store=dist.FileStore(str(folder / "store"), 2), rank=rank, world_size=2)
messages = []
writer = writing.CheckpointWriter(
    folder / "ckpt", slot=0, incarnation=0, keep=0, device=torch.device("cpu"), replica_group=ReplicaGroup(60.0),
    on_saved=lambda checkpoint, duration_s: messages.append(checkpoint.path.name), on_note=messages.append,
    on_failed=lambda info, text: messages.append(text),
)

def denied(*args, **kwargs):
    raise OSError("denied")

info = CheckpointInfo(step=1, outer_step=1, state_hash="", full=True, origin={})
writes = [(writing.Staging, "prepare", 0), (writing.TensorFiles, "write_data", 1), (writing, "finish", 0)]
for owner, name, failing in writes:
    sound = getattr(owner, name)
    if rank == failing:
        setattr(owner, name, denied)
    writer.start({"numbers": torch.full((3,), float(rank))}, info)
    try:
        writer.wait()
    except writing.NotWritten as error:
        print(error, flush=True)
    setattr(owner, name, sound)
writer.start({"numbers": torch.full((3,), float(rank))}, info)
writer.wait()
print(messages, flush=True)
"""


@pytest.mark.slow
def test_ranks_fail_a_checkpoint_together_and_write_the_next_one(tmp_path: Path) -> None:
    with running(RANK, 0, tmp_path) as leader, running(RANK, 1, tmp_path) as other:
        led, followed = (process.communicate(timeout=END_S)[0].splitlines() for process in (leader, other))

    own = "the checkpoint could not be written: OSError: denied"
    others = "the checkpoint could not be written: NotWritten: another rank failed; see its log"
    note = "the checkpoint of step 1 could not be written: OSError: denied"
    assert led == [own, own, own, str([note, note, note, "step-1"])]
    assert followed == [others, own, others, "[]"]
