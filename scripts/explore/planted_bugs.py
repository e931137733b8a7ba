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


_LOG = "lighthouse.commit_log.CommitLog"
_COMMIT = "diloco.common.commit"
_STATE = "replica.training_state.TrainingState"
_HAND_OVER = f"{_STATE}.hand_over_shards"
_POLICY = "orchestrator.restart_policy.decide"

BUGS: Mapping[str, tuple[Change, ...]] = {
    # The commit log.
    "any_parent_commits": (Change(f"{_LOG}.vote", "vote.parent != self.head", "self.head is None"),),
    "one_vote_commits": (Change(f"{_LOG}.vote", "len(attempt.hashes) == vote.participants", "attempt.hashes"),),
    "different_candidates_pass": (Change(f"{_LOG}._decide", "len(counts) > 1", "False"),),
    "any_copy_is_confirmed": (Change(f"{_LOG}.confirm", "not self.admits(holding.commit)", "False"),),
    "the_oldest_report_wins": (Change(f"{_LOG}._rebuild_if_reported", "max(held.values()", "min(held.values()"),),
    "one_report_ends_an_epoch": (
        Change(f"{_LOG}.report", "self.unreported.discard(member)", "self.unreported.clear()"),
    ),
    "a_lost_head_stays": (Change(f"{_LOG}._check_head", "not self.holders", "False"),),
    "a_restart_forgets_the_replicas": (
        Change("orchestrator.lighthouse_supervisor.LighthouseSupervisor._start", "replicas=replicas", "replicas=()"),
    ),
    # A replica's side of a commit.
    "silence_means_a_commit": (
        Change(
            f"{_COMMIT}._Question.poll",
            "_POLL_S).done:\n",
            "_POLL_S).done:\n        return Verdict(CommitOutcome.COMMITTED)\n",
        ),
    ),
    "old_answers_count": (Change(f"{_COMMIT}.HeldCommit.take", "if epoch == self.epoch:", "if epoch := self.epoch:"),),
    "incomplete_replica_votes_yes": (
        Change(f"{_COMMIT}.Committer.vote", "if not all(rank.is_complete for rank in ranks) or", "if"),
    ),
    # Isotropic updates.
    "overlap_skips_the_outer_step": (
        Change(
            "diloco.updates.engine.ElasticEngine._finish_attempt",
            "attempt = background.wait(",
            "return background.wait(",
        ),
    ),
    "matrices_get_the_plain_mean": (
        Change("diloco.updates.isotropy.Isotropy.outer_gradients", "[isotropic]", "[torch.clone]"),
    ),
    # Waits and retries.
    "the_window_needs_a_majority": (
        Change("lighthouse.grace_window.GraceWindow.late", "len(deciding) <= 2", "len(deciding) < 2"),
    ),
    "the_window_ends_no_attempt": (
        Change("diloco.common.grace.GraceTimer._run", "if slots := [", "if slots := False and ["),
    ),
    "no_replica_sits_out": (Change("diloco.common.retries.Retries._count", "self.failures > 1 and", "False and"),),
    # The participants.
    "bad_update_takes_part": (Change("diloco.common.reports.classify", "if report.slot in outliers", "if False"),),
    "behind_takes_part": (
        Change("diloco.common.reports.classify", "return MemberStatus.BEHIND", "return MemberStatus.OK"),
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
        Change(
            "diloco.updates.healing.Healer.catch_up",
            "if included is not None and included.stored is None:",
            "if (included := None):",
        ),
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
        Change("diloco.common.connections.Connections.open_membership", "_hooks.on_wait()", "_hooks.on_alive()"),
    ),
    "commit_wait_ignores_drains": (Change(f"{_COMMIT}.Committer._await", "_hooks.on_wait)", "_hooks.on_alive)"),),
    "heal_trusts_its_frozen_weights": (
        Change("diloco.frozen.FrozenParameters.match", "return not self or", "return True or"),
    ),
    # A script.
    "joiner_keeps_its_script_state": (
        Change("diloco.gradients.engine.GradientEngine._load_from_peers", "heal.load_other_state()", "True"),
    ),
    "joiner_trusts_its_own_steps": (
        Change("diloco.gradients.piecewise_heal.PiecewiseHeal.load_other_state", "all(is_equal)", "all(True)"),
    ),
    "snapshot_keeps_no_script_state": (
        Change("replica.engines.elastic.adapter.ElasticAdapter.load_state", "self._state.other is not None", "False"),
    ),
    "no_script_concludes": (
        Change("orchestrator.manager.OrchestrationManager._end_stage", "not self._run.config.job.script", "True"),
    ),
    # Data positions.
    "overlap_is_thrown_away": (
        Change("config.outer_settings.choose_merge_alpha", "{MERGE_ALPHA: _WITH_OVERLAP}", "{}"),
    ),
    "heal_keeps_the_read_position": (
        Change(f"{_STATE}.load_counters", "self.dataloader.restore(self.dataloader.committed)", "pass"),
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
    # Changes to a live run.
    "absent_replica_gives_shards_up": (
        Change(_HAND_OVER, "settled = set(participants)", "settled = {*slots, *leaving}"),
    ),
    "overlapping_replica_gives_shards_up": (Change(_HAND_OVER, ".difference(overlapping)", ""),),
    "removed_replica_counts_as_dead": (Change(_HAND_OVER, "leaving=leaving", "leaving=()"),),
    "removed_replica_drops_its_steps": (
        Change("replica.loop.TrainingLoop._has_handed_over", " and not self.engine.has_unsynced_steps", ""),
    ),
    "joiner_lacks_the_revision": (
        Change(f"{_STATE}.load_commit", 'self.live.load(Revision.from_fields(source["revision"]))', "pass"),
    ),
    "joiner_lacks_the_owners": (Change(f"{_STATE}.load_commit", '.from_json(source["owners"])', ""),),
    "open_requests_never_end": (Change("orchestrator.requests.Requests.finish", "list(self._pending)", "()"),),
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
        Change("orchestrator.drain.Drain._write_newest", "await self._write(newest)", "return"),
    ),
    "orphans_are_not_spared": (
        Change("orchestrator.slot.ReplicaSlot._spare_orphans", "if lost.end is None or", "if True or"),
    ),
    # Pauses.
    "a_pause_counts": (Change("runtime.waking_s", "min(gap_s, _COUNTED_S)", "gap_s"),),
    "a_lost_start_is_waited_for": (
        Change("replica.startup.lost_start.is_lost", "runtime.boot_time() > lost_at", "False"),
    ),
    "a_paused_controller_ends_the_lease": (
        Change("replica.lease.LeaseWatchdog._ask_registry", "self._lease.extend_from(now)", "pass"),
    ),
    "the_last_suspended_job_is_given_up": (
        Change(
            "orchestrator.slot_hosts.SlotHosts.on_suspended", "return not run_attempt.", "return False and run_attempt."
        ),
    ),
    # The same command again.
    "a_living_controller_loses_its_lock": (
        Change("orchestrator.job_lock._require_gone", "if is_alive(ProcessId(holder.pid, holder.created))", "if False"),
    ),
    "a_replaced_controller_trains_on": (Change("orchestrator.job_lock._renew", "on_lost()", "pass"),),
    "auto_resume_ignores_orphans": (
        Change("orchestrator.auto_resume.take_job", "job_run.previous or job_run.resume", "None"),
    ),
    "a_finished_run_goes_on": (Change("orchestrator.auto_resume.plan_job_run", "in job_run.earlier", "in ()"),),
    # Stages.
    "a_stage_s_checkpoint_is_pruned": (
        Change("replica.checkpoint.retention.prune", "step not in needed_steps", "True"),
    ),
    "a_stage_loads_the_one_before": (Change("replica.stage.Stage.has_written", "==", "<="),),
    "a_second_loop_ends_the_script": (
        Change("orchestrator.stages.Stages.conclude", "end is ScriptEnd.EXITED", "True"),
    ),
    # Going back.
    "a_loss_is_positive": (Change("run_state.usual_loss.UsualLoss.at.__func__", "abs(level)", "level"),),
    "noise_about_zero_is_a_spike": (Change("run_state.usual_loss.usual_before_spike", "_noise_margin(losses)", "0.0"),),
    "going_back_takes_the_newest": (Change("orchestrator.go_back.GoBack._candidates", "step <= proven)", "True)"),),
    "abandoned_checkpoints_stay": (Change("orchestrator.go_back._choose", "remove_folder(path)", "pass"),),
    "a_joiner_forgets_the_skips": (
        Change("data.loader._without_skipped", "samples=start.samples + skipped", "samples=start.samples"),
    ),
    "orphans_do_not_write": (
        Change("replica.orphan.OrphanGuard._guard", "self._keep_last_commit(loop.context)", "pass"),
    ),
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
    # Lambdas among its defaults come first.
    return [constant for constant in module.co_consts if isinstance(constant, CodeType)][-1]
