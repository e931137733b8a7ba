from dataclasses import fields, replace

from elastic_train.diloco.schedule import OuterSchedule
from scripts.explore import schedule
from scripts.explore.schedule import POINTS, SPAWN, Kind, Settings, draw
from tests.support.explorer import SEEDS_OF_CI

SCHEDULES = [draw(seed) for seed in SEEDS_OF_CI]


def test_the_seeds_of_ci_vary_every_setting_and_have_every_fault_and_point():
    faults = [fault for drawn in SCHEDULES for fault in drawn.faults]

    for field in fields(Settings):
        assert len({getattr(drawn.settings, field.name) for drawn in SCHEDULES}) > 1, field.name
    assert {drawn.settings.replicas for drawn in SCHEDULES} == set(range(1, 9))
    assert {fault.kind for fault in faults} == set(Kind)
    assert {fault.point for fault in faults} == {"", *POINTS, SPAWN}


def test_a_printed_schedule_is_the_code_that_makes_it():
    for drawn in SCHEDULES[:200]:
        assert eval(repr(drawn), vars(schedule)) == drawn


def test_the_product_plans_the_outer_steps_that_the_checks_expect():
    for drawn in SCHEDULES[:200]:
        # An open length is the script's, which is as long.
        settings = replace(drawn.settings, has_open_length=False)
        assert OuterSchedule.of(settings.config()).outer_steps == settings.outer_steps
