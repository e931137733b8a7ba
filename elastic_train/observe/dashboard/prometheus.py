"""Prometheus metrics, computed from the run state at each scrape.

A count that can decrease is a gauge: a run that restarts from a checkpoint loses steps and tokens.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from elastic_train.event_types import CAUSES
from elastic_train.lifecycle import ReplicaState
from elastic_train.observe.commits import SYNC_BOUNDS_S, Durations
from elastic_train.observe.dashboard.page_state import PageState
from elastic_train.observe.data_use import source_fields
from elastic_train.observe.headline import held_out_fields
from elastic_train.run_state.records import ReplicaView
from elastic_train.run_state.timeline import EVALUATE

_RECOVERY_S = (1.0, 2.5, 5.0, 10.0, 20.0, 30.0, 60.0, 120.0, 300.0, 600.0)
_WITHOUT_RANKS = (ReplicaState.PENDING, ReplicaState.BACKOFF)

_FENCE_CAUSES = frozenset({"behind", "diverged", "non_finite", "outlier", "split"})

_HELD_OUT = {
    "loss": "Held-out loss of the shared model at its latest evaluation, also from before a resume",
    "step": "Inner step of that evaluation",
    "first_loss": "Held-out loss at the first evaluation, over all resumes",
    "first_step": "Inner step of that evaluation; 0: the starting weights",
}
"""By their names in `held_out_fields`."""

_SOURCES = {
    "tokens": "Tokens of the source in the model, also from before a resume",
    "epochs": "Passes over the source so far",
    "planned_epochs": "Passes over the source at the end of the run, if all replicas train",
    "held_out_loss": "Held-out loss on a source of a mixture, at the latest evaluation",
    "held_out_first_loss": "The same at its first evaluation on that text, over all resumes",
}
"""The metrics of each source, by their names in `source_fields`."""

_FIGURES: Mapping[str, tuple[str, Callable[[ReplicaView], float | None]]] = {
    "incarnation": ("Restarts of the replica", lambda view: view.restarts),
    "step": ("Nominal inner step that the replica has reached", lambda view: view.step),
    "loss": ("Loss at the replica's last logged step", lambda view: view.loss),
    "grad_norm": ("Gradient norm at the replica's last logged step", lambda view: view.grad_norm),
    "learning_rate": ("Learning rate at the replica's last logged step", lambda view: view.lr),
    "memory_bytes": ("Peak memory of the replica's logging rank", lambda view: view.memory_bytes),
    "waiting": ("1 while the replica waits for something external", lambda view: float(bool(view.waits))),
    "tokens_per_second": ("Tokens per second of one device, the same as replica_tps", lambda view: view.tps),
    "step_tokens_per_second": (
        "Tokens per second of the whole replica during its steps, without its waits for others",
        lambda view: view.step_tokens_per_s,
    ),
}
"""The metrics of each replica."""

_SPEED = {
    "tps": "Tokens per second of one device",
    "tflops": "Model TFLOP/s of one device",
    "mfu": "Model FLOPs utilization in percent",
}
"""The metrics of both the run and each replica, by torchtitan's names."""

_RESOURCES = {
    "accelerator_memory_used_bytes": "Memory in use on the accelerator of the replica's logging rank",
    "accelerator_memory_limit_bytes": "Total memory of that accelerator",
    "host_memory_used_bytes": "Memory in use on the host or in the cgroup, whichever has less room",
    "host_memory_limit_bytes": "Total memory of that host, or the limit of that cgroup",
    "host_load_ratio": "Load average of the host over a minute, per core",
    "disk_free_bytes": "Free room on the disk of the run folder, as the host sees it",
    "disk_size_bytes": "Size of that disk",
}
"""The metrics of each replica's host, by their names in `ResourceUse`."""


