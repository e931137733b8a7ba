"""Which waits count towards ``diloco.grace_s`` with averaged gradients."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from unittest import mock

from elastic_train.diloco.engine import SyncKind
from elastic_train.diloco.gradients.donor import OTHER
from tests.support.gradient_world import GRADIENTS, GradientReplica, gradient_world, rejoin
from tests.support.waiting import wait_until

GRACE = replace(GRADIENTS, grace_s=0.04)
REPORTS = 8
"""Those of two windows."""


def counts_wait(waiting: list[GradientReplica], late: GradientReplica, step: int) -> bool:
    """Train that step, with ``late`` after the others. Return whether the first one's wait counts meanwhile."""
    with (
        ThreadPoolExecutor(len(waiting)) as pool,
        mock.patch.object(waiting[0].registry_client, "report_wait", return_value=()) as report,
    ):
        steps = [pool.submit(replica.until_step, step) for replica in waiting]
        wait_until(lambda: report.call_count > REPORTS)
        counts = report.call_args.args[0].waited_s is not None
        late.until_step(step)
        assert all(future.result() for future in steps)
    return counts


class Pausing(GradientReplica):
    """Saves or evaluates after step 2."""

    def interrupts_at(self, outer_step: int) -> bool:
        return outer_step == 2


def test_the_wait_after_a_checkpoint_or_an_evaluation_does_not_count() -> None:
    with gradient_world(8, GRACE, replica_class=Pausing) as run:
        *waiting, late = run.replicas
        run.each(lambda replica: replica.until_step(1))

        assert [counts_wait(waiting, late, step) for step in (2, 3, 4)] == [True, False, True]


def test_the_wait_in_the_first_step_of_other_participants_does_not_count() -> None:
    with gradient_world(8, GRACE) as run:
        run.each(lambda replica: replica.until_step(2))
        run.kill(1)
        waiting, late = survivors = run.replicas[::2]

        def meet(replica: GradientReplica) -> SyncKind:
            replica.run_step()
            return replica.engine.sync().kind

        assert run.each(meet, survivors) == [SyncKind.DEALT] * 2

        assert [counts_wait([waiting], late, step) for step in (3, 4)] == [False, True]


def test_a_joiner_is_not_late_while_it_fetches_a_script_s_state() -> None:
    with gradient_world(30, replace(GRADIENTS, grace_s=0.5)) as run:
        run.each(lambda replica: replica.until_step(2))
        run.kill(1)
        run.each(lambda replica: replica.until_step(3), run.replicas[::2])
        joiner, reports = run.restart(1), []
        for replica in run.replicas:
            replica.engine._state.other = mock.Mock(export=dict)
        fetch = joiner.connections.peers.fetch

        def fetch_slowly(offer, sections, *arguments, **options):
            if sections == [OTHER]:
                with mock.patch.object(joiner.registry_client, "report_wait", return_value=()) as report:
                    wait_until(lambda: report.call_count > REPORTS)
                reports.extend(call.args[0].waited_s for call in report.call_args_list)
            return fetch(offer, sections, *arguments, **options)

        with mock.patch.object(joiner.connections.peers, "fetch", fetch_slowly):
            rejoin(run, joiner, 30)

        assert set(reports) == {None}
        joiner.engine._state.other.load.assert_called_once()
