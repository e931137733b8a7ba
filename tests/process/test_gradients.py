"""Whole runs that average gradients, against one process that trains the whole batch with torchtitan's own step."""

import json
import shutil
import signal

import pytest

from elastic_train.data.host_cache.corpus import ensure_corpus
from scripts.check_samples import faults, read_run
from tests.process.conftest import after_import
from tests.support.event_logs import check_invariants, named
from tests.support.loaders import write_records
from tests.support.whole_runs import as_flags, wait_for_joint_commit, wake

END_S = 240
CONFIG = "llama3_tiny.toml"
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}:\n{% if m.role == 'assistant' %}{% generation %}{{ m.content }}{{ eos_token }}"
    "{% endgeneration %}{% else %}{{ m.content }}{% endif %}{% endfor %}"
)
# Replica 2 computes NaN once at step 2, and twice at step 4.
SLIPS = """
def train_or_slip(self, micro_batch, train=GradientAdapter.train, steps=[2, 4, 4]):
    result, step = (yield from train(self, micro_batch)), self._state.counters.step
    if self._context.incarnation.slot == 2 and micro_batch == (2, 0) and step in steps:
        steps.remove(step)
        next(self._state.model_parts[0].parameters()).grad.fill_(float("nan"))
    return result

GradientAdapter.train = train_or_slip
"""
GRADIENTS = {"diloco.averaging": "gradients"}

pytestmark = pytest.mark.timeout(2 * END_S)


def batch_of(sequences, steps):
    """Each step takes one sequence of each shard, so it has the same ones with any number of readers."""
    return {
        "training.steps": steps,
        "training.local_batch_size": 1,
        "training.dataloader.virtual_shards": sequences,
        "validation.steps": 2,
        "debug.seed": 7,
        "debug.min_step_s": 0,
    }


def start(launch, settings, *flags, name="run", **options):
    words = {key: value if isinstance(value, str) else json.dumps(value) for key, value in settings.items()}
    return launch(CONFIG, *as_flags(words), *flags, name=name, **options)


def start_alone(launch, settings):
    """One replica whose only sync comes after its last step."""
    whole = {
        "orchestrator.replicas": 1,
        "training.global_batch_size": settings["training.dataloader.virtual_shards"],
        "diloco.sync_every": settings["training.steps"],
        "diloco.outer_lr": 1.0,
        "diloco.outer_momentum": 0.0,
    }
    return start(launch, settings | whole, name="alone")


def curve(*runs, figure="loss"):
    """Return a figure by step. All replicas must have logged the same."""
    by_step = {}
    for record in (record for run in runs for record in run.metrics()):
        assert by_step.setdefault(record["step"], record[figure]) == record[figure], record
    return by_step


def check_success(run):
    assert run.wait(END_S) == 0, run.tail()
    check_invariants(run)


def check_curves(run, alone, rel):
    check_success(alone)
    check_success(run)
    for figure in ("loss", "grad_norm", "lr"):
        assert curve(run, figure=figure) == pytest.approx(curve(alone, figure=figure), rel=rel), figure


def test_four_replicas_lose_one_get_it_back_and_train_as_one_process(launch):
    common = batch_of(8, steps=60) | {"training.max_norm": 0.6, "validation.holdout": 0.01, "validation.freq": 30}
    replicas = GRADIENTS | {
        "orchestrator.replicas": 4,
        "training.global_batch_size": 2,
        "training.dataloader.log_samples": True,
        "checkpoint.last_save_model_only": False,
        "debug.min_step_s": 0.15,
        "faults.at": ["0.0@5/reduce:kill"],
    }
    run, alone = start(launch, common | replicas), start_alone(launch, common)

    check_curves(run, alone, rel=1e-4)
    events = run.events()
    assert named(events, "validated")[-1]["loss"] == pytest.approx(named(alone, "validated")[-1]["loss"], rel=1e-5)

    # Only the killed replica restarts, and it returns with the state of its peers.
    assert [(failure["replica"], failure["signal"]) for failure in named(events, "failure_detected")] == [
        (0, "SIGKILL")
    ]
    states = [event["to"] for event in named(events, "replica_state", replica=0)]
    assert states[-7:] == ["BACKOFF", "STARTING", "JOINING", "HEALING", "JOINING", "RUNNING", "SUCCEEDED"]
    (heal,) = named(events, "heal_finished")
    assert set(heal["donors"]) <= {1, 2, 3}
    assert [served["state_hash"] for served in named(events, "state_served")] == heal["rank_hashes"]
    assert named(events, "first_step", incarnation=1)[0]["inner_step"] == heal["outer_step"] + 1

    # The batch stays, the survivors train nothing twice, and a calm step has no event.
    commits = {commit["outer_step"]: commit for commit in named(events, "sync_committed", replica=1)}
    participants = [commit["participants"] for commit in commits.values()]
    assert participants[0] == participants[-1] == [0, 1, 2, 3]
    assert commits[5]["participants"] == [1, 2, 3]
    assert sum(commit["all_tokens"] for commit in commits.values()) == 60 * 8 * 64
    assert {20, 40, 60} <= commits.keys()
    assert len(commits) <= 12
    assert faults(read_run(run.run_dir)) == []


