"""Of a report that every replica writes, the log gets the first in each run attempt."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

from elastic_train.events import EventWriter, read_records
from elastic_train.orchestrator.events_and_metrics import SegmentMerger
from elastic_train.orchestrator.run_attempt import RunAttempt, StartBarrier
from elastic_train.replica.incarnation import SegmentOffsets
from elastic_train.replica.log_segments import SegmentRecords
from tests.support.scene import Scene, play


class Replica:
    """Writes a segment, which its merger reads."""

    def __init__(self, scene: Scene, slot: int) -> None:
        self._path = scene.run.folder.path / f"replica_{slot}.events.jsonl"
        self._writer = EventWriter(self._path, scene.run.clock, replica=slot)
        actor_group: Any = self
        self._merger = SegmentMerger(slot, scene.run, lambda: actor_group)
        self.start(0)

    def start(self, number: int) -> None:
        incarnation: Any = SimpleNamespace(number=number, hosts=("here",))
        self._merger.incarnation = incarnation

    async def report(self, text: str, once: object, incarnation: int = 0) -> None:
        self._writer.emit("note", text=text, once=once, incarnation=incarnation)
        await self._merger.merge()

    async def read_segment(self, host_index: int, offsets: SegmentOffsets) -> SegmentRecords:
        events, end = read_records(self._path, offsets.events)
        return SegmentRecords(events=events, metrics=[], offsets=SegmentOffsets(end))


def test_a_report_is_logged_only_above_the_last_outer_step_of_its_topic(tmp_path: Path) -> None:
    async def scenario() -> None:
        scene = Scene(tmp_path)
        first, second = Replica(scene, 0), Replica(scene, 1)
        await second.report("start", ("data", 0))
        await first.report("start again", ("data", 0))
        await first.report("two", ("data", 2))
        await second.report("late", ("data", 1))
        await second.report("other topic", ("spike", 1))
        first.start(1)
        await first.report("after a restart", ("data", 2), incarnation=1)
        for once in (None, None, "malformed"):
            await second.report("plain", once)
        assert scene.notes == "start | two | other topic | plain | plain | plain"
        assert not any("once" in event for event in scene.events("note"))

    play(scenario)


def test_a_restore_begins_anew_and_a_late_report_hides_none_after_it(tmp_path: Path) -> None:
    async def scenario() -> None:
        scene = Scene(tmp_path)
        replica = Replica(scene, 0)
        await replica.report("before", ("data", 8))
        scene.run.run_attempt = RunAttempt(barrier=StartBarrier(2), number=1)
        replica.start(1)
        await replica.report("late", ("data", 9))
        await replica.report("after", ("data", 3), incarnation=1)
        assert scene.notes == "before | late | after"

    play(scenario)
