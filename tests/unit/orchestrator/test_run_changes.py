"""The controller numbers the changes of a run, and learns from the log which of them a commit has taken."""

from pathlib import Path

from elastic_train.config import RunConfig
from elastic_train.config.live import REPLICAS, SYNC_EVERY, ConfigHistory, with_settings
from elastic_train.diloco.revision import LiveConfig
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.lighthouse.members import RunChange
from elastic_train.orchestrator.run_changes import RunChanges
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
from elastic_train.replica.checkpoint.storage import Checkpoint
from tests.support.scene import Scene

CONFIG = with_settings(RunConfig(), {REPLICAS: 3, SYNC_EVERY: 10, "training.steps": 1000})


class ChangesScene(Scene):
    def __init__(self, folder: Path, history: ConfigHistory | None = None) -> None:
        super().__init__(folder, config=CONFIG)
        self.published: list[RunChange] = []
        self.changes = RunChanges(CONFIG, history or ConfigHistory(), None, self.run.log, self.published.append)

    def report(self, taken: int, outer_step: int) -> None:
        """Log that a commit has taken the first changes."""
        live = LiveConfig(CONFIG, OuterSchedule.of(CONFIG))
        live.take(self.published[:taken], outer_step, None)
        self.run.log.emit("run_changed", **live.event_fields())


def test_a_slot_is_given_data_once_until_it_is_vacated(tmp_path: Path) -> None:
    scene = ChangesScene(tmp_path)
    assert [scene.changes.add(slot) for slot in (0, 3, 3)] == [0, 1, 1]
    scene.changes.vacate(3)
    assert scene.changes.add(3) == 3
    assert scene.published == [
        RunChange(number=1, added=(3,), settings={REPLICAS: 4}),
        RunChange(number=2, vacated=(3,)),
        RunChange(number=3, added=(3,)),
    ]


def test_a_replica_that_is_given_up_stays_in_the_plan_until_the_run_is_scaled(tmp_path: Path) -> None:
    scene = ChangesScene(tmp_path)
    scene.changes.vacate(1)
    assert scene.changes.wanted.orchestrator.replicas == 3
    # Growing changes the plan only with each replica that starts, and slot 7 has no data to hand over.
    assert [scene.changes.shrink([7], size) for size in (5, 2, 2)] == [1, 2, 2]
    assert scene.published[1:] == [RunChange(number=2, settings={REPLICAS: 2})]


def test_only_the_log_makes_a_change_committed_and_a_late_report_does_not_undo_it(tmp_path: Path) -> None:
    scene = ChangesScene(tmp_path)
    committed = scene.changes.committed
    for every in (20, 50):
        scene.changes.set({SYNC_EVERY: every})
    assert (scene.changes.wanted.diloco.sync_every, committed.config.diloco.sync_every) == (50, 10)
    scene.report(2, outer_step=3)
    scene.report(1, outer_step=2)
    assert (committed.config.diloco.sync_every, committed.schedule.start(4)) == (50, 80)
    # That commit was lost, and the next has taken the changes again.
    scene.report(2, outer_step=4)
    assert committed.schedule.start(4) == 40


def test_a_restore_has_all_changes_from_its_checkpoint_on(tmp_path: Path) -> None:
    scene = ChangesScene(tmp_path)
    scene.changes.set({SYNC_EVERY: 50})
    scene.report(1, outer_step=5)
    scene.changes.vacate(1)
    info = CheckpointInfo(step=20, outer_step=2, state_hash="", full=True, origin={})
    scene.changes.restart_from(Checkpoint(path=tmp_path, info=info))
    logged = scene.events("run_changed")[-1]
    assert (logged["revision"], logged["inner_step"], logged["replicas"]) == (2, 20, [0, 2])
    # A replica of the run attempt before reports late.
    scene.report(2, outer_step=6)
    assert scene.changes.committed.revision == scene.changes.start
    assert scene.changes.committed.schedule.start(3) == 70


def test_only_a_start_that_differs_from_the_config_is_logged(tmp_path: Path) -> None:
    for history in (ConfigHistory(changes={REPLICAS: [2, 3]}), ConfigHistory(changes={REPLICAS: [3, 5]})):
        scene = ChangesScene(tmp_path, history)
        scene.changes.log_start()
    assert [(event["replicas"], event["settings"]) for event in scene.events("run_changed")] == [
        ([0, 1, 2, 3, 4], {REPLICAS: 5})
    ]