@pytest.mark.slow
@pytest.mark.extended
def test_bad_gradients_change_no_step_and_the_last_replica_trains_for_the_retired(launch, customize_python):
    customize_python(after_import("elastic_train.replica.engines.elastic.gradient_adapter", SLIPS))
    common = batch_of(6, steps=7) | {"validation.holdout": 0, "lr_scheduler.total_steps": 100_000}
    replicas = GRADIENTS | {
        "training.steps": 100_000,
        "training.global_batch_size": 2,
        "diloco.sync_every": 5,
        "recovery.restarts_in_place": 0,
        "recovery.reallocations": 0,
        "faults.at": ["1.0@8:kill"],
    }
    run, alone = start(launch, common | replicas, own_server=True), start_alone(launch, common)

    # Neither failure points to the data. A lone survivor would be spared such data for good.
    run.wait_for_event(
        "sync_committed", END_S, lambda c: c["participants"] == [0] and c["all_tokens"] == c.get("commits", 1) * 6 * 64
    )
    run.process.send_signal(signal.SIGTERM)
    assert run.wait(END_S) == 130, run.tail()
    check_invariants(run)
    check_success(alone)
    assert {step: curve(run)[step] for step in range(1, 8)} == pytest.approx(curve(alone), rel=1e-4)
    assert [(e["replica"], e["cause"]) for e in named(run, "failure_detected")] == [(2, "non_finite"), (1, "signal")]
    assert [e["text"] for e in named(run, "note") if "not finite" in e["text"]] == [
        f"the gradients of step {step} were not finite, and are computed again" for step in (2, 4)
    ]


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.parametrize(
    "layout",
    [
        {"parallelism.tensor_parallel_degree": 2, "parallelism.data_parallel_replicate_degree": 2},
        {"parallelism.expert_parallel_degree": 2, "parallelism.pipeline_parallel_degree": 2},
    ],
    ids=["copies and tensor", "experts and pipeline"],
)
def test_the_norm_that_clips_counts_each_parameter_once_in_any_layout(launch, layout):
    """Against torchtitan's own clipping, in the same layout: under DiLoCo its step is unchanged."""
    common = batch_of(4, steps=3) | layout
    common |= {"model.name": "qwen3", "model.flavor": "tiny_moe", "training.max_norm": 0.05}
    common |= {"orchestrator.replicas": 1, "orchestrator.procs_per_replica": 4, "training.local_batch_size": 2}

    check_curves(start(launch, common | GRADIENTS), start_alone(launch, common), rel=1e-4)


@pytest.mark.slow
def test_shards_experts_and_masked_labels_train_as_one_process_through_lost_registries_and_a_kill(launch, tmp_path):
    tokenizer = shutil.copytree(ensure_corpus().tokenizer, tmp_path / "tokenizer")
    (tokenizer / "chat_template.jinja").write_text(TEMPLATE)
    chats = [
        [{"role": "user", "content": f"count to {n}"}, {"role": "assistant", "content": "one more, " * (1 + n % 13)}]
        for n in range(400)
    ]
    common = batch_of(4, steps=16) | {
        "model.name": "gpt_oss",
        "model.hf_assets_path": str(tokenizer),
        "training.dataset": str(write_records(tmp_path / "chats.jsonl", chats, "messages")),
        "validation.holdout": 0,
    }
    replicas = GRADIENTS | {
        "orchestrator.replicas": 2,
        "orchestrator.procs_per_replica": 2,
        # So the survivor waits for the return.
        "lighthouse.min_replicas": 2,
        "diloco.bucket_mb": 1,
        "recovery.silence_timeout_s": 100,
        # The registry dies a moment after the point. Replica 1 stays there until the next one has started.
        "faults.at": [
            *("0.0@2/vote:lighthouse", "1.0@2/vote:stop"),
            *("0.0@4/commit:lighthouse", "1.0@4/commit:stop"),
            "1.1@6/vote:kill",
        ],
    }
    run, alone = start(launch, common | replicas), start_alone(launch, common)
    for restarts in (1, 2):
        run.wait_for_event("lighthouse_started", END_S, lambda event, restarts=restarts: event["restarts"] == restarts)
        wake(run, replica=1)

    check_curves(run, alone, rel=1e-4)
    assert named(run, "sync_committed")[-1]["participants"] == [0, 1]
    assert not named(run, "fenced")

    # The new registry completes the open vote, and keeps the commit that the old one has decided.
    assert [event["outcome"] for event in named(run, "doubt_settled", replica=0)][:1] == ["commit"]
    (kill,) = named(run, "fault_injected", kind="kill")
    setbacks = named(run, "sync_retried", "failure_detected", "heal_started", "run_restored")
    assert [event for event in setbacks if event["t"] < kill["t"]] == []


