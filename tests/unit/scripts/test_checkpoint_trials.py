"""What trials of checkpoints are drawn and judged, and some of them for real."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from scripts.faults.checkpoint import harness
from scripts.faults.checkpoint.harness import Scene
from scripts.faults.checkpoint.scenario import (
    FLIP,
    INTERVAL,
    TROUBLES,
    TRUNCATE,
    Inspection,
    Life,
    Moment,
    Phase,
    Plan,
    ResumePoint,
    draw,
    judge,
)
from scripts.faults.checkpoint.write_phases import phase_of
from scripts.faults.trials import Trial, Trials, repeat, sum_up
from scripts.stress import stress
from scripts.testbed.command_line import FAILED, PASSED

DYING = Life(slot=0, incarnation=0, completed=(10, 20), doomed=30, death=Moment(phase=Phase.MANIFEST, operation=1))
OTHER = Life(slot=1, incarnation=0, completed=(40,))
SAME = Life(slot=0, incarnation=1, completed=(50,))
PLAN = Plan(trouble="manifest", seed=0, keep=2, lives=(DYING, OTHER, SAME))


def inspection(after: Life, *listed: int, reported: tuple[int, ...], **changes: Any) -> Inspection:
    """An inspection of a folder where all is well."""
    resume_point = ResumePoint(step=listed[-1] if listed else 0)
    return Inspection(
        after=after, listed=listed, reported=reported, resume_point=resume_point, **{"stagings": (), **changes}
    )


DEAD = inspection(DYING, 10, 20, reported=(10, 20), stagings=(0,), died=Phase.MANIFEST)
BESIDE = inspection(OTHER, 20, 40, reported=(10, 20, 40), stagings=(0,))
CLEARED = inspection(SAME, 40, 50, reported=(10, 20, 40, 50))


def test_the_same_seed_draws_the_same_plan() -> None:
    for trouble in TROUBLES:
        plans = [draw(trouble, seed) for seed in range(40)]
        assert plans == [draw(trouble, seed) for seed in range(40)]
        assert len({str(plan) for plan in plans}) > 20


def test_a_plan_kills_the_writer_in_the_requested_phase() -> None:
    for phase in Phase:
        for seed in range(20):
            plan = draw(phase.value, seed)
            deaths = [life.death for life in plan.lives if life.death is not None]
            assert phase in [death.phase for death in deaths]
            assert plan.damage is None
            assert all(death.rank == 0 or death.phase is Phase.TENSORS for death in deaths)
    assert {draw("tensors", seed).lives[0].death.rank for seed in range(20)} == {0, 1}  # type: ignore[union-attr]


def test_a_plan_with_damage_leaves_a_valid_checkpoint() -> None:
    for trouble in (TRUNCATE, FLIP):
        for seed in range(40):
            plan = draw(trouble, seed)
            assert plan.keep >= 2
            assert len(plan.lives[0].completed) >= 2
            assert plan.damage is not None
            assert (plan.damage.bit is None) == (trouble == TRUNCATE)


def test_steps_grow_and_every_slot_that_died_writes_again() -> None:
    for trouble in TROUBLES:
        for seed in range(40):
            lives = draw(trouble, seed).lives
            steps = [step for life in lives for step in (*life.completed, *([life.doomed] if life.doomed else []))]
            assert steps == [INTERVAL * (number + 1) for number in range(len(steps))]
            assert len({(life.slot, life.incarnation) for life in lives}) == len(lives)
            assert [life.slot for life in lives[-2:] if life.death is None] in ([0, 1], [1, 0])


def test_a_trial_passes_if_the_newest_checkpoint_is_found_and_no_staging_is_left() -> None:
    assert judge(PLAN, [DEAD, BESIDE, CLEARED]) == []
    # It was in its place when the writer died.
    committed = inspection(DYING, 10, 20, 30, reported=(10, 20), died=Phase.OLD)
    assert judge(PLAN, [committed, inspection(OTHER, 30, 40, reported=(10, 20, 40)), CLEARED]) == []
    # It died in its first write.
    assert judge(PLAN, [inspection(DYING, reported=(), died=Phase.TENSORS)]) == []


@pytest.mark.parametrize(
    ("wrong", "complaint"),
    [
        (replace(DEAD, resume_point=ResumePoint(step=10)), "step 10 was found and not step 20"),
        (replace(DEAD, resume_point=ResumePoint(step=0)), "nothing was found and not step 20"),
        (replace(DEAD, resume_point=ResumePoint(step=20, differences=("weight is another",))), "weight is another"),
        (
            replace(DEAD, resume_point=ResumePoint(step=20, skip_reasons=("step-30",))),
            "a sound checkpoint was passed over: step-30",
        ),
        (
            inspection(DYING, 10, reported=(10, 20), died=Phase.MANIFEST),
            "the checkpoint of step 20 was written and is gone",
        ),
        (
            inspection(DYING, 20, reported=(10, 20), died=Phase.OLD),
            "old checkpoints were removed before that of step 30 was in",
        ),
        (replace(DEAD, died=None), "it did not die"),
        (replace(CLEARED, stagings=(0,)), "what this slot had left half written is still there"),
    ],
)
def test_each_violation_fails_the_trial_with_its_reason(wrong: Inspection, complaint: str) -> None:
    (violation,) = judge(PLAN, [wrong])[:1]
    assert complaint in violation


def test_leftovers_at_the_end_fail_the_trial() -> None:
    assert judge(PLAN, [DEAD, BESIDE, replace(CLEARED, stagings=(1,))]) == [
        "half written checkpoints of slots 1 are left"
    ]
    fewer = inspection(SAME, 50, reported=(10, 20, 40, 50))
    assert judge(PLAN, [DEAD, BESIDE, fewer]) == [
        "the checkpoints of steps (40, 50) should have stayed, and there are (50,)"
    ]


def test_a_trial_fails_unless_the_damaged_file_is_named() -> None:
    damaged = replace(
        DEAD,
        damaged="step-20/.metadata",
        resume_point=ResumePoint(step=10, skip_reasons=("step-20/.metadata is short",)),
    )
    assert judge(PLAN, [DEAD, damaged]) == []
    (unnamed,) = judge(PLAN, [DEAD, replace(damaged, resume_point=ResumePoint(step=10))])
    assert "no error named the damaged file step-20/.metadata" in unnamed
    (taken,) = judge(
        PLAN,
        [DEAD, replace(damaged, resume_point=ResumePoint(step=20, skip_reasons=damaged.resume_point.skip_reasons))],
    )
    assert "step 20 was found and not step 10" in taken


def test_a_checkpoint_with_a_damaged_manifest_stays_beside_the_kept_ones() -> None:
    last = inspection(SAME, 20, 40, 50, reported=(10, 20, 40, 50), illegible=40)
    assert judge(PLAN, [DEAD, BESIDE, last]) == []


OPERATIONS = [
    ("os.listdir", "checkpoint", False, None),
    ("shutil.rmtree", ".writing-replica_0-0", False, Phase.LEFTOVERS),
    ("open", ".writing-replica_0-0", True, Phase.LEFTOVERS),
    ("os.remove", "__0_0.distcp", False, Phase.LEFTOVERS),
    ("os.rmdir", ".writing-replica_0-0", False, Phase.LEFTOVERS),
    ("os.mkdir", ".writing-replica_0-1", False, Phase.TENSORS),
    ("open", ".writing-replica_0-1/__1_0.distcp", False, Phase.TENSORS),
    ("os.remove", "something", False, None),
    ("open", ".writing-replica_0-1.alive", False, None),
    ("open", ".writing-replica_0-1/.metadata", False, Phase.METADATA),
    ("open", ".writing-replica_0-1/MANIFEST.json", False, Phase.MANIFEST),
    ("open", ".writing-replica_0-1", True, Phase.MANIFEST),
    ("os.rename", ".writing-replica_0-1", False, Phase.RENAME),
    ("open", "checkpoint", True, Phase.RENAME),
    ("os.listdir", "checkpoint", False, Phase.OLD),
    ("open", "step-20/MANIFEST.json", True, Phase.OLD),
    ("shutil.rmtree", "step-10", False, Phase.OLD),
    ("open", "step-10", True, Phase.OLD),
    ("os.remove", "MANIFEST.json", False, Phase.OLD),
    ("os.rmdir", "step-10", False, Phase.OLD),
]
"""Of one write, in their order."""


def test_the_part_of_a_write_is_known_by_its_file_operations() -> None:
    phase = Phase.LEFTOVERS
    for operation, path, reads, expected in OPERATIONS:
        next_phase = phase_of(operation, Path(path), reads=reads, before=phase)
        assert (operation, path, next_phase) == (operation, path, expected)
        phase = next_phase or phase


def test_recorded_trials_are_not_run_again(tmp_path: Path) -> None:
    def make(kind: str, seed: int) -> Trial:
        return Trial(kind=kind, seed=seed, fault="new", wall_s=1.0, counts={"loaded": 2}, reasons=())

    passed = replace(make("rename", 0), fault="recorded")
    failed = replace(passed, seed=1, reasons=("it did not die",))
    path = tmp_path / harness.RESULTS
    trials = Trials(path)
    trials.add(passed)
    trials.add(failed)
    trials.close()
    reported: list[Trial] = []

    finished, interrupted = repeat(["rename", FLIP], range(2), path, make=make, on_trial=reported.append)

    assert not interrupted
    assert finished == reported == [passed, make(FLIP, 0), failed, make(FLIP, 1)]
    again = Trials(path)
    assert (again.get(FLIP, 1), again.get(TRUNCATE, 0)) == (finished[3], None)
    again.close()
    summary = sum_up(finished)
    assert (summary["runs"], summary["passed"]) == (4, 3)
    assert summary["failed"] == {"rename 1": ["recorded", "it did not die"]}
    assert summary["troubles"][FLIP]["loaded"] == 4


def test_the_command_refuses_an_unknown_trouble() -> None:
    done = CliRunner().invoke(stress, ["--durable", "rain"])
    assert done.exit_code == 2
    assert "no troubles are called rain" in done.stderr


@pytest.mark.parametrize(("reasons", "code"), [((), PASSED), (("it did not die",), FAILED)])
def test_the_command_tells_what_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reasons: tuple[str, ...], code: int
) -> None:
    def make(trouble: str, seed: int, folder: Path, *, keep: bool) -> Trial:
        return Trial(kind=trouble, seed=seed, fault="", wall_s=1.0, counts={"loaded": 2}, reasons=reasons)

    monkeypatch.setattr(harness, "make", make)

    done = CliRunner().invoke(
        stress, ["--durable", "all", "--repeat", "2", "--out", str(tmp_path)], standalone_mode=False
    )

    assert done.return_value == code
    assert f"rename: {0 if reasons else 2} of 2 trials passed" in done.stdout
    assert done.stderr.count(" 1.0 s") == 2 * len(TROUBLES)
    assert ("it did not die" in done.stderr) == bool(reasons)


@pytest.mark.parametrize("trouble", ["rename", FLIP])
@pytest.mark.slow
@pytest.mark.extended
def test_a_trial_in_real_processes_passes(trouble: str, tmp_path: Path) -> None:
    plan = draw(trouble, 0)

    account = Scene(plan, tmp_path / "run").run()

    assert account.reasons == ()
    assert [inspection.after for inspection in account.inspections if not inspection.damaged] == list(plan.lives)
    assert (
        sum(inspection.died is not None and not inspection.damaged for inspection in account.inspections) == plan.deaths
    )
    assert account.inspections[-1].resume_point.step == plan.lives[-1].completed[-1]
    assert any(inspection.resume_point.skip_reasons for inspection in account.inspections) == (trouble == FLIP)
