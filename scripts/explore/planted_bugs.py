"""Bugs to plant in the product's code, which the simulator must find.

Each replaces a piece of a function's source. If that piece is gone, planting the bug fails, so none goes stale.
"""

from __future__ import annotations

import inspect
import pkgutil
import textwrap
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from types import CodeType
from typing import NamedTuple

from scripts.explore import schedule


class Change(NamedTuple):
    function: str
    """Its name below ``elastic_train``."""
    old: str
    new: str


_GUARD = "diloco.common.peers.Peers.may_commit_elsewhere"
_POLICY = "orchestrator.restart_policy.decide"
_SILENCE = 'if status is None or status["incarnation"] != incarnation:\n            return slot'

BUGS: Mapping[str, tuple[Change, ...]] = {
    # The guard.
    "silence_proves_absence": (Change(_GUARD, _SILENCE, _SILENCE.replace("return slot", "continue")),),
    "guard_asks_no_joiner": (
        Change(
            "diloco.common.quorum_guard.MemberGuard._find_missing",
            "only_members=voters > 0",
            "only_members=bool(self._last_commit.members)",
        ),
    ),
    "guard_ignores_a_transfer": (Change(_GUARD, 'status["loading"] > outer_step', "False"),),
    "guard_ignores_drained_replicas": (
        Change(_GUARD, '(outer_step if status["left"] else -1)', '(1 << 30 if status["left"] else -1)'),
    ),
    "half_is_a_majority": (
        Change("diloco.common.quorum_guard.is_majority", "members < 2 * voters", "members <= 2 * voters"),
    ),
    "all_give_up_together": (
        Change("diloco.common.quorum_guard.MemberGuard.tolerated_failures", "members.index(own)", "0"),
    ),
    # The vote.
    "different_candidates_pass": (
        Change("diloco.common.reports.count_votes", "else VoteResult.MISMATCH", "else VoteResult.PASSED"),
    ),
    "incomplete_replica_votes_yes": (
        Change("diloco.common.commit.CommitProtocol.run", "if not all(rank.is_complete for rank in ranks) or", "if"),
    ),
    "bad_update_takes_part": (Change("diloco.common.reports.classify", "if report.slot in outliers", "if False"),),
    "behind_takes_part": (
        Change("diloco.common.reports.classify", "return MemberStatus.BEHIND", "return MemberStatus.OK"),
    ),
    # Doubt.
    "doubt_aborts": (
        Change("diloco.common.in_doubt.resolve", "attempt_log.record_doubt(attempt)", "return Resolution.ABORT"),
    ),
    "doubt_takes_silence_for_death": (
        Change(
            "diloco.common.in_doubt.resolve",
            "if reply is None:\n",
            "if reply is None:\n                dead |= {peer}\n",
        ),
    ),
    "doubter_stays_a_voter": (
        Change("diloco.updates.engine.ElasticEngine._vote", "commit_result.may_have_committed_elsewhere", "False"),
    ),
    # Healing.
    "behind_drops_its_state": (
        Change("diloco.gradients.engine.GradientEngine._catch_up", "if report.finite and", "if False and"),
    ),
    "outlier_drops_its_state": (
        Change("diloco.updates.engine.ElasticEngine._heal", "has_state = is_sound and", "has_state = False and"),
    ),
    "lone_nan_takes_the_commit_along": (
        Change("diloco.updates.fencing.Fencing.handle_left_out", "NonFiniteUpdate if self._is_sound() else", ""),
    ),
    "snapshot_keeps_a_nan": (Change("diloco.updates.snapshot_publisher._reset_non_finite", "moment.zero_()", "pass"),),
    "catch_up_carries_a_counted_update": (
        Change("diloco.updates.healing.Healer.catch_up", "included = last_vote.contribution", "pass"),
    ),
    "catch_up_drops_local_updates": (
        Change("diloco.updates.healing.Healer.catch_up", "carried=fragments_to_sync)", "carried=())"),
    ),
    "catch_up_carries_one_fragment": (
        Change(
            "diloco.updates.healing.Healer.catch_up", "carried=fragments_to_sync)", "carried=fragments_to_sync & {0})"
        ),
    ),
    "joiner_skips_missed_steps": (
        Change("diloco.gradients.piecewise_heal.PiecewiseHeal.poll", "in fetch.backlog:", "in ():"),
    ),
    "joiner_lacks_the_moments": (
        Change(
            "diloco.gradients.model_state.ModelState.load",
            "moments[index][key] = tensor",
            "moments[index][key] = 0 * tensor",
        ),
    ),
    "lighthouse_wait_ignores_drains": (
        Change("replica.engines.elastic.builder._await_lighthouse", "hooks.on_wait()", "hooks.on_alive()"),
    ),
    "heal_trusts_its_frozen_weights": (
        Change("diloco.frozen.FrozenParameters.match", "return not self or", "return True or"),
    ),
    # Data positions.
    "overlap_is_thrown_away": (
        Change("config.outer_settings.choose_merge_alpha", "{MERGE_ALPHA: _WITH_OVERLAP}", "{}"),
    ),
    "heal_keeps_the_read_position": (
        Change("replica.training_state.TrainingState.load_positions", "self.dataloader.restore(positions)", "pass"),
    ),
    "left_out_data_counts": (
        Change("diloco.updates.attempt.AttemptRunner._reduce", "clone() if is_participant", "clone() if True"),
    ),
    "dead_replicas_batch_is_dropped": (
        Change(
            "diloco.gradients.standing_quorum.QuorumOpener._deal",
            "takes_over = connections",
            "takes_over = False and connections",
        ),
    ),
    "one_slot_reports": (
        Change(
            "replica.loop.TrainingLoop._log_commit",
            "self._data_events",
            "self.context.incarnation.slot == min(sync.participants) and self._data_events",
        ),
    ),
    # The controller.
    "a_failure_stops_the_run": (Change(_POLICY, 'failure.cause == "config_error"', "True"),),
    "a_failure_restores_all": (
        Change(_POLICY, "return RestartInPlace(delay_s)", "return RequestRestore(failure.cause, failure.error)"),
    ),
    "a_failure_retires": (Change(_POLICY, "spent > recovery.restarts_in_place + recovery.reallocations", "spent"),),
    "lost_run_is_not_restored": (Change(f"{_POLICY}_restore", "failure.outer_step is None", "True"),),
    "lost_host_is_dead_at_once": (
        Change("orchestrator.slot_hosts.SlotHosts._isolated_in_s", "if self._silent_since is None", "if True"),
    ),
    "loss_is_judged_before_its_cause": (
        Change("orchestrator.restore.Restorer._restore_request_for", "slot.is_failing", "False"),
    ),
    "drained_replica_does_not_write": (
        Change("orchestrator.last_state.save_unless_safe", "if is_needed():\n        with", "if False:\n        with"),
    ),
    "interrupt_does_not_write": (
        Change("orchestrator.drain.Drain._write_newest", "while (newest", "while False and (newest"),
    ),
    "orphans_are_not_spared": (
        Change("orchestrator.slot.ReplicaSlot._spare_orphans", "if lost.end is None or", "if True or"),
    ),
    "orphans_do_not_write": (Change("replica.orphan.OrphanGuard._guard", "self._keep_last_commit()", "pass"),),
}


@contextmanager
def planted(name: str | None) -> Iterator[None]:
    """Give the product that bug for the block; None: no bug."""
    with ExitStack() as stack:
        for change in BUGS[name] if name else ():
            function = inspect.unwrap(pkgutil.resolve_name(f"elastic_train.{change.function}"))
            stack.callback(setattr, function, "__code__", function.__code__)
            function.__code__ = _changed(function, change)
        stack.callback(schedule.default_merge_alpha.cache_clear)
        schedule.default_merge_alpha.cache_clear()
        yield


def _changed(function: object, change: Change) -> CodeType:
    source = textwrap.dedent(inspect.getsource(function))
    if source.count(change.old) != 1:
        raise LookupError(f"{change.function} has {change.old!r} {source.count(change.old)} times, not once")
    text = "from __future__ import annotations\n" + source.replace(change.old, change.new)
    module = compile(text, f"<{change.function} with a bug>", "exec")
    return next(constant for constant in module.co_consts if isinstance(constant, CodeType))
