"""Folders of checkpoints: what is full is found, whatever is damaged is passed over by name."""

import contextlib
import json
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from elastic_train.replica.checkpoint.completion import finish
from elastic_train.replica.checkpoint.manifest_file import MANIFEST, CheckpointInfo, CorruptCheckpoint
from elastic_train.replica.checkpoint.retention import spare
from elastic_train.replica.checkpoint.storage import NotWritten, check
from elastic_train.replica.checkpoint.unfinished import clear_stagings, staging_folder
from tests.support.checkpoints import newest_valid
from tests.support.files import flip_a_bit, names_in


def info(step: int, *, full: bool = True) -> CheckpointInfo:
    return CheckpointInfo(
        step=step, outer_step=step // 10, state_hash="00ff", full=full, origin={"model.flavor": "tiny"}
    )


def write(folder: Path, step: int, *, slot=0, text="tensors", keep=0, full=True, earlier=(), restores=0) -> Path:
    staging = staging_folder(folder, slot, 0)
    staging.mkdir(parents=True)
    (staging / "__0_0.distcp").write_text(text)
    (staging / ".metadata").write_text("what they are")
    return finish(staging, replace(info(step, full=full), restores=restores), keep=keep, earlier=earlier).path


def test_a_finished_checkpoint_is_valid(tmp_path: Path) -> None:
    path = write(tmp_path, 40)

    assert path == tmp_path / "step-40"
    assert names_in(tmp_path) == ["step-40"]
    assert check(path).info == info(40)
    checkpoint, skip_reasons = newest_valid(tmp_path)
    assert checkpoint is not None
    assert (checkpoint.path, skip_reasons) == (path, [])


@pytest.mark.parametrize(("keep", "left"), [(2, ["step-100", "step-90"]), (0, ["step-100", "step-80", "step-90"])])
def test_pruning_keeps_the_newest_checkpoints(keep: int, left: list[str], tmp_path: Path) -> None:
    for step in (80, 90, 100):
        write(tmp_path, step, keep=keep)

    assert names_in(tmp_path) == left


@pytest.mark.parametrize(
    ("losses", "spared"), [([3.0], [10]), ([3.0, 3.1], [20]), ([3.0, 6.0, 8.0], [10, 30]), ([3.0, 6.0, 2.9], [30])]
)
@pytest.mark.parametrize("is_requeued", [False, True])
def test_pruning_spares_the_checkpoint_before_a_spike_and_the_best_unrecovered_one(
    losses, spared, is_requeued, tmp_path
):
    folders = [tmp_path / f"run-{number * is_requeued}" for number in range(len(losses) + 1)]
    for number, loss in enumerate(losses):
        earlier = folders[:number][::-1]
        spare(
            folders[number], write(folders[number], 10 * (number + 1), keep=1, earlier=earlier), loss, earlier=earlier
        )
    for step in (80, 90):
        write(folders[-1], step, keep=1, earlier=folders[-2::-1])

    assert sorted(path.name for path in tmp_path.glob("*/step-*")) == [f"step-{step}" for step in (*spared, 90)]


@pytest.mark.parametrize("text", ["", "[1]", '{"step-10": null}', "[" * 10**5], ids=["empty", "list", "null", "deep"])
def test_a_damaged_list_of_spared_checkpoints_fails_no_write(text, tmp_path, caplog):
    (tmp_path / "before_spike.json").write_text(text)

    assert check(write(tmp_path, 20, keep=1)).info.step == 20
    assert "before_spike.json is damaged" in caplog.text


def test_a_spared_checkpoint_stays_while_the_run_that_spared_it_is_unreachable(tmp_path):
    first, second, third = (tmp_path / name for name in ("first", "second", "third"))
    write(first, 5)
    spare(second, write(first, 10), 3.0, earlier=[tmp_path / "deleted", first])
    second.rename(tmp_path / "away")
    write(third, 30, keep=1, earlier=[second, first])

    assert [path.name for path in first.glob("step-*")] == ["step-10"]
    assert not (tmp_path / "deleted").exists()


def test_the_last_losses_come_back_from_the_manifest(tmp_path):
    def stored(step, losses):
        staging = staging_folder(tmp_path, 0, 0)
        staging.mkdir()
        return check(finish(staging, replace(info(step), losses=losses), keep=0).path).info.losses

    assert stored(10, (3.5, 3.0)) == (3.5, 3.0)
    with pytest.raises(CorruptCheckpoint, match="not a list of losses"):
        stored(20, ("3.5",))


def test_an_earlier_folder_that_cannot_be_read_stops_no_pruning(tmp_path):
    (tmp_path / "loop").symlink_to(tmp_path / "loop")
    for step in (10, 20):
        write(tmp_path / "run", step, keep=1, earlier=[tmp_path / "loop"])

    assert names_in(tmp_path / "run") == ["step-20"]


def test_nothing_is_pruned_while_the_list_of_spared_checkpoints_is_unreadable(tmp_path):
    spare(tmp_path, write(tmp_path, 10, keep=1), 3.0)
    listed = tmp_path / "before_spike.json"
    aside = listed.rename(tmp_path / "aside")
    listed.mkdir()
    for step in (20, 30):
        write(tmp_path, step, keep=1)
    assert sorted(path.name for path in tmp_path.glob("step-*")) == ["step-10", "step-20", "step-30"]

    listed.rmdir()
    aside.rename(listed)
    write(tmp_path, 40, keep=1)
    assert sorted(path.name for path in tmp_path.glob("step-*")) == ["step-10", "step-40"]