@pytest.mark.slow
def test_with_a_grace_window_the_others_train_the_batch_of_a_stopped_replica_until_it_returns(launch):
    common = batch_of(6, steps=100_000) | {"validation.holdout": 0, "lr_scheduler.total_steps": 100_000}
    # Only the window can end the wait: each other timeout is longer than the test waits.
    patient = {"recovery.silence_timeout_s": 400, "diloco.timeout_s": 500, "recovery.hang_timeout_s": 2000}
    replicas = GRADIENTS | {
        "training.global_batch_size": 2,
        "training.dataloader.log_samples": True,
        "diloco.sync_every": 5,
        "diloco.grace_s": 4,
        "debug.min_step_s": 0.3,
        "faults.at": ["2.0@4:stop"],
    }
    run = start(launch, common | patient | replicas)
    wait_for_joint_commit(run, run.wait_for_event("fault_injected", END_S)["seq"], slots=(0, 1))
    wake(run, replica=2)
    wait_for_joint_commit(run, run.wait_for_event("heal_finished", END_S)["seq"], slots=(0, 1, 2))
    run.process.send_signal(signal.SIGTERM)
    assert run.wait(END_S) == 130, run.tail()

    check_invariants(run)
    assert named(run, "failure_detected") == []
    assert faults(read_run(run.run_dir)) == []
    alone = start_alone(launch, common | {"training.steps": max(curve(run))})
    check_success(alone)
    assert curve(run) == pytest.approx(curve(alone), rel=1e-4)


@pytest.mark.slow
@pytest.mark.extended
def test_a_fenced_and_drained_run_with_muon_resumes_with_other_replicas_changes_to_diloco_and_back(launch):
    common = batch_of(6, steps=1000) | {"validation.holdout": 0, "diloco.sync_every": 5, "optimizer.name": "Muon"}
    three = {"training.global_batch_size": 2, "debug.min_step_s": 0.3, "faults.at": ["0.0@2/commit:nan"]}
    first = start(launch, common | GRADIENTS | three, name="first")
    healed = first.wait_for_event("heal_finished", END_S)["outer_step"]
    first.wait_for_event("sync_committed", END_S, lambda commit: commit["outer_step"] > healed)
    assert first.command("drain", "--replica", "1").returncode == 0
    first.wait_for_event("replica_left", END_S)
    first.process.send_signal(signal.SIGTERM)
    assert first.wait(END_S) == 130, first.tail()
    check_invariants(first)
    assert [(event["replica"], event["cause"]) for event in named(first, "fenced")] == [(0, "non_finite")]
    assert not named(first, "sync_retried")
    drained = named(first, "checkpoint_saved")[-1]["inner_step"]
    assert drained == max(curve(first))

    change, end = drained + 5, drained + 15
    common |= {"lr_scheduler.total_steps": 1000, "checkpoint.last_save_model_only": False}
    two = common | {"orchestrator.replicas": 2, "lighthouse.min_replicas": 2, "training.global_batch_size": 3}
    changing = GRADIENTS | {
        "training.steps": end,
        "diloco.gradient_steps": change,
        "diloco.isotropic_gain": 1.5,
        "faults.at": [f"1.0@{change}/commit:kill"],
    }
    second = start(launch, two | changing, "--resume", str(first.run_dir), name="second")
    alone = start_alone(launch, common | {"training.steps": change})
    check_success(alone)
    check_success(second)
    losses = {record["step"]: record["loss"] for record in second.metrics() if record["step"] <= change}
    assert curve(first) | losses == pytest.approx(curve(alone), rel=1e-4)
    commits = [(c["outer_step"], c["inner_step"]) for c in named(second, "sync_committed", replica=0)]
    assert commits[-3:] == [(change, change), (change + 1, change + 5), (change + 2, end)]
    assert named(second, "sync_committed")[-1]["participants"] == [0, 1]

    third = start(launch, two | GRADIENTS | {"training.steps": end + 3}, "--resume", str(second.run_dir), name="third")
    check_success(third)
    assert list(curve(third)) == [end + 1, end + 2, end + 3]
    # It goes on from what was learned. How much that is depends on when the drain came.
    assert curve(third)[end + 1] < (curve(first)[1] + second.metrics()[-1]["loss"]) / 2
    assert any("drops the outer momentum" in note["text"] for note in named(third, "note"))