class RunCollector(Collector):
    """Collects the elastic_train_* metrics, from which docs/metrics.md is generated."""

    def __init__(self, page_state: PageState) -> None:
        self._page_state = page_state

    def collect(self) -> Iterator[Metric]:
        self._page_state.read()
        held_out = held_out_fields(self._page_state.history.run_state) or {}
        yield from (_gauge(f"held_out_{name}", text, held_out.get(name)) for name, text in _HELD_OUT.items())
        yield from self._sources()
        yield from self._run()
        yield from self._progress()
        yield from self._replicas()
        yield from self._speed()
        yield from self._hosts()
        yield from self._events()

    def _sources(self) -> Iterator[Metric]:
        sources = source_fields(self._page_state.history.run_state)
        for name, text in _SOURCES.items():
            by_source = {(source["name"],): source[name] for source in sources}
            yield _gauges(f"source_{name}", text, ["source"], by_source)

    def _run(self) -> Iterator[Metric]:
        run_state, now = self._page_state.history.run_state, self._page_state.now
        labels = (run_state.name, run_state.status)
        yield _gauges("run", "1; the labels give the run's name and status", ["name", "status"], {labels: 1})
        yield _gauge("up", "Whether the run has not ended and its controller is alive", now is not None)
        yield _gauge("wall_seconds", "Time since the start of the run, until its end", run_state.wall_s(now))
        yield _gauge("time_left_seconds", "Estimated time until the run ends", run_state.time_left_s(now))
        yield _gauge("steps", "Planned inner steps", run_state.steps)
        yield _gauge("inner_step", "Nominal inner step that the run has reached", run_state.inner_step)
        yield _gauge("outer_step", "Committed outer steps", run_state.outer_step)
        yield _gauge("tokens", "Tokens in this run folder's committed outer steps", run_state.tokens_committed)
        yield _gauge("model_tokens", "Tokens in the model, also from before a resume", run_state.tokens_in_model)
        yield _gauge("planned_tokens", "Tokens of all steps if no replica fails", run_state.tokens_planned)
        due = run_state.tokens_planned_until(run_state.committed_step)
        yield _gauge("due_tokens", "Tokens of the committed steps if no replica had failed", due)
        yield _gauge("tokens_per_second", "Committed tokens per second since training began", run_state.tokens_per_s)
        yield _gauge("interval_loss", "Mean loss of the last interval", (run_state.losses or (None, None))[1])
        yield _gauge(
            "training_ratio",
            "Share of the replicas' time that went into inner steps, since training began",
            run_state.shares(now).get("train"),
        )
        yield _gauge("loss", "Mean loss of the replicas at the last logged step", run_state.last_loss)
        yield _gauge(
            "efficiency_ratio",
            "Share of the replicas' time that went into inner steps, the start included",
            run_state.efficiency(now),
        )
        yield _gauge("replicas", "Replicas that the run has now, whether they train or not", len(run_state.slots))
        members = None if run_state.quorum is None else len(run_state.quorum.participants)
        yield _gauge("quorum_members", "Replicas in the last quorum", members)

    def _progress(self) -> Iterator[Metric]:
        history, config = self._page_state.history, self._page_state.config
        run_state, commits = history.run_state, history.commits
        latest = commits[-1] if commits else None
        until = (run_state.started_t or 0.0) + run_state.wall_s(self._page_state.now)
        synced_t = run_state.training_t if latest is None else latest.t
        yield _gauge(
            "sync_age_seconds",
            "Time since the last committed outer step, or since training began",
            None if synced_t is None else max(0.0, until - synced_t),
        )
        saved = 0 if run_state.checkpoint is None else run_state.checkpoint.outer_step
        saved_step = max(
            (commit.inner_step for commit in commits if commit.outer_step <= saved), default=run_state.first_step
        )
        yield _gauge(
            "unsaved_steps",
            "Committed inner steps that no checkpoint has",
            0 if latest is None else latest.inner_step - saved_step,
        )
        sync_every = interval = None
        if config is not None:
            sync_every = config.diloco.sync_every_at(run_state.committed_step)
            # Only an outer step can be saved.
            interval = max(config.checkpoint.interval, sync_every) if config.checkpoint.enable else None
        yield _gauge("sync_interval_steps", "The value of diloco.sync_every that is in force", sync_every)
        yield _gauge(
            "checkpoint_interval_steps", "Planned inner steps between two checkpoints, with checkpoint.enable", interval
        )

    def _replicas(self) -> Iterator[Metric]:
        run_state, now = self._page_state.history.run_state, self._page_state.now
        views = run_state.replicas
        states = {(slot, state): view.state is state for slot, view in views.items() for state in ReplicaState}
        yield _gauges("replica_state", "1 for the replica's current state", ["replica", "state"], states)
        spent = {(slot, bucket): seconds for slot in views for bucket, seconds in run_state.buckets(slot, now).items()}
        yield _gauges("replica_seconds", "Replica time by bucket; the buckets add up", ["replica", "bucket"], spent)
        waited = {(slot,): run_state.activities(slot, now)[EVALUATE] for slot in views}
        yield _gauges("replica_evaluating_seconds", "The evaluations' part of the bucket wait", ["replica"], waited)
        retired = {(slot,): slot in run_state.retired for slot in views}
        yield _gauges("replica_retired", "1 if the replica was given up", ["replica"], retired)
        removed = {(slot,): view.is_removed for slot, view in views.items()}
        yield _gauges("replica_removed", "1 if the run has shrunk by it; its state is STOPPED", ["replica"], removed)
        for name, (text, figure) in _FIGURES.items():
            by_slot = {(slot,): figure(view) for slot, view in views.items()}
            yield _gauges(f"replica_{name}", text, ["replica"], by_slot)

    def _speed(self) -> Iterator[Metric]:
        run_state = self._page_state.history.run_state
        for name, text in _SPEED.items():
            yield _gauge(name, f"{text}, mean over the time in which replicas trained", run_state.speed[name])
            by_slot = {(slot,): getattr(view, name) for slot, view in run_state.replicas.items()}
            yield _gauges(f"replica_{name}", f"{text}, at the replica's last logged step", ["replica"], by_slot)

    def _hosts(self) -> Iterator[Metric]:
        views, labels = self._page_state.history.run_state.replicas, ["replica", "host"]
        hosts = {(slot, host): 1 for slot, view in views.items() for host in view.hosts}
        yield _gauges("replica_host", "1 for each host of the replica's last allocation", labels, hosts)
        is_live = self._page_state.now is not None
        # The last figures of a replica that is down would keep an alert firing.
        measured = {
            slot: view.resources
            for slot, view in views.items()
            if is_live and view.resources is not None and not view.state.is_end and view.state not in _WITHOUT_RANKS
        }
        for name, text in _RESOURCES.items():
            by_host = {(slot, resources.host): getattr(resources, name) for slot, resources in measured.items()}
            yield _gauges(f"replica_{name}", text, labels, by_host)

    def _events(self) -> Iterator[Metric]:
        history = self._page_state.history
        learning = history.run_state.learning
        yield _by_cause("failures", "Failures of replicas", CAUSES, (r.cause for r in history.run_state.recoveries))
        fences = (fence.cause for fence in learning.fences)
        yield _by_cause("fences", "Times that a replica was excluded from the average", _FENCE_CAUSES, fences)
        yield CounterMetricFamily(
            "elastic_train_loss_spikes", "Spikes of the loss in all replicas together", value=len(learning.spikes)
        )
        yield CounterMetricFamily(
            "elastic_train_slowdowns",
            "Times that a replica was found to be slow",
            value=len(history.run_state.slowdowns),
        )
        yield CounterMetricFamily(
            "elastic_train_splits",
            "Times that the run had two models, by a bug or damaged memory",
            value=learning.split_count,
        )
        yield CounterMetricFamily(
            "elastic_train_faults_injected", "Injected faults", value=len(history.run_state.faults)
        )
        yield CounterMetricFamily(
            "elastic_train_sync_retries", "Failed outer syncs", value=history.run_state.sync_retries
        )
        totals = history.outer_steps.totals()
        yield _gauge("sync_bytes", "Bytes sent by all replicas for committed outer steps", totals.bytes)
        for name, text, durations in (
            ("sync_wait_seconds", "Longest wait for the quorum of an outer step", totals.waits),
            ("sync_reduce_seconds", "Longest reduction of an outer step", totals.reductions),
        ):
            yield _histogram(name, text, durations, totals.commits, SYNC_BOUNDS_S)
        recovered = [
            recovery.recovered_s for recovery in history.run_state.recoveries if recovery.recovered_s is not None
        ]
        text, durations = "Time from a failure to the next inner step", Durations.of(recovered, _RECOVERY_S)
        yield _histogram("recovery_seconds", text, durations, len(recovered), _RECOVERY_S)


