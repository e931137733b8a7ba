"""The judge of scripts must notice what is wrong, and its seeds must reach all parts."""

import ast
import json
import shutil

import pytest

from scripts.check_loops.comparison import compare
from scripts.check_loops.faults import Outcome
from scripts.check_loops.recipe import PARTS, draw
from scripts.check_loops.report import summarize
from scripts.check_loops.sources import PLAIN, SCRIPT, write_sources
from scripts.check_loops.trial import PlainLoopFailed, Trial, refusal_of, run_plain_loops, troubles_of
from scripts.check_loops.warm import plain_server

WANTED = (
    "one_rank", "one_stage", "dataset", "adamw", "cosine_lr", "no_clipping", "bfloat16_layer", "counters",
    "batch_norm_of_huge_and_tiny_columns", "ema_as_list", "plain_values", "exit_handler", "saving_thread",
    "file_left_open",
)  # fmt: skip
KILL = {"event": "failure_detected", "replica": 0, "cause": "signal", "signal": "SIGKILL", "step": 5}
REFUSAL = {"event": "failure_detected", "replica": 0, "cause": "config_error", "error": "no sparse gradients"}


@pytest.fixture(scope="module")
def plain_loops(tmp_path_factory):
    """The folders of one seed's plain loops, and the error of one that imports the package."""
    folder, importing = tmp_path_factory.mktemp("seed"), tmp_path_factory.mktemp("importing")
    write_sources(draw(0, wanted=WANTED), folder)
    (importing / PLAIN).write_text("import elastic_train.data.shuffle")
    with plain_server() as server:
        with pytest.raises(PlainLoopFailed) as failure:
            run_plain_loops(importing, server)
        return run_plain_loops(folder, server), failure.value


@pytest.fixture
def found(plain_loops, tmp_path):
    """Results that differ from the plain loop's by rounding."""
    return shutil.copytree(plain_loops[0][1], tmp_path / "found")


@pytest.fixture
def differences(plain_loops, found):
    expected, _, other = plain_loops[0]
    return lambda: compare(found, expected, [other]).differences


def change(file, path, key, how):
    results = json.loads(file.read_text())
    results[path][key] = how(results[path][key])
    file.write_text(json.dumps(results))


def test_rounding_is_no_difference(plain_loops, found, differences):
    assert (found / "results.json").read_text() != (plain_loops[0][0] / "results.json").read_text()
    assert differences() == []


def test_the_plain_loop_cannot_import_the_package(plain_loops):
    assert "must not import elastic_train" in plain_loops[1].args[-1]


@pytest.mark.parametrize(
    ("path", "how"),
    [
        ("model.parameters.head.weight", lambda value: value + 1e-5),
        ("model.parameters.head.weight", lambda value: float("nan")),
        ("model.parameters.coarse.weight", lambda value: value + 0.05),
        # The last column is 1e21 times smaller than the largest.
        ("model.buffers.column_norm.running_mean", lambda value: value * 1.0001),
        ("model.buffers.calls", lambda value: value + 1),
        ("held.stage_1.optimizers[0].state[0].exp_avg", lambda value: value + 1e-5),
        ("held.stage_1.optimizers[0].state[0].step", lambda value: value - 1),
        ("state.schedule.last_epoch", lambda value: value - 1),
        ("state.counts.phase", lambda value: "another"),
        ("held.shadows[0]", lambda value: value + 1e-5),
    ],
)
def test_one_wrong_value_is_named(found, differences, path, how):
    change(found / "results.json", path, "values", lambda values: [*values[:-1], how(values[-1])])

    (difference,) = differences()

    assert difference.startswith(f"results.json: {path} has ")


def test_another_type_is_a_difference(found, differences):
    change(found / "results.json", "model.parameters.coarse.bias", "type", lambda _: "torch.float32")

    assert differences() == [
        "results.json: model.parameters.coarse.bias is torch.float32 [4], expected torch.bfloat16 [4]"
    ]


def test_files_that_are_missing_empty_or_not_expected_are_differences(found, differences):
    (found / "at_exit.json").rename(found / "other.json")
    (found / "report.txt").write_text("")
    (found / "by_thread.json").write_text("")

    assert {
        "at_exit.json: the launched script has not written it",
        "other.json: only the launched script has written it",
        "report.txt: '', expected 'trained 30 steps'",
        "by_thread.json: model.parameters.head.bias is missing",
    } < set(differences())


def test_300_seeds_have_every_part_and_make_valid_programs(tmp_path):
    recipes = [draw(seed) for seed in range(300)]

    assert {name for recipe in recipes for name in recipe.names} == PARTS.keys()
    for recipe in recipes[:60]:
        write_sources(recipe, tmp_path)
        for name in (SCRIPT, PLAIN):
            ast.parse((tmp_path / name).read_text())


def test_parts_exclude_and_need_only_what_exists():
    words = {word for part in PARTS.values() for word in (part.name, *part.traits)}

    assert {word for part in PARTS.values() for word in (*part.excludes, *part.needs)} <= words


def test_leaving_out_a_part_keeps_those_of_other_groups():
    full, less = draw(0, wanted=["ema_as_list"]), draw(0, wanted=["no_average"])

    assert {*full.names} ^ {*less.names} == {"ema_as_list", "no_average"}


def test_a_crash_is_a_trouble_even_if_the_run_recovers():
    crash = {**KILL, "cause": "exception", "signal": None, "error": "KeyError"}

    assert troubles_of(Outcome(0, events=[KILL], kills=1)) == []
    assert troubles_of(Outcome(0, events=[KILL, crash], kills=1)) == [
        "replica 0 failed at step 5 (exception): KeyError"
    ]


def test_a_refusal_counts_only_before_the_training():
    trained = {"event": "sync_committed", "inner_step": 7}

    assert refusal_of(Outcome(2, events=[REFUSAL])) == "no sparse gradients"
    assert refusal_of(Outcome(2, events=[trained, REFUSAL])) == ""


def trials(count, verdict="agreed", *, has_faults=True):
    recipe = draw(0, wanted=["2 replicas: scale 1, resume"])
    return [Trial(recipe, verdict, [], Outcome(0, played=[*recipe.faults] * has_faults))] * count


@pytest.mark.parametrize(
    ("others", "has_passed"),
    [
        (trials(3, "refused"), True),
        (trials(4, "refused"), False),
        (trials(1, "failed"), False),
        (trials(12, has_faults=False), False),
    ],
)
def test_a_check_passes_with_few_refusals_and_missed_faults(others, has_passed):
    summary = summarize([*trials(40), *others], 40 + len(others))

    assert summary["passed"] == has_passed
    assert summary["faults"] == {"kills": 0, "heals": 0, "resizes": 40, "resumes": 40}
    assert summary["agreed_through_all_faults"] == 40
