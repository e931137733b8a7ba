import dataclasses
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.diloco.common.reports import MemberReport, MemberStatus, classify, majority

OK, BEHIND, NON_FINITE, OUTLIER, DIVERGED, FOREIGN = MemberStatus

INT64 = st.integers(-(2**63), 2**63 - 1)
COUNT = st.integers(0, 2**63 - 1)
SIZE = st.floats(0, 1e45)
REPORTS = st.builds(
    MemberReport,
    outer_step=COUNT,
    quorum=COUNT,
    tokens=COUNT,
    labels=COUNT,
    weight_tokens=COUNT,
    finite=st.booleans(),
    state_hash=INT64,
    slot=COUNT,
    incarnation=COUNT,
    step_us=COUNT,
    config_digest=INT64,
    layout_digest=INT64,
    loss=st.floats(),
    grad_norm=st.floats(),
    known_changes=COUNT,
    overlaps=st.booleans(),
    data_slot=COUNT,
    passes=COUNT,
    norm=SIZE,
    largest=SIZE,
    lr_sum=SIZE,
    usual_norm=SIZE,
    usual_largest=SIZE,
    lenient=st.booleans(),
    rereads=st.booleans(),
)
FEW = st.integers(0, 2)
CROWDS = st.lists(
    st.builds(
        dataclasses.replace,
        REPORTS,
        outer_step=FEW,
        state_hash=FEW,
        config_digest=st.integers(0, 1),
        layout_digest=st.integers(0, 1),
    ),
    min_size=1,
    max_size=6,
).map(lambda reports: [dataclasses.replace(report, slot=slot) for slot, report in enumerate(reports)])


def member(
    slot: int, *, outer_step: int = 7, state: int = -5, finite: bool = True, config: int = 1, layout: int = -2
) -> MemberReport:
    return MemberReport(
        outer_step=outer_step,
        tokens=1000,
        labels=500,
        weight_tokens=2000,
        finite=finite,
        state_hash=state,
        slot=slot,
        incarnation=0,
        step_us=250_000,
        config_digest=config,
        layout_digest=layout,
        loss=2.5,
        grad_norm=1.25,
        known_changes=0,
    )


def same(a: float, b: float) -> bool:
    return a == b or (math.isnan(a) and math.isnan(b))


@given(REPORTS)
def test_a_report_survives_a_round_trip(report: MemberReport) -> None:
    ints = report.to_ints()

    assert len(ints) == 26
    assert all(type(value) is int and -(2**63) <= value < 2**63 for value in ints)
    back = MemberReport.from_ints(ints)
    for field in dataclasses.fields(MemberReport):
        sent, got = getattr(report, field.name), getattr(back, field.name)
        assert type(got) is type(sent)
        assert same(sent, got), field.name


def test_an_integer_in_a_float_field_travels_as_a_float() -> None:
    assert MemberReport.from_ints(dataclasses.replace(member(0), loss=3).to_ints()).loss == 3.0


def test_a_report_of_another_length_is_refused() -> None:
    with pytest.raises(ValueError, match="has 26 integers, not 3"):
        MemberReport.from_ints([1, 2, 3])


def test_members_with_equal_states_are_participants() -> None:
    assert classify([member(2), member(0), member(1)]) == [OK, OK, OK]
    assert classify([]) == []


def test_members_at_an_older_outer_step_are_behind_even_as_a_majority() -> None:
    reports = [member(0, outer_step=6, state=1), member(1, outer_step=6, state=1), member(2)]

    assert classify(reports) == [BEHIND, BEHIND, OK]


def test_a_member_that_has_another_anchor_is_diverged() -> None:
    assert classify([member(0, state=9), member(1), member(2)]) == [DIVERGED, OK, OK]


def test_the_lowest_slot_breaks_a_tie_between_anchors() -> None:
    assert classify([member(3), member(1, state=9)]) == [DIVERGED, OK]
    assert classify([member(3), member(1, state=9), member(2), member(4, state=9)]) == [DIVERGED, OK, DIVERGED, OK]


def test_non_finite_members_count_in_the_majority_for_an_anchor() -> None:
    reports = [member(0, finite=False), member(1, finite=False), member(2, state=9)]

    assert classify(reports) == [NON_FINITE, NON_FINITE, DIVERGED]


def test_a_non_finite_member_that_has_committed_nothing_loses_a_tie_between_anchors() -> None:
    assert classify([member(0, finite=False, state=9), member(1)]) == [DIVERGED, OK]


@pytest.mark.parametrize("other", [member(0, outer_step=9, config=2), member(0, outer_step=9, layout=2)])
def test_another_config_or_model_is_foreign_whatever_its_step(other: MemberReport) -> None:
    reports = [other, member(1), member(2, outer_step=6), member(3)]

    assert classify(reports) == [FOREIGN, OK, BEHIND, OK]


def test_the_lowest_slot_breaks_a_tie_between_configs() -> None:
    assert classify([member(1, config=2), member(0)]) == [FOREIGN, OK]


def test_config_and_layout_count_together() -> None:
    reports = [member(0, config=1, layout=8), member(1, config=2, layout=1), member(2, config=3, layout=1)]

    assert classify(reports) == [OK, FOREIGN, FOREIGN]


@given(CROWDS, st.randoms())
def test_statuses_do_not_depend_on_the_order_of_the_reports(reports: list[MemberReport], rng) -> None:
    shuffled = list(reports)
    rng.shuffle(shuffled)

    by_slot = {report.slot: status for report, status in zip(shuffled, classify(shuffled), strict=True)}
    assert [by_slot[report.slot] for report in reports] == classify(reports)


@given(CROWDS)
def test_participants_are_finite_and_share_the_newest_state(reports: list[MemberReport]) -> None:
    statuses = classify(reports)

    fit = [report for report, status in zip(reports, statuses, strict=True) if status in (OK, NON_FINITE, OUTLIER)]
    assert len({(r.outer_step, r.state_hash, r.config_digest, r.layout_digest) for r in fit}) == 1
    at_home = [report for report, status in zip(reports, statuses, strict=True) if status is not FOREIGN]
    assert fit[0].outer_step == max(report.outer_step for report in at_home)
    assert all(report.finite for report, status in zip(reports, statuses, strict=True) if status is OK)


@given(CROWDS)
def test_several_members_are_never_all_outliers(reports: list[MemberReport]) -> None:
    statuses = classify(reports)

    assert statuses.count(OUTLIER) <= 1 or OK in statuses


@pytest.mark.parametrize(
    ("values", "slots", "expected"),
    [
        (["a", "b", "b"], [0, 1, 2], "b"),
        (["b", "a"], [5, 4], "a"),
        (["c", "a", "b", "c", "b"], [3, 0, 2, 4, 1], "b"),
    ],
)
def test_the_majority_is_the_most_frequent_value_and_the_lowest_slot_breaks_ties(
    values: list[str], slots: list[int], expected: str
) -> None:
    assert majority(values, slots) == expected


def test_a_majority_of_no_members_raises() -> None:
    with pytest.raises(ValueError, match="empty"):
        majority([], [])