def _gauge(name: str, text: str, value: float | None) -> Metric:
    return _gauges(name, text, [], {(): value})


def _gauges(name: str, text: str, labels: Sequence[str], values: Mapping[tuple[Any, ...], float | None]) -> Metric:
    """Create a gauge from its `values` by those of its `labels`. A value that is None gives no sample."""
    family = GaugeMetricFamily(f"elastic_train_{name}", text, labels=labels)
    for label_values, value in values.items():
        if value is not None:
            family.add_metric(list(map(str, label_values)), float(value))
    return family


def _by_cause(name: str, text: str, known: frozenset[str], causes: Iterable[str]) -> Metric:
    family, counts = CounterMetricFamily(f"elastic_train_{name}", text, labels=["cause"]), Counter(causes)
    # Prometheus sees no increase in a series that begins at 1.
    for cause in sorted(known | counts.keys()):
        family.add_metric([cause], counts[cause])
    return family


def _histogram(name: str, text: str, durations: Durations, count: int, bounds: Sequence[float]) -> Metric:
    buckets = [(str(bound), float(within)) for bound, within in zip(bounds, durations.within, strict=True)]
    buckets.append(("+Inf", float(count)))
    return HistogramMetricFamily(f"elastic_train_{name}", text, buckets=buckets, sum_value=durations.seconds)
