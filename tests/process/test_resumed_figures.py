"""The figures of a run that goes on from an earlier checkpoint with another batch, replicas and length."""

import json
import shutil

import pytest

from elastic_train.observe.status import read_run_state
from elastic_train.observe.summary import summary_lines
from tests.process.conftest import Launch
from tests.support.event_logs import named

SMALL = "--debug.min_step_s 0 --diloco.sync_every 4 --validation.holdout 0.01 --validation.freq 4"
SAVING = "--checkpoint.enable true --checkpoint.interval 4"


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.extended
def test_tokens_and_losses_of_a_resumed_run_count_from_step_0_without_the_earlier_folder(launch: Launch) -> None:
    flags = f"{SMALL} {SAVING} --training.steps 8 --orchestrator.replicas 2 --validation.steps 3".split()
    first = launch("llama3_tiny.toml", *flags, name="first")
    assert first.wait(240) == 0
    before = {event["inner_step"]: event["loss"] for event in named(first, "validated")}

    # Alone, a replica leaves out no steps for its evaluations, so the tokens are exact.
    flags = f"{SMALL} --training.steps 12 --orchestrator.replicas 1 --training.local_batch_size 3".split()
    # The same six sequences.
    flags += ["--validation.steps", "2"]
    second = launch("llama3_tiny.toml", *flags, "--resume", str(first.run_dir / "checkpoint" / "step-4"), name="second")
    assert second.wait(240) == 0
    after = {event["inner_step"]: event["loss"] for event in named(second, "validated")}
    shutil.rmtree(first.run_dir)

    status, run_state = json.loads(second.command("status", "--json").stdout), read_run_state(second.run_dir)
    assert status["tokens_in_model"] == status["tokens_planned"] == 64 * (4 * 2 * 2 + 8 * 3)
    curve = run_state.learning.full_history(run_state.tokens_before).evaluations
    assert [(point.tokens, point.loss) for point in curve] == [
        (0, before[0]),
        (1024, before[4]),
        (1792, after[8]),
        (2560, after[12]),
    ]
    assert summary_lines(run_state)[1].startswith(
        f"held-out loss fell from {before[0]:.4f} at the start to {after[12]:.4f} at step 12"
    )
