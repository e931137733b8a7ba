"""The run's figures for Prometheus, made from the fold whenever it asks.

What may go back is a gauge, also where it counts: a run that begins again from a durable snapshot has trained less than
it had.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector, CollectorRegistry

from elastic_train.lifecycle import ReplicaState
from elastic_train.observe.dashboard.page_state import PageState
from elastic_train.run_state import ReplicaView

_SYNC_S = (0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)
_RECOVERY_S = (1.0, 2.5, 5.0, 10.0, 20.0, 30.0, 60.0, 120.0, 300.0, 600.0)

_FIGURES: Mapping[str, tuple[str, Callable[[ReplicaView], float | None]]] = {
    "incarnation": ("Restarts of the replica", lambda view: view.incarnation),
    "step": ("Nominal inner step that it has reached", lambda view: view.step),
    "loss": ("At its last logged step", lambda view: view.loss),
    "grad_norm": ("At its last logged step", lambda view: view.grad_norm),
    "waiting": ("1 while it waits for something outside, as a data hub", lambda view: float(bool(view.waits))),
    "tokens_per_second": ("Of one rank, as torchtitan counts", lambda view: view.tps),
}
"""Of each replica."""


def registry_of(board: PageState) -> CollectorRegistry:
    """With the metrics of that run and no other."""
    registry = CollectorRegistry()
    registry.register(RunCollector(board))
    return registry


class RunCollector(Collector):
    """Names begin with elastic_train_; docs/dashboard.md has them all."""

    def __init__(self, board: PageState) -> None:
        self._board = board

    def describe(self) -> Iterable[Metric]:
        """Nothing in advance: what there is depends on the run."""
        return ()

    def collect(self) -> Iterator[Metric]:
        self._board.read()
        yield from self._run()
        yield from self._replicas()
        yield from self._events()

    def _run(self) -> Iterator[Metric]:
        run_state, now = self._board.history.run_state, self._board.now
        yield _gauge(
            "run",
            "1; the labels say which run this is and how it stands",
            1,
            name=run_state.name,
            status=run_state.status,
        )
        yield _gauge("up", "Whether the run has not ended and its controller lives", now is not None)
        yield _gauge("wall_seconds", "Time since the start of the run, until its end", run_state.wall_s(now))
        yield _gauge("time_left_seconds", "About how long the run still takes", run_state.time_left_s(now))
        yield _gauge("steps", "Planned inner steps", run_state.steps)
        yield _gauge("inner_step", "Nominal inner step that the run has reached", run_state.inner_step)
        yield _gauge("outer_step", "Committed outer steps", run_state.outer_step)
        yield _gauge("tokens", "Tokens in committed outer steps", run_state.tokens_committed)
        yield _gauge("model_tokens", "The same, with those before the run was resumed", run_state.tokens_in_model)
        yield _gauge("planned_tokens", "Tokens of all steps if no replica fails", run_state.tokens_planned)
        yield _gauge("loss", "Mean over the replicas at the last logged step", run_state.last_loss)
        yield _gauge(
            "efficiency_ratio", "Share of the replicas' time that went into inner steps", run_state.efficiency(now)
        )
        members = None if run_state.quorum is None else len(run_state.quorum.participants)
        yield _gauge("quorum_members", "Replicas in the last quorum", members)

    def _replicas(self) -> Iterator[Metric]:
        run_state, now = self._board.history.run_state, self._board.now
        state = GaugeMetricFamily(
            "elastic_train_replica_state", "1 for the state that it is in", labels=["replica", "state"]
        )
        seconds = GaugeMetricFamily(
            "elastic_train_replica_seconds", "Where its time went: the buckets add up", labels=["replica", "bucket"]
        )
        families = {
            name: GaugeMetricFamily(f"elastic_train_replica_{name}", text, labels=["replica"])
            for name, (text, _) in _FIGURES.items()
        }
        for slot, view in run_state.replicas.items():
            for each in ReplicaState:
                state.add_metric([str(slot), each], float(view.state is each))
            for bucket, spent in run_state.buckets(slot, now).items():
                seconds.add_metric([str(slot), bucket], spent)
            for name, (_, figure) in _FIGURES.items():
                value = figure(view)
                if value is not None:
                    families[name].add_metric([str(slot)], value)
        yield from (state, seconds, *families.values())

    def _events(self) -> Iterator[Metric]:
        history = self._board.history
        failures = CounterMetricFamily("elastic_train_failures", "Failures of replicas", labels=["cause"])
        for cause, count in Counter(recovery.cause for recovery in history.run_state.recoveries).items():
            failures.add_metric([cause], count)
        yield failures
        yield CounterMetricFamily("elastic_train_faults_injected", "On purpose", value=len(history.run_state.faults))
        yield CounterMetricFamily(
            "elastic_train_sync_retries", "Failed outer syncs", value=history.run_state.sync_retries
        )
        commits = history.commits
        yield _gauge(
            "sync_bytes", "Sent by all replicas for committed outer steps", sum(each.bytes for each in commits)
        )
        yield _histogram(
            "sync_wait_seconds",
            "Longest wait for the quorum of an outer step",
            [each.wait_s for each in commits],
            _SYNC_S,
        )
        yield _histogram(
            "sync_reduce_seconds", "Longest reduction of an outer step", [each.reduce_s for each in commits], _SYNC_S
        )
        recovered = [each.recovered_s for each in history.run_state.recoveries if each.recovered_s is not None]
        yield _histogram("recovery_seconds", "From a failure to the next inner step", recovered, _RECOVERY_S)


def _gauge(name: str, text: str, value: float | None, /, **labels: str) -> Metric:
    """Without a sample if there is no value yet."""
    family = GaugeMetricFamily(f"elastic_train_{name}", text, labels=list(labels))
    if value is not None:
        family.add_metric(list(labels.values()), float(value))
    return family


def _histogram(name: str, text: str, values: Sequence[float], bounds: Sequence[float]) -> Metric:
    buckets = [(str(bound), float(sum(value <= bound for value in values))) for bound in bounds]
    family = HistogramMetricFamily(f"elastic_train_{name}", text)
    family.add_metric([], [*buckets, ("+Inf", float(len(values)))], sum_value=sum(values))
    return family
