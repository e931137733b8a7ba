"""The events of the log with their fields, and the causes of failures.

Programs that read logs rely on these names and fields. New ones may be added; none is renamed or changes its meaning.
``python -m scripts.reference`` generates docs/events.md from this module, so its texts are Markdown.

To add an event, list it here and write it with ``emit``. Give a new field its check in ``FIELD_CHECKS``
(``events.py``). Handle it in ``run_state/state.py`` if it affects the run's state. If the controller acts on it, give
it a class in ``orchestrator/control_events.py``. If the console should show it, add a message to
``observe/messages.py``, and words of that message here. Then run ``make docs``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType

REPLICA_LIMIT = 1 << 14
"""Replicas of a run. Readers of its log keep a record for each."""
IMPORT_WAIT = "PyTorch to be imported"
"""The ``what`` of the wait that is part of every start on a host with a fork server. It is no trouble."""
CHECKPOINT_WAIT = "checkpoint "
"""Begins the ``what`` of a load from an object store."""
LINK_WAIT = "a broken link"
"""The ``what`` of the wait that follows ``link_broken``."""
PREEMPTED = "a process of it was told to end, by SIGTERM"
ASKED_TO_LEAVE = "it was asked to leave, from outside"
"""The ``error`` of a replica that left in order, on a scheduler's notice or at the user's request. Readers of logs tell
a drain from a failure by these exact words. A replica that died on its way out has more words after them."""
SUPERVISOR = "its supervising process"
"""The ``error`` begins with this if the ReplicaActor has failed, and not a rank."""


@dataclass(frozen=True)
class EventType:
    """One kind of event."""

    when: str
    """When it is written."""
    fields: Mapping[str, str] = field(default_factory=dict)
    """Its fields, described where the name is not enough. An event omits a field whose value is unknown."""
    console: tuple[str, ...] = ()
    """Words of its line in the console, by which an operator finds it in the reference."""
    remedy: str = ""
    """What an operator does about it; empty: nothing."""


@dataclass(frozen=True)
class CauseType:
    """One cause of failures."""

    meaning: str
    response: str = ""
    """What the replica does after a single failure with this cause."""
    remedy: str = ""
    """What an operator does about it."""


_RUN = {
    "run_started": EventType(
        "the run starts; only notes come earlier",
        {
            "replicas": "",
            "procs_per_replica": "",
            "steps": "absent if a script decides them",
            "tokens": "that all replicas train in these steps if none fails, from step 0 on also with `--resume`",
            "tokens_before": "with `--resume`: that the checkpoint's model was trained on",
            "step_tokens": "that all replicas train in one inner step",
            "script": "the path of the script that trains (`launch`)",
            "unit": "`samples` if a script has its own dataset; each of them then counts as one token",
            "config_digest": "",
            "version": "of elastic_train, with its commit",
            "name": "",
            "run_dir": "",
            "goes_back": 'true with `recovery.on_spike = "go_back"`',
            "model": "its name for people",
            "parameters": "",
            "data": "",
            "weights": "that step 0 began from: their folder, or `random` for those that the model's code gives it",
            "held_out_data": "if the run evaluates",
            "held_out_key": "the same for runs that evaluate on the same data",
        },
        console=("run started", "run resumed"),
    ),
    "run_resumed": EventType(
        "the run starts with `--resume`; it follows `run_started`, and [sums up](run-folder.md#a-resumed-run) the runs "
        "that led to the checkpoint",
        {
            "outer_step": "",
            "inner_step": "",
            "path": "",
            "evaluations": "the held-out loss up to there, as about 200 points at most of `outer_step`, `inner_step`, "
            "`loss`, `tokens` in the model, `held_out_tokens` and `held_out_key`; for a mixture also its digest "
            "`mixture`, and `sources` in the last point and in each source's first",
            "intervals": "the training loss, with the first four of these",
            "failures": "of replicas in those runs, drains included",
            "drains": "how many of these were drains",
            "fences": "their `fenced` events",
            "spikes": "their spikes of the loss",
            "splits": "how often they had two models",
            "troubled_hosts": "each `host` with its `failures` by cause, and how often it was `slow`",
        },
        console=("before the resume",),
    ),
    "note": EventType(
        "the run has a message for the user",
        {"text": ""},
        remedy="The console shows its text, which includes any remedy.",
    ),
    "lighthouse_started": EventType(
        "the process of the Lighthouse and the registry listens, at first and after each loss",
        {"address": "of the Lighthouse and its page, also of an external one", "pid": "", "restarts": "0 at first"},
        console=("the sync coordinator has restarted",),
    ),
    "lighthouse_lost": EventType(
        "the process of the Lighthouse and the registry is gone, was killed because it did not answer (cause `hang`), "
        "or could not be started again",
        {"cause": "", "signal": "", "error": ""},
        console=("the sync coordinator is lost",),
        remedy="The replicas keep training, and wait at the next sync. Do nothing if it is back within seconds.",
    ),
    "run_degraded": EventType(
        "a replica was given up",
        {"live": "how many have not ended"},
        console=("continuing with",),
        remedy="Decide whether the rest are enough: each outer step learns from fewer tokens.",
    ),
    "run_restored": EventType(
        "replicas start from a checkpoint, with `--resume` or because none held the state any more; "
        "later events supersede commits above its outer step",
        {"outer_step": "", "inner_step": "", "path": "", "replicas": "the slots that begin together"},
        console=("all replicas restore the checkpoint",),
        remedy="If [no replica was left](recovery.md#when-no-replica-is-left), read the failures before it. A "
        "shorter `checkpoint.interval` loses less.",
    ),
    "stage_began": EventType(
        "a script (`launch`) has come to a further loop, or the run resumes in one; `script_joined` follows",
        {
            "stage": "from 2 on",
            "outer_step": "from which this log has it",
            "inner_step": "after which it began; steps count on through all stages",
            "steps": "its last step, if `training.steps` is given",
            "tokens_before": "of the earlier stages",
            "replicas": "the slots that are to begin it",
        },
        console=("of the script began after step",),
    ),
    "run_went_back": EventType(
        'with `recovery.on_spike = "go_back"`, the run gives up the steps since that checkpoint, and will skip their '
        "data; `run_restored` follows",
        {
            "cause": "`loss_spike` or `non_finite`",
            "outer_step": "",
            "inner_step": "",
            "path": "",
            "step": "that the run had reached",
            "steps": "whose data it skips, beyond what it has skipped there before",
            "tokens": "of that data, before rounding up to a whole sample in each shard",
            "sources": "`name` and `tokens` of each",
        },
        console=("the run goes back to step",),
        remedy="If it [happens often](unattended.md#going-back-by-itself), lower `optimizer.lr`, or clean the data.",
    ),
    "syncs_lost": EventType(
        "with DiLoCo, all replicas that had the last syncs have died, and a late one has made the first of them anew; "
        "those outer steps are in the log twice, and the later commits count",
        {
            "outer_step": "the last that was kept",
            "inner_step": "of that outer step",
            "lost_with": "a slot that had the next one",
        },
        console=("the run has gone back to step",),
        remedy="This is [the risk of a grace window](recovery.md#slow-and-hung-replicas). A higher "
        "`lighthouse.min_replicas` makes it rarer.",
    ),
    "run_split": EventType(
        "two living replicas have committed different models at one outer step; once for each split",
        {"outer_step": "", "replicas": "the two slots", "hashes": "their `anchor_hash`"},
        console=("the run has split",),
        remedy="Look up the [cause](#causes) of the `fenced` that follows: with averaged gradients, damaged memory "
        "shows this way too.",
    ),
    "control": EventType(
        "the controller received a request, such as `elastic-train inject`",
        {
            "request": "",
            "replica": "",
            "rank": "",
            "kind": "",
            "number": "of `scale`, `set` and `checkpoint`, by which their `request_ended` is found",
            "text": "of those: what was asked for",
        },
        console=("control request",),
    ),
    "request_ended": EventType(
        "a request `scale`, `set` or `checkpoint` was carried out, or will never be; once for each",
        {
            "request": "",
            "number": "that of its `control`",
            "ok": "whether it was carried out",
            "text": "",
            "path": "of a checkpoint",
        },
        remedy="The console shows its text.",
    ),
    "run_changed": EventType(
        "a commit has [changed the replicas or settings](design.md#changes-to-a-live-run); logged once for all "
        "replicas, and again if the run has lost that commit. A run that begins with changes has one at that step",
        {
            "revision": "how many changes the run has taken",
            "outer_step": "",
            "inner_step": "the change holds from the step after it",
            "replicas": "that belong to the run from now on",
            "leaving": "the replicas that were removed, and may not have ended yet",
            "settings": "by key, all values that were changed since the run began",
            "sync_every_by_step": "pairs of a step and the `diloco.sync_every` from then on, from step 0",
            "writer": "the replica and incarnation that write a requested checkpoint of this commit",
            "steps": "of the whole run",
            "step_tokens": "that all replicas train in the next inner step",
            "tokens_to_come": "that they train from here to the end if none fails",
        },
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
        console=("run succeeded", "run failed", "run interrupted"),
        remedy="See [when a run has ended](operations.md#when-a-run-has-ended).",
    ),
}

_REPLICA = {
    "allocation_requested": EventType("hosts are requested"),
    "allocation_granted": EventType("hosts were granted", {"hosts": ""}),
    "allocation_lost": EventType(
        "the hosts were taken away, and are released",
        {"hosts": "", "cause": "`preempted` or `host_lost`"},
        console=("lost its hosts",),
        remedy="Look up its [cause](#causes).",
    ),
    "replica_state": EventType(
        "its [state](design.md#states-of-a-replica) has changed",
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
        console=("is starting", "has processes again", "switches to its spare processes"),
    ),
    "standby_started": EventType(
        "the processes of a [standby](design.md#standbys) run; `incarnation` is the one that is running meanwhile",
        {"pids": "", "created": ""},
    ),
    "standby_ready": EventType(
        "the standby has finished its imports and waits for a failure",
        {"duration_s": "from the request to here"},
        console=("has spare processes",),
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
        console=("has compiled",),
        remedy="A restart without [the cache](accelerators.md#the-compile-cache) is slow.",
    ),
    "first_step": EventType(
        "an incarnation has done its first inner step",
        {"inner_step": "", "device": "`cpu`, `cuda` or `rocm`", "hardware": "the model of the GPU or CPU"},
        console=("trains again",),
    ),
    "failure_detected": EventType(
        "an incarnation failed, or has left after a drain; it comes before the decision about a restart. The views "
        "count it as a drain, not as a failure, if the cause is `preempted` and `error` reports no death",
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
        console=("failed",),
        remedy="Look up its [cause](#causes).",
    ),
    "replica_slow": EventType(
        "its steps have been [clearly slow](unattended.md#slow-replicas) for a while; again only once it has recovered",
        {
            "rank": "that holds the others up, if that can be told",
            "host": "of that rank, or the replica's only one",
            "hosts": "that may be at fault: that one, or all of the replica",
            "step": "",
            "step_tps": "tokens per second of one rank during its steps",
            "usual_tps": "what it was compared with",
            "than": "`peers` on the same kind of hardware, or its own `past`",
        },
        console=("is slow",),
        remedy='Look at that host. `elastic-train drain` moves the replica, and so does `recovery.on_slow = "move"`.',
    ),
    "wait_started": EventType(
        "a rank, or its replica before it has ranks, has waited for some seconds for something outside the replica, "
        "and still waits; again with each new `reason`, at most every 30 s",
        {
            "what": "such as the data hub, or the quorum",
            "reason": "the last error, or the progress; empty: neither is known",
            "waited_s": "so far",
        },
        console=("waits for", "PyTorch is still being imported"),
        remedy="Do nothing if a data hub is rate-limited or briefly down: only after `recovery.data_hang_timeout_s` "
        "does the replica restart. In a wait for the quorum, look for [a slow "
        "replica](recovery.md#slow-and-hung-replicas).",
    ),
    "wait_ended": EventType("that wait is over", {"what": "", "duration_s": ""}, console=("no longer waits for",)),
    "restart_scheduled": EventType(
        "it will be started again; `incarnation` is the one to come",
        {
            "level": "`restart_in_place`, `reallocate`, or `restore`: with all others, from a checkpoint",
            "delay_s": "",
        },
        console=("restarts in place", "gives back its hosts", "restarts with all others"),
        remedy="A replica gives back its hosts after a drain, if its restarts in place are "
        "[used up](recovery.md#escalation), or if the host is suspected.",
    ),
    "replica_added": EventType(
        "the run gets this replica, which may have been removed or given up before; it then asks for hosts",
        {"reason": "`scale`, or `hosts` if it was given up for its hosts and there are others"},
        console=("is added",),
    ),
    "replica_removed": EventType(
        "it has ended on a request `scale`, and gives its hosts back", console=("is removed",)
    ),
    "successor_requested": EventType(
        "it will move, and trains on while other hosts are asked for",
        {"reason": "`drain`, `host` if one of its hosts is to be emptied, `time_limit`, or `slow`"},
        console=("trains on until its successor is ready",),
    ),
    "successor_started": EventType(
        "its next incarnation builds the model and fetches the state on other hosts. That one's own events follow "
        "once this one has ended, with the times at which they happened",
        {"hosts": ""},
        console=("its successor starts on",),
    ),
    "successor_withdrawn": EventType(
        "it was to move because it was slow, and has recovered before other hosts came", console=("stays on its hosts",)
    ),
    "replica_retired": EventType(
        "it was given up",
        {"cause": ""},
        console=("is given up",),
        remedy="Read its last failures. To have it back, fix the cause, and run `elastic-train scale`.",
    ),
    "data_repeats": EventType(
        "a rank is about to train on a second pass over a source; several may write it",
        {"source": "its name"},
        console=("begins its second epoch",),
        remedy="Unless you planned that, add data, or lower the source's weight or `training.steps`.",
    ),
    "drain_started": EventType(
        "it will leave at its next sync, or after `within_s`; with cause and rank, if a process was signalled to end",
        {"within_s": "", "cause": ""},
        console=("at its next sync",),
    ),
    "replica_left": EventType(
        "it has left, with the state of that commit", {"inner_step": "", "outer_step": ""}, console=("has left",)
    ),
    "replica_finished": EventType(
        "it trained to the end",
        {"inner_step": "", "outer_step": "", "tokens": "all that the incarnation trained"},
        console=("trained to the end",),
    ),
}

_SYNC = {
    "quorum_changed": EventType(
        "the members of the quorum have changed; each member writes the event",
        {"quorum_id": "", "participants": "slots"},
        console=("replicas take part",),
        remedy="Do nothing if a failure or a return explains it. A replica that trains and is left out has missed "
        "the [grace window](recovery.md#slow-and-hung-replicas).",
    ),
    "sync_committed": EventType(
        "it took an outer step. With [averaged gradients](design.md#averaged-gradients) only some are logged, "
        "each with the sums and the mean loss of all since the last; `reduce_s` then counts from the end of the passes "
        "to the commit, and `anchor_hash` is of the weights",
        {
            "outer_step": "",
            "inner_step": "",
            "participants": "the slots that counted in the average",
            "tokens": "that it trained and that no earlier commit or catch-up included",
            "all_tokens": "the same of all participants, also of one that died before it could write this event; "
            'unknown with `diloco.engine = "torchft"`',
            "wait_s": "from the end of the interval to the quorum; 0 if it requested the quorum in mid-interval",
            "reduce_s": "from the quorum to the candidate, also where that overlaps with inner steps",
            "bytes": "that all its ranks sent to peers, failed attempts and metadata included",
            "loss": "over the interval, the participants' mean by tokens",
            "grad_norm": "the same mean of the norms that were last logged",
            "anchor_hash": "of anchor and momentum over all its ranks: the same for all participants",
            "commits": "that this event stands for, if more than one",
        },
    ),
    "sync_retried": EventType(
        "an attempt at that outer step failed; nothing has changed, and the sync is retried",
        {
            "outer_step": "",
            "attempt": "",
            "cause": "`comm_error`",
            "error": "one line",
            "duration_s": "",
            "late": "slots that have missed the grace window, if that ended the attempt",
        },
        console=("tries the sync again",),
        remedy="One after a failure is normal. If one replica's event has `late`, the others have only "
        "seen it give up. For many without either, see [`comm_error`](#causes).",
    ),
    "doubt_settled": EventType(
        "it had voted for that outer step, got no answer from the registry, and learned the outcome by asking again",
        {"outer_step": "", "outcome": "`commit` or `abort`", "duration_s": ""},
        console=("missed the result of a sync",),
    ),
    "link_broken": EventType(
        "it sits out, as it has no link with replicas that train on; it rejoins by itself once the link is back",
        {"peers": "their slots", "peer_hosts": "the host of each one's rank 0"},
        console=("has no link with",),
        remedy="Check the network between [these hosts](recovery.md#broken-links).",
    ),
    "fenced": EventType(
        "it is excluded from the average and takes a peer's state in place, and the events of a joiner follow; "
        "alone, it trains the interval again",
        {
            "cause": "`non_finite`, `diverged`, `outlier`, `split`, or `behind`: its peers have committed without it",
            "outer_step": "its own",
            "norm": "of an outlier's update: the Euclidean norm or the largest element, whichever was further out",
            "usual_norm": "what `norm` was compared with",
        },
        console=("was excluded from the average", "times the usual size"),
        remedy="Look up its [cause](#causes); `behind` needs nothing.",
    ),
    "loss_spiked": EventType(
        "the training loss of all replicas rose sharply together, so that none could be fenced; logged once",
        {
            "outer_step": "",
            "inner_step": "",
            "loss": "",
            "usual_loss": "before the spike",
            "margin": "how far above that a loss counts as high",
            "checkpoint": "path of the last good one, if there is any",
        },
        console=("the loss of all replicas spiked",),
        remedy="The line names the last good checkpoint, to which you [may have to go back]"
        "(recovery.md#spikes-of-the-loss).",
    ),
    "caught_up": EventType(
        "a peer was ahead; it took the peer's outer state and kept what it had trained",
        {"outer_step": "", "tokens": "of its own that were already in the peer's state", "donor": "slot"},
        console=("caught up with the others",),
        remedy='If that is often the same replica, it is slower than the others: set `diloco.interval = "time"`.',
    ),
    "checkpoint_saved": EventType(
        "a checkpoint is complete on disk; that of a run's end or stop has also been verified by the controller",
        {
            "outer_step": "",
            "inner_step": "",
            "path": "",
            "resumable": "false if it holds only the weights",
            "duration_s": "",
        },
        console=("saved to",),
    ),
    "checkpoint_failed": EventType(
        "it could not write a checkpoint during training; a note says why",
        {"outer_step": "", "inner_step": "", "error": "missing if it was still writing the checkpoint before"},
    ),
    "checkpoint_found": EventType(
        "the run ends, and its newest checkpoint is not that of the last `checkpoint_saved`, as when its writer died",
        {"outer_step": "", "inner_step": "", "path": "", "resumable": "false if it holds only the weights"},
        console=("found in",),
    ),
    "script_joined": EventType(
        "its script (`launch`) has asked for the first batch; with a script, only this event has the run's plan",
        {
            "stage": "which of its loops, from 1 on",
            "steps": "the run's step with which that ends",
            "parameters": "",
            "trained_parameters": "those that are not frozen",
            "samples": "of the script's own dataset",
            "batch_size": "of one rank",
            "accumulate": "batches of one rank in a step",
            "repeat": "the steps that have the same batches, if more than one",
            "unit": "as in `run_started`, if the script's data is counted in batches",
            "data_digest": "a hash of some of the script's own data",
            "step_tokens": "as in `run_started`",
            "tokens": "as in `run_started`, but without the earlier stages; of a restarted replica, it is not read",
        },
        console=("the script trains", "has built another model or batch"),
        remedy="If replicas differ, give all hosts the same files, and let nothing in the script depend on its host.",
    ),
    "script_printed": EventType(
        "the script has printed a line, on the process that has `run.is_first`",
        {"text": ""},
    ),
    "data_read": EventType(
        "the run starts, or an outer step was committed; logged once for all replicas",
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
        console=("held-out loss",),
        remedy="If this loss rises while the training loss falls, the model overfits.",
    ),
}

_JOINER = {
    "prefetch_started": EventType(
        "the joiner begins to fetch while it builds its model, or a successor while its predecessor trains; "
        "with DiLoCo again for each newer state",
        {"donors": "slots", "outer_step": ""},
        console=("while it starts",),
    ),
    "donor_selected": EventType(
        "the joiner is built, and fetches what it still lacks; again if it switches to another state, "
        "and after a transfer of its prefetch that has outlasted the build",
        {"donors": "slots", "outer_step": ""},
        console=("gets the state",),
    ),
    "heal_started": EventType("it is written together with `donor_selected`"),
    "state_dropped": EventType(
        "it has given up its state to load a peer's, and holds none until `heal_finished`", {"outer_step": "its own"}
    ),
    "transfer_progress": EventType(
        "a second of a transfer has passed; the figures are of rank 0",
        {"bytes": "", "total_bytes": "", "donor_bytes": "by slot"},
        console=("% of",),
        remedy="If it crawls, the link is slow or shared; a higher `peer_ckpt.donors` fetches from more peers at once.",
    ),
    "state_served": EventType(
        "a rank of the primary donor is notified that the joiner has its state", {"outer_step": "", "state_hash": ""}
    ),
    "heal_finished": EventType(
        "all ranks have their state",
        {
            "source": "`peers`, or `memory` of its own host",
            "donors": "slots; from memory: a peer with that state, or itself if it went back to its last commit",
            "donor_bytes": "by slot",
            "rank_donors": "each rank's primary; its own slot if it kept its moments, and fetched the rest",
            "outer_step": "",
            "bytes": "0 from memory",
            "duration_s": "with the transfers that ran beside the build",
            "state_hash": "",
            "rank_hashes": "each equals the `state_hash` of the primary's same rank; from memory no donor writes one",
        },
        console=("has its state from", "got no state from a peer"),
    ),
    "heal_failed": EventType(
        "it got no state, and fails",
        {
            "cause": "`heal_failed` for a joiner, that of `fenced` for one that was excluded from the average",
            "error": "one line",
        },
        console=("got no state",),
        remedy="Look up its [cause](#causes).",
    ),
    "joined": EventType(
        "it is in its first quorum since it took the state, before the vote; never at the cold start",
        {"outer_step": "", "inner_step": ""},
        console=("is averaging again", "has joined the averaging"),
    ),
}

_FAULTS = {
    "fault_injected": EventType(
        "an injected fault is about to fire",
        {"kind": "", "point": "", "spec": "as the config writes it"},
        console=("fault injected",),
    ),
}

GROUPS: Mapping[str, Mapping[str, EventType]] = MappingProxyType(
    {"run": _RUN, "replica": _REPLICA, "sync": _SYNC, "joiner": _JOINER, "faults": _FAULTS}
)
"""The events by subject."""

EVENTS: Mapping[str, EventType] = MappingProxyType(
    {name: kind for group in GROUPS.values() for name, kind in group.items()}
)

CAUSE_TYPES: Mapping[str, CauseType] = MappingProxyType(
    {
        "signal": CauseType(
            "something killed a process",
            "restarts in place",
            "If the console says `(out of memory)`, give the job more memory, put fewer replicas on the host, or "
            "set `peer_ckpt.shared_memory = false`. Without periodic checkpoints, `peer_ckpt.snapshots = 1` helps too. "
            "SIGSEGV and SIGABRT come from libraries: read the rank's log.",
        ),
        "proc_exit": CauseType(
            "a process left before it had trained to the end",
            "restarts in place",
            "Read the end of the rank's log: some library called exit.",
        ),
        "exception": CauseType(
            "Python code raised",
            "restarts in place",
            "Read `traceback` in the event. The same error at the same step [escalates](recovery.md#escalation) "
            "after `recovery.same_error_limit` times.",
        ),
        "device_error": CauseType(
            "CUDA or HIP reported an error, or memory that cannot be corrected",
            "gets another host",
            "Take the accelerator or the host out of service, and read the driver's log (`dmesg`, `nvidia-smi "
            "-q`, `rocm-smi`).",
        ),
        "comm_error": CauseType(
            "a collective failed although no process was found dead, or syncs failed beyond `diloco.max_retries`",
            "restarts in place",
            "If it repeats, check the network, `NCCL_SOCKET_IFNAME`, and whether `diloco.timeout_s` leaves time "
            "for one bucket on the slowest link.",
        ),
        "hang": CauseType(
            "a rank made no progress within the timeout of its phase, or was stopped",
            "saves its stack traces, and restarts in place",
            "Read the stack traces. If it was working, raise the [timeout](recovery.md#detection) of the phase "
            "that `error` names.",
        ),
        "heartbeat_lost": CauseType("the name is reserved, and nothing reports it"),
        "host_lost": CauseType(
            "the host's connection ended, or it answered nothing for `recovery.host_timeout_s`",
            "gets another host, once nothing can still run on the old one",
            "Check the host. With no host in reserve the replica waits, and a note says so.",
        ),
        "preempted": CauseType(
            "the scheduler takes the host away, or the replica was drained; one that leaves in order has not failed",
            "leaves at its next sync, and gets another host",
            "If `error` says that it was killed on its way out, set `recovery.preemption_grace_s` below the "
            "scheduler's grace period.",
        ),
        "unhealthy": CauseType(
            "one of its hosts has failed `recovery.health_check`, or the controller does not see what that host writes",
            "gets another host",
            "`error` has the check's last line of output. If all hosts fail it, try the command there by hand.",
        ),
        "start_timeout": CauseType(
            "its processes did not start within `recovery.start_hang_timeout_s`",
            "restarts in place",
            "Check the file system that has the libraries. If this ends the run, fewer than "
            "`lighthouse.min_replicas` were ready within `orchestrator.start_timeout_s`.",
        ),
        "heal_failed": CauseType(
            "a joiner got no state from any donor within `peer_ckpt.timeout_s`",
            "restarts in place, and asks again",
            "Check that its host reaches the others, and raise that timeout. The link should carry the state in about "
            "two intervals.",
        ),
        "diverged": CauseType(
            "its state or its config is not the others', or a bit flipped",
            "takes a peer's state in place, and restarts if that does not help",
            "Note the host, as its memory may be failing. If it repeats, check whether the replicas have [unlike "
            "hardware or libraries](design.md#unlike-hardware).",
        ),
        "non_finite": CauseType(
            "its parameters or its loss have NaN or infinity",
            "takes a peer's state in place, and restarts if that does not help",
            "If all replicas have it, the training diverges: lower `optimizer.lr` or `diloco.outer_lr`, and "
            "resume from an earlier checkpoint.",
        ),
        "loss_spike": CauseType(
            'the loss has stayed high, with `recovery.on_spike = "go_back"`; this is a cause of the whole run',
            "goes back to a checkpoint with all others",
            "If this ends the run, skipping data has not helped: resume with a lower `optimizer.lr`.",
        ),
        "outlier": CauseType(
            "its parameters are finite, but moved [far more](recovery.md#bad-updates) than its peers' and than in "
            "the last syncs",
            "takes a peer's state in place, and gets another host the third time",
            "Note the host. If it repeats, test that host's memory and accelerators.",
        ),
        "split": CauseType(
            "its commits contradict its donor's: the run had two models",
            "discards its branch, takes a peer's state in place, and trains those samples again",
            "This must never happen: report it as a bug, with `events.jsonl`.",
        ),
        "data_error": CauseType(
            "a file or the hub could not be read",
            "restarts in place",
            "Check the mount or the file that `error` names. A record that fails twice is "
            "[skipped](recovery.md#records-that-kill).",
        ),
        "config_error": CauseType(
            "the config cannot work on that machine, or the hosts have other code",
            "ends, and the run with it",
            "Do what the message says.",
        ),
    }
)

CAUSES = frozenset(CAUSE_TYPES)
MAY_FOLLOW_THE_DATA = frozenset({"signal", "proc_exit", "exception", "hang", "data_error"})
"""Only these causes may come from the data record that was being read."""