def test_a_checkpoint_of_parameters_alone_does_not_count_as_kept(tmp_path: Path) -> None:
    for step in (70, 80):
        write(tmp_path, step)
    write(tmp_path, 90, keep=1, full=False)

    assert names_in(tmp_path) == ["step-80", "step-90"]


def test_a_checkpoint_with_a_damaged_manifest_does_not_count_as_kept(tmp_path: Path) -> None:
    write(tmp_path, 70)
    (write(tmp_path, 80) / MANIFEST).write_text("{")
    write(tmp_path, 90, keep=2)

    assert names_in(tmp_path) == ["step-70", "step-80", "step-90"]


def test_the_first_of_two_checkpoints_of_one_step_stays(tmp_path: Path) -> None:
    write(tmp_path, 40, text="first")

    path = write(tmp_path, 40, slot=1, text="second")

    assert names_in(tmp_path) == ["step-40"]
    assert (path / "__0_0.distcp").read_text() == "first"


def test_a_checkpoint_replaces_a_damaged_one_of_the_same_step(tmp_path: Path) -> None:
    flip_a_bit(write(tmp_path, 40, text="first") / "__0_0.distcp")

    path = write(tmp_path, 40, slot=1, text="second")

    assert names_in(tmp_path) == ["step-40"]
    assert (path / "__0_0.distcp").read_text() == "second"
    assert [entry.name for entry in tmp_path.iterdir()] == ["step-40"]


DAMAGES: dict[str, Callable[[Path], object]] = {
    "missing": Path.unlink,
    "truncated": lambda path: path.write_bytes(path.read_bytes()[:-3]),
    "flipped": flip_a_bit,
    "empty": lambda path: path.write_bytes(b""),
}


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("name", [MANIFEST, "__0_0.distcp", ".metadata"])
def test_a_damaged_checkpoint_is_skipped_and_its_file_named(damage: str, name: str, tmp_path: Path) -> None:
    write(tmp_path, 30)
    newest = write(tmp_path, 40)
    DAMAGES[damage](newest / name)

    with pytest.raises(CorruptCheckpoint, match=name.replace(".", r"\.")):
        check(newest)
    checkpoint, skip_reasons = newest_valid(tmp_path)
    assert checkpoint is not None
    assert checkpoint.info == info(30)
    assert [str(newest / name) in text for text in skip_reasons] == [True]


@pytest.mark.parametrize("text", ["[]", "null", '{"facts": 1}', '{"checksum": ""}', "{", "\0", '{"checksum": []}'])
def test_a_malformed_manifest_makes_a_checkpoint_corrupt(text: str, tmp_path: Path) -> None:
    path = write(tmp_path, 40)
    (path / MANIFEST).write_text(text)

    with pytest.raises(CorruptCheckpoint, match=MANIFEST):
        check(path)


def test_a_changed_number_in_the_manifest_is_detected(tmp_path: Path) -> None:
    path = write(tmp_path, 40)
    content = json.loads((path / MANIFEST).read_text())
    content["facts"]["outer_step"] = 3
    (path / MANIFEST).write_text(json.dumps(content))

    with pytest.raises(CorruptCheckpoint, match=MANIFEST):
        check(path)


def test_a_checkpoint_of_parameters_alone_is_skipped(tmp_path: Path) -> None:
    write(tmp_path, 30)
    write(tmp_path, 40, full=False)

    checkpoint, skip_reasons = newest_valid(tmp_path)

    assert checkpoint is not None
    assert checkpoint.info.step == 30
    assert skip_reasons == ["the checkpoint step-40 was passed over: it holds the parameters alone"]


def test_a_folder_without_checkpoints_yields_none(tmp_path: Path) -> None:
    staging_folder(tmp_path, 0, 0).mkdir()
    (tmp_path / "step-x").mkdir()

    assert newest_valid(tmp_path) == (None, [])
    assert newest_valid(tmp_path / "no_such_folder") == (None, [])


def test_a_slot_clears_only_its_own_unfinished_writes(tmp_path: Path) -> None:
    for slot, incarnation in ((1, 0), (1, 2), (11, 0)):
        staging_folder(tmp_path, slot, incarnation).mkdir()

    clear_stagings(tmp_path, 1)

    assert names_in(tmp_path) == [staging_folder(tmp_path, 11, 0).name]


@pytest.mark.parametrize("keep", [0, 1, 2])
@pytest.mark.parametrize("late_step", [60, 70, 100])
@pytest.mark.parametrize("after", [0, 1, 2])
def test_a_replica_that_was_cut_off_does_not_outrank_the_restored_run(tmp_path: Path, keep, late_step, after) -> None:
    write(tmp_path, 50)
    writes = [(60, 1), (70, 1)]
    writes.insert(after, (late_step, 0))
    for step, restores in writes:
        with contextlib.suppress(NotWritten):
            write(tmp_path, step, keep=keep, restores=restores)

    restores_by_step = {int(path.name[5:]): check(path).info.restores for path in tmp_path.iterdir()}
    assert max(restores_by_step) == 70
    assert all(restores == (step > 50) for step, restores in restores_by_step.items())


def test_the_readers_of_a_checkpoint_keep_no_process_from_ending(tmp_path: Path) -> None:
    daemons: set[bool] = set()
    check(write(tmp_path, 40), lambda: daemons.add(threading.current_thread().daemon))

    assert daemons == {True}
