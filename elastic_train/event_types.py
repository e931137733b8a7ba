"""The events of the log with their fields, and the causes of failures.

Programs that read logs rely on these names and fields. New ones may be added; none is renamed or changes its meaning.
``python -m elastic_train.config.reference`` generates the tables of docs/events.md from this module.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType

REPLICA_LIMIT = 1 << 14
"""Replicas of a run. Readers of its log keep a record for each."""
IMPORT_WAIT = "PyTorch to be imported"
"""The ``what`` of the wait that is part of every start on a host with a fork server. It is no trouble."""


@dataclass(frozen=True)
class EventType:
    """One kind of event."""

    when: str
    """When it is written."""
    fields: Mapping[str, str] = field(default_factory=dict)
    """Its fields, described where the name is not enough. An event omits a field whose value is unknown."""


_RUN = {
    "run_started": EventType(
        "the run starts; only notes come earlier",
        {
            "replicas": "",
            "procs_per_replica": "",
            "steps": "",
            "tokens": "that all replicas train in these steps if none fails, from step 0 on also with `--resume`",
            "tokens_before": "with `--resume`: that the checkpoint's model was trained on",
            "step_tokens": "that all replicas train in one inner step",
            "config_digest": "",
            "name": "",
            "run_dir": "",
            "model": "its name for people",
            "parameters": "",
            "data": "",
            "weights": "that step 0 began from: their folder, or `random`",
            "held_out_data": "if the run evaluates",
            "held_out_key": "the same for runs that evaluate on the same data",
        },
    ),
    "run_resumed": EventType(
        "right after `run_started`, with `--resume`; it [sums up](run-folder.md#a-resumed-run) the runs that led to "
        "the checkpoint",
        {
            "outer_step": "",
            "inner_step": "",
            "path": "",
            "evaluations": "the held-out loss up to there, as about 200 points at most",
            "intervals": "the training loss likewise",
            "failures": "of replicas in those runs",
            "fences": "their `fenced` events",
            "spikes": "their spikes of the loss",
        },
    ),
    "note": EventType("the run has a message for the user", {"text": ""}),
    "lighthouse_started": EventType(
        "the process of the Lighthouse and the registry listens, at first and after each loss",
        {"address": "with `lighthouse.address` that of the registry alone", "pid": "", "restarts": "0 at first"},
    ),
    "lighthouse_lost": EventType(
        "the process of the Lighthouse and the registry is gone, was killed because it did not answer (cause `hang`), "
        "or could not be started again",
        {"cause": "", "signal": "", "error": ""},
    ),
    "run_degraded": EventType("a replica was given up", {"live": "how many have not ended"}),
    "run_restored": EventType(
        "replicas start from a checkpoint, with `--resume` or because none held the state any more; "
        "later events supersede commits above its outer step",
        {"outer_step": "", "inner_step": "", "path": "", "replicas": "the slots that begin together"},
    ),
    "control": EventType(
        "the controller received a request, such as `elastic-train inject`",
        {"request": "", "replica": "", "rank": "", "kind": ""},
    ),
    "run_finished": EventType(
        "the run ends; it is the last event",
        {
            "status": "`succeeded`, `failed` or `interrupted`",
            "cause": "if it failed",
            "inner_step": "",
            "outer_step": "",
            "loss": "",
        },
    ),
}

_REPLICA = {
    "allocation_requested": EventType("hosts are requested"),
    "allocation_granted": EventType("hosts were granted", {"hosts": ""}),
    "allocation_lost": EventType(
        "the hosts were taken away, and are released", {"hosts": "", "cause": "`preempted` or `host_lost`"}
    ),
    "replica_state": EventType(
        "its [state](architecture.md#states-of-a-replica) has changed",
        {"from": "", "to": ""},
    ),
    "procs_started": EventType(
        "the processes of an incarnation run, once for each host",
        {
            "pids": "",
            "created": "start time of each, unix seconds",
            "standby": "whether they were those of its warm standby",
            "first_rank": "of those on this host, if the replica has several",
        },
    ),
    "standby_started": EventType(
        "the processes of a [standby](architecture.md#standbys) run; `incarnation` is the one that "
        "is running meanwhile",
        {"pids": "", "created": ""},
    ),
    "standby_ready": EventType(
        "the standby has finished its imports and waits for a failure", {"duration_s": "from the request to here"}
    ),
    "replica_ready": EventType("its trainers are built"),
    "compiled": EventType(
        "a rank has compiled in a step or before it, and has packed its compile cache",
        {
            "duration_s": "of the compilations since its last such event, as torch counts",
            "cached": "true if the rank began with an archive",
            "archive": "name of its archive; missing if the run carries none",
            "serial": "of two archives of one name, the one with the higher number is kept",
        },
    ),
    "first_step": EventType(
        "an incarnation has done its first inner step", {"inner_step": "", "device": "`cpu`, `cuda` or `rocm`"}
    ),
    "failure_detected": EventType(
        "an incarnation failed; it comes before the decision about a restart",
        {
            "cause": "",
            "error": "one line",
            "signal": "",
            "out_of_memory": "true if the kernel sent the signal because memory ran out",
            "traceback": "",
            "step": "",
            "detect_s": "seconds since the rank last ran any code",
            "stacks": "folder with its stack traces, relative to the run folder, if any were collected",
            "host": "name of the host on which it failed, as in `allocation_granted`",
            "record": "file and number of the data record that the rank was reading; empty: none",
        },
    ),
    "wait_started": EventType(
        "a rank, or its replica before it has ranks, has waited for some seconds for something outside the replica, "
        "and still waits; again with each new `reason`, at most every 30 s",
        {
            "what": "such as the data hub, or the quorum",
            "reason": "the last error, or the progress; empty: neither is known",
            "waited_s": "so far",
        },
    ),
    "wait_ended": EventType("that wait is over", {"what": "", "duration_s": ""}),
    "restart_scheduled": EventType(
        "it will be started again; `incarnation` is the one to come",
        {
            "level": "`restart_in_place`, `reallocate`, or `restore`: with all others, from a checkpoint",
            "delay_s": "",
        },
    ),
    "replica_retired": EventType("it was given up", {"cause": ""}),
    "data_repeats": EventType(
        "a rank is about to train on a second pass over a source; several may write it", {"source": "its name"}
    ),
    "drain_started": EventType(
        "it will leave at its next sync, or after `within_s`; with cause and rank, if a process was signalled to end",
        {"within_s": "", "cause": ""},
    ),
    "replica_left": EventType("it has left, with the state of that commit", {"inner_step": "", "outer_step": ""}),
    "replica_finished": EventType(
        "it trained to the end", {"inner_step": "", "outer_step": "", "tokens": "all that the incarnation trained"}
    ),
}

_SYNC = {
    "quorum_changed": EventType(
        "the members of the quorum have changed; each member writes the event",
        {"quorum_id": "", "participants": "slots"},
    ),
    "sync_committed": EventType(
        "it took an outer step. With [averaged gradients](gradients.md#in-the-log) only some are logged, each with the "
        "sums of all since the last",
        {
            "outer_step": "",
            "inner_step": "",
            "participants": "the slots that counted in the average",
            "tokens": "that it trained and that no earlier commit included",
            "all_tokens": "the same of all participants, also of one that died before it could write this event; "
            'unknown with `diloco.engine = "torchft"`',
            "wait_s": "from the end of the interval to the quorum; 0 if it requested the quorum in mid-interval",
            "reduce_s": "from the quorum to the candidate",
            "bytes": "that all its ranks sent to peers, failed attempts and metadata included",
            "loss": "",
            "grad_norm": "",
            "anchor_hash": "of anchor and momentum over all its ranks: the same for all participants",
            "commits": "that this event stands for, if more than one",
        },
    ),
    "sync_retried": EventType(
        "an attempt at that outer step failed; nothing has changed, and the sync is retried",
        {"outer_step": "", "attempt": "", "cause": "`comm_error`", "error": "one line", "duration_s": ""},
    ),
    "doubt_settled": EventType(
        "it had voted for that outer step, did not see the vote pass, and learned the outcome from its peers",
        {"outer_step": "", "outcome": "`commit` or `abort`", "duration_s": ""},
    ),
    "fenced": EventType(
        "it is excluded from the average and takes a peer's state in place, and the events of a joiner follow; "
        "alone, it trains the interval again",
        {
            "cause": "`non_finite`, `diverged`, `outlier`: its update was far larger than is usual, or `behind`: its "
            "peers have averaged gradients without it",
            "outer_step": "its own",
            "norm": "of an outlier's update: the Euclidean norm or the largest element, whichever was further out",
            "usual_norm": "what `norm` was compared with",
        },
    ),
    "loss_spiked": EventType(
        "the training loss of all replicas rose sharply together, so that none could be fenced",
        {
            "outer_step": "",
            "inner_step": "",
            "loss": "",
            "usual_loss": "before the spike",
            "checkpoint": "path of the last good one, if there is any",
        },
    ),
    "caught_up": EventType(
        "a peer was ahead; it took the peer's outer state and kept what it had trained",
        {"outer_step": "", "tokens": "of its own that were already in the peer's state", "donor": "slot"},
    ),
    "checkpoint_saved": EventType(
        "a checkpoint is complete on disk",
        {
            "outer_step": "",
            "inner_step": "",
            "path": "",
            "resumable": "false if it holds only the weights",
            "duration_s": "",
        },
    ),
    "data_read": EventType(
        "the run starts, or an outer step was committed; one replica writes it for all",
        {
            "outer_step": "",
            "sources": "also of one dataset: `name`, `tokens` in the model since step 0, `epochs` made so far, and "
            "`planned_epochs` at the end if all replicas train; null where the size is unknown",
        },
    ),
    "validated": EventType(
        "it has evaluated the global model of that outer step on held-out data, for all replicas",
        {
            "outer_step": "0: the starting weights",
            "inner_step": "",
            "loss": "mean over the tokens",
            "tokens": "held-out ones",
            "duration_s": "",
            "sources": "of a mixture: `name`, `loss` and `tokens` of each",
        },
    ),
}

_JOINER = {
    "prefetch_started": EventType(
        "the joiner begins to fetch while it builds its model; again for each newer state",
        {"donors": "slots", "outer_step": ""},
    ),
    "donor_selected": EventType(
        "the joiner is built, and fetches what it still lacks; again if it switches to another state, "
        "and after a transfer of its prefetch that has outlasted the build",
        {"donors": "slots", "outer_step": ""},
    ),
    "heal_started": EventType("together with `donor_selected`"),
    "transfer_progress": EventType(
        "every second, if it takes longer; of rank 0",
        {"bytes": "", "total_bytes": "", "donor_bytes": "by slot"},
    ),
    "state_served": EventType(
        "a rank of the primary donor is notified that the joiner has its state", {"outer_step": "", "state_hash": ""}
    ),
    "heal_finished": EventType(
        "all ranks have their state",
        {
            "source": "`peers`, or `memory` of its own host",
            "donors": "slots; from memory: the peer that confirmed it",
            "donor_bytes": "by slot",
            "rank_donors": "each rank's primary; its own slot if it kept its moments, and fetched the rest",
            "outer_step": "",
            "bytes": "0 from memory",
            "duration_s": "with the transfers that ran beside the build",
            "state_hash": "",
            "rank_hashes": "each equals the `state_hash` of the primary's same rank; from memory no donor writes one",
        },
    ),
    "heal_failed": EventType(
        "it got no state, and fails",
        {
            "cause": "`heal_failed` for a joiner, that of `fenced` for one that was excluded from the average",
            "error": "one line",
        },
    ),
    "joined": EventType(
        "it is in its first quorum since it took the state, before the vote; never at the cold start",
        {"outer_step": "", "inner_step": ""},
    ),
}

_FAULTS = {
    "fault_injected": EventType(
        "an injected fault is about to fire", {"kind": "", "point": "", "spec": "as the config writes it"}
    ),
}

GROUPS: Mapping[str, Mapping[str, EventType]] = MappingProxyType(
    {"run": _RUN, "replica": _REPLICA, "sync": _SYNC, "joiner": _JOINER, "faults": _FAULTS}
)
"""The events by subject."""

EVENTS: Mapping[str, EventType] = MappingProxyType(
    {name: kind for group in GROUPS.values() for name, kind in group.items()}
)

CAUSES = frozenset(
    {
        "proc_exit",
        "signal",
        "exception",
        "device_error",
        "comm_error",
        "hang",
        "heartbeat_lost",
        "host_lost",
        "preempted",
        "start_timeout",
        "heal_failed",
        "diverged",
        "non_finite",
        "outlier",
        "data_error",
        "config_error",
    }
)
MAY_FOLLOW_THE_DATA = frozenset({"signal", "proc_exit", "exception", "hang", "data_error"})
"""Only these causes may come from the data record that was being read."""


def table(group: str) -> str:
    """Return the events of a group as a Markdown table."""
    rows = [f"| `{name}` | {event_type.when} | {_fields(event_type)} |" for name, event_type in GROUPS[group].items()]
    return "\n".join(["| event | written when | fields |", "|---|---|---|", *rows])


def _fields(event_type: EventType) -> str:
    return ", ".join(f"`{name}` ({meaning})" if meaning else f"`{name}`" for name, meaning in event_type.fields.items())
