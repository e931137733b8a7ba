"""The log of one small run, for the tests of everything that reads logs.

Three replicas train 60 steps and sync every 20; replica 0 is killed at step 25, restarts in its standby and comes
back with the state of replica 1.
"""

from itertools import pairwise
from pathlib import Path
from typing import Any

from elastic_train.events import Record
from elastic_train.storage.line_file import LineFile

START = 1000.0

SHOWN_FIELDS: dict[str, dict[str, Any]] = {
    "run_started": {"replicas": 2, "config_digest": "d"},
    "run_degraded": {"live": 1},
    "script_joined": {"parameters": 9, "trained_parameters": 3, "samples": 50, "tokens": 80, "step_tokens": 8},
    "stage_began": {"stage": 2, "outer_step": 1, "inner_step": 20, "tokens_before": 80, "replicas": [0, 1]},
    "run_restored": {"outer_step": 1, "path": "p"},
    "syncs_lost": {"outer_step": 1, "inner_step": 20, "lost_with": 0},
    "run_went_back": {"cause": "loss_spike", "outer_step": 1, "inner_step": 20, "step": 60, "steps": 40, "tokens": 9},
    "replica_slow": {"hosts": ["a"], "step": 20, "step_tps": 50.0, "usual_tps": 100.0, "than": "peers"},
    "run_split": {"outer_step": 1, "replicas": [0, 1]},
    "run_finished": {"status": "failed", "inner_step": 1, "outer_step": 0},
    "lighthouse_started": {"address": "http://a:1", "pid": 1, "restarts": 1},
    "lighthouse_lost": {"cause": "proc_exit"},
    "allocation_lost": {"cause": "host_lost"},
    "procs_started": {"pids": [1], "standby": False},
    "standby_ready": {"duration_s": 1.5},
    "quorum_changed": {"quorum_id": 1, "participants": [0]},
    "sync_retried": {"outer_step": 1, "attempt": 2, "cause": "comm_error"},
    "doubt_settled": {"outer_step": 1, "outcome": "commit"},
    "link_broken": {"peers": [1]},
    "fenced": {"cause": "diverged", "outer_step": 1},
    "loss_spiked": {"outer_step": 1, "inner_step": 20},
    "run_resumed": {"outer_step": 1, "evaluations": [{"outer_step": 0, "inner_step": 0, "loss": 8.0}]},
    "caught_up": {"outer_step": 1, "tokens": 3},
    "failure_detected": {"cause": "signal", "signal": "SIGKILL"},
    "wait_started": {"what": "the data hub"},
    "wait_ended": {"what": "the data hub"},
    "restart_scheduled": {"level": "reallocate", "delay_s": 1.5},
    "replica_retired": {"cause": "hang"},
    "compiled": {"duration_s": 2.0, "cached": True},
    "prefetch_started": {"donors": [1], "outer_step": 1},
    "donor_selected": {"donors": [1], "outer_step": 1},
    "transfer_progress": {"bytes": 1, "total_bytes": 3},
    "heal_finished": {"donors": [1], "outer_step": 1},
    "heal_failed": {"cause": "heal_failed"},
    "joined": {"outer_step": 1, "inner_step": 20},
    "first_step": {"inner_step": 1},
    "drain_started": {"within_s": 60.0},
    "replica_left": {"inner_step": 20, "outer_step": 1},
    "checkpoint_saved": {"outer_step": 1, "path": "p", "duration_s": 0.1},
    "checkpoint_found": {"outer_step": 1, "path": "p"},
    "validated": {"outer_step": 1, "inner_step": 20, "loss": None},
    "fault_injected": {"kind": "kill", "point": "step"},
    "control": {"request": "inject", "rank": 0, "kind": "kill"},
    "request_ended": {"request": "scale", "number": 1, "ok": False, "text": "t"},
    "successor_started": {"hosts": ["node-9"]},
    "data_repeats": {"source": "web"},
    "note": {"text": "t"},
}
"""Fields with which each event that has a message can be made."""


def event(after: float, name: str, replica: int | None = None, incarnation: int = 0, /, **fields: Any) -> Record:
    """An event, `after` seconds from the start of the run."""
    where = {} if replica is None else {"replica": replica, "incarnation": incarnation}
    return {"t": START + after, "event": name, **where, **fields}


def states(after: float, replica: int, incarnation: int, *path: str) -> list[Record]:
    return [event(after, "replica_state", replica, incarnation, **{"from": a, "to": b}) for a, b in pairwise(path)]


def sync(
    after: float, replica: int, outer_step: int, members: list[int], wait_s: float, incarnation: int = 0
) -> Record:
    return event(
        after,
        "sync_committed",
        replica,
        incarnation,
        outer_step=outer_step,
        inner_step=20 * outer_step,
        participants=members,
        tokens=100,
        wait_s=wait_s,
        reduce_s=0.1,
        bytes=4096,
        anchor_hash=f"anchor-{outer_step}",
    )


def metrics(after: float, replica: int, step: int, loss: float | None, incarnation: int = 0) -> Record:
    return {
        "t": START + after,
        "replica": replica,
        "incarnation": incarnation,
        "step": step,
        "outer_step": step // 20,
        "loss": loss,
        "grad_norm": 1.25,
        "lr": 1e-3,
        "tokens": 5 * step,
        "tps": 1234.5,
    }


def events() -> list[Record]:
    """Every event in the order of its time."""
    replicas, survivors = [0, 1, 2], [1, 2]
    log = [
        event(
            0.0,
            "run_started",
            tokens=900,
            replicas=3,
            config_digest="d1",
            steps=60,
            procs_per_replica=1,
            name="tiny",
            run_dir="outputs/tiny",
        )
    ]
    for r in replicas:
        log.append(event(0.1, "allocation_granted", r, hosts=[f"node-{r}"]))
        log += states(0.1, r, 0, "PENDING", "STARTING")
        log.append(event(0.5, "procs_started", r, pids=[100 + r], standby=False))
    for r in replicas:
        log.append(event(4.0, "replica_ready", r))
        log += states(4.0, r, 0, "STARTING", "JOINING")
    for r in replicas:
        log += states(5.0, r, 0, "JOINING", "RUNNING")
    log += [event(5.2, "first_step", r, inner_step=1) for r in replicas]
    log.append(event(5.5, "standby_started", 0, pids=[200]))
    log.append(event(6.7, "standby_ready", 0, duration_s=1.5))
    log += [event(6.9, "quorum_changed", r, quorum_id=1, participants=replicas) for r in replicas]
    log += [sync(7.0, r, 1, replicas, 0.2) for r in replicas]

    log.append(event(8.0, "fault_injected", 0, rank=0, kind="kill", point="step", spec="0.0@25:kill"))
    log.append(event(8.2, "failure_detected", 0, cause="signal", signal="SIGKILL", detect_s=0.2, rank=0, step=25))
    log += states(8.2, 0, 0, "RUNNING", "BACKOFF")
    log.append(event(8.2, "restart_scheduled", 0, 1, level="restart_in_place", delay_s=0.0))
    log += states(8.3, 0, 1, "BACKOFF", "STARTING")
    log.append(event(8.5, "procs_started", 0, 1, pids=[200], standby=True))

    log += [event(9.9, "quorum_changed", r, quorum_id=2, participants=survivors) for r in survivors]
    log += [sync(10.0, 1, 2, survivors, 1.5), sync(10.0, 2, 2, survivors, 1.4)]

    log.append(event(11.0, "replica_ready", 0, 1))
    log += states(11.0, 0, 1, "STARTING", "JOINING", "HEALING")
    log.append(event(11.1, "donor_selected", 0, 1, donors=[1], outer_step=2))
    log.append(event(11.1, "heal_started", 0, 1))
    log.append(
        event(
            11.6,
            "heal_finished",
            0,
            1,
            donors=[1],
            outer_step=2,
            bytes=12_300_000,
            duration_s=0.5,
            state_hash="anchor-2",
        )
    )
    log += states(11.6, 0, 1, "HEALING", "JOINING")
    log.append(event(11.8, "first_step", 0, 1, inner_step=41))
    log.append(event(12.9, "joined", 0, 1, outer_step=2, inner_step=60))
    log += [event(12.9, "quorum_changed", r, quorum_id=3, participants=replicas) for r in survivors]
    log.append(event(12.9, "quorum_changed", 0, 1, quorum_id=3, participants=replicas))
    log += states(12.9, 0, 1, "JOINING", "RUNNING")
    log += [sync(13.0, 0, 3, replicas, 0.0, incarnation=1)]
    log += [sync(13.0, 1, 3, replicas, 0.05), sync(13.0, 2, 3, replicas, 0.04)]

    for r in replicas:
        log.append(event(13.5, "replica_finished", r, int(r == 0), tokens=100 if r == 0 else 300))
        log += states(13.5, r, int(r == 0), "RUNNING", "SUCCEEDED")
    log.append(event(13.8, "checkpoint_saved", outer_step=3, path="outputs/tiny/last", duration_s=0.2))
    log.append(event(14.0, "run_finished", status="succeeded", inner_step=60, outer_step=3, loss=5.25))
    return log


def resumed_events() -> list[Record]:
    """Another run, of one replica: resumed at step 40 after two failures, it commits step 60 and evaluates for 2 s."""
    at = {"outer_step": 2, "inner_step": 40, "path": "gone/checkpoint/step-40"}
    curve = [{"outer_step": k, "inner_step": 20 * k, "loss": 8.0 - k, "tokens": 100 * k} for k in range(3)]
    subject = {"model": "Llama 3 tiny", "parameters": 1234, "data": "texts", "weights": "<b>base</b>"}
    return [
        event(0.0, "run_started", replicas=1, steps=80, tokens=400, tokens_before=200, step_tokens=5, **subject),
        event(0.0, "run_resumed", evaluations=curve, intervals=curve[1:], failures=2, **at),
        event(1.0, "run_restored", **at),
        *states(1.0, 0, 0, "JOINING", "RUNNING"),
        sync(8.0, 0, 3, [0], 0.0) | {"loss": 5.5},
        event(10.0, "validated", 0, outer_step=3, inner_step=60, loss=5.0, duration_s=2.0),
    ]


def changed(after: float, revision: int, step: int, replicas: int, steps: int = 100, **fields: Any) -> Record:
    """A change that replica 0 logs, of a run in which each replica trains 5 tokens a step."""
    plan = {"steps": steps, "step_tokens": 5 * replicas, "tokens_to_come": 5 * replicas * (steps - step)}
    state = {"replicas": list(range(replicas)), "leaving": [], "settings": {"orchestrator.replicas": replicas}}
    at = {"revision": revision, "outer_step": step // 20, "inner_step": step}
    return event(after, "run_changed", 0, **at | plan | state | fields)


def resized_events(upto: float = float("inf")) -> list[Record]:
    """Another run, in which nothing fails. It syncs every 20 steps, which take 10 s, and ends at step 120.

    It grows from 2 to 3 replicas at step 20, and shrinks to 1 at step 60. At step 80 it gets replica 1 again, and 20
    more steps.
    """

    def starts(after: float, replica: int, incarnation: int, step: int) -> list[Record]:
        at = {"outer_step": step // 20, "inner_step": step}
        return [
            event(after, "replica_added", replica, incarnation - 1 if incarnation else 0, reason="scale"),
            event(after, "allocation_granted", replica, incarnation, hosts=[f"node-{replica}"]),
            *states(after, replica, incarnation, *["STOPPED"] * incarnation, "PENDING", "STARTING"),
            event(after + 1, "procs_started", replica, incarnation, pids=[300 + replica]),
            *states(after + 3, replica, incarnation, "STARTING", "JOINING", "HEALING"),
            event(after + 4, "heal_finished", replica, incarnation, donors=[0], outer_step=step // 20),
            event(after + 4, "joined", replica, incarnation, **at),
            *states(after + 4, replica, incarnation, "HEALING", "RUNNING"),
            event(after + 4, "first_step", replica, incarnation, inner_step=step + 1),
        ]

    def asks(after: float, number: int, request: str, text: str) -> list[Record]:
        ended = event(10 * (after // 10) + 12, "request_ended", request=request, number=number, ok=True, text="done")
        return [event(after, "control", request=request, number=number, text=text), ended]

    members = {1: [0, 1], 2: [0, 1, 2], 3: [0, 1, 2], 4: [0], 5: [0, 1], 6: [0, 1]}
    longer = {"orchestrator.replicas": 2, "training.steps": 120}
    log = [event(0.0, "run_started", replicas=2, steps=100, tokens=1000, step_tokens=10, name="resized")]
    log += [record for r in (0, 1) for record in states(2.0, r, 0, "JOINING", "RUNNING")]
    for k, slots in members.items():
        log.append(event(10 * k + 1.9, "quorum_changed", 0, quorum_id=k, participants=slots))
        log += [sync(10 * k + 2, r, k, slots, 0.0, incarnation=int(r == 1 and k > 4)) for r in slots]
    log += [changed(12.0, 1, 20, 3), *asks(8.0, 1, "scale", "3 replicas"), *starts(12.0, 2, 0, 20)]
    log += [changed(32.0, 2, 60, 1, leaving=[1, 2]), *asks(28.0, 2, "scale", "1 replica")]
    for r in (1, 2):
        log.append(event(32.0, "replica_left", r, inner_step=60, outer_step=3))
        log += [event(32.0, "replica_removed", r), *states(32.0, r, 0, "RUNNING", "STOPPED")]
    log += [changed(42.0, 4, 80, 2, 120, settings=longer), *starts(42.0, 1, 1, 80)]
    log += [*asks(37.0, 3, "scale", "2 replicas"), *asks(38.0, 4, "set", "training.steps = 120")]
    for r in (0, 1):
        log += [event(62.0, "replica_finished", r, r), *states(62.0, r, r, "RUNNING", "SUCCEEDED")]
    log.append(event(62.0, "run_finished", status="succeeded", inner_step=120, outer_step=6))
    ordered = sorted((record for record in log if record["t"] <= START + upto), key=lambda record: record["t"])
    return [record | {"seq": seq} for seq, record in enumerate(ordered)]


def data_read(after: float, outer_step: int, **sources: tuple[int, float, float | None]) -> Record:
    """Each source has its tokens, epochs and planned epochs."""
    keys = ("tokens", "epochs", "planned_epochs")
    read = [{"name": name, **dict(zip(keys, figures, strict=True))} for name, figures in sources.items()]
    return event(after, "data_read", 0, outer_step=outer_step, sources=read)


def validated(after: float, outer_step: int, **losses: float) -> Record:
    """An evaluation of a mixture, on 64 tokens in all."""
    sources = [{"name": name, "loss": loss, "tokens": 64 // len(losses)} for name, loss in losses.items()]
    at = {"outer_step": outer_step, "inner_step": 20 * outer_step}
    return event(after, "validated", 0, **at, loss=sum(losses.values()) / len(losses), tokens=64, sources=sources)


def mixed_events(code: str = "code") -> list[Record]:
    """`events`, on a mixture of the stream `web` and a small source, which two readers begin to repeat."""
    more = [
        data_read(5.1, 0, **{"web": (0, 0.0, None), code: (0, 0.0, 2.3)}),
        validated(5.1, 0, **{"web": 8.0, code: 9.0}),
        *(event(9.0, "data_repeats", r, source=code) for r in (1, 2)),
        data_read(13.1, 3, **{"web": (560, 0.0, None), code: (240, 2.04, 2.3)}),
        validated(13.2, 3, **{"web": 5.0, code: 4.0}),
    ]
    return sorted([*events(), *more], key=lambda record: record["t"])


def metrics_records() -> list[Record]:
    return [
        *(metrics(5.2, r, 1, 8.0 + r / 10) for r in (0, 1, 2)),
        *(metrics(7.0, r, 20, 7.0) for r in (0, 1, 2)),
        *(metrics(10.0, r, 40, 6.0) for r in (1, 2)),
        metrics(13.0, 0, 60, 5.4, incarnation=1),
        *(metrics(13.0, r, 60, 5.1) for r in (1, 2)),
    ]


def write(run_dir: Path, upto: float = float("inf")) -> Path:
    """A run folder as it was `upto` seconds after the start."""
    for name, records in (("events.jsonl", events()), ("metrics.jsonl", metrics_records())):
        lines = LineFile(run_dir / name)
        for record in records:
            if record["t"] <= START + upto:
                lines.append(record)
        lines.close()
    return run_dir
