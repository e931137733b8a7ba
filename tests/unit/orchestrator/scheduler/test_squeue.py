"""Answers of SLURM 22.05 as recorded, most of their keys left out; those of later ones after its documents."""

import json
from pathlib import Path
from typing import Any

import pytest

from elastic_train.orchestrator.scheduler.queue import JobPhase, QueueUnreachable
from elastic_train.orchestrator.scheduler.slurm_commands import SqueueReply, find

OLD = (Path(__file__).parents[3] / "data" / "squeue_22_05.json").read_text()
PENDING, RUNNING, ENDED = JobPhase.PENDING, JobPhase.RUNNING, JobPhase.ENDED


def new(states: list[str], **fields: Any) -> str:
    """An answer of SLURM 23.02 and later, as its data parsers v0.0.39 to v0.0.41 write it."""
    unset = {"set": False, "infinite": False, "number": 0}
    job = {
        "job_id": 7,
        "job_state": states,
        "state_reason": "None",
        "state_description": "",
        "nodes": "",
        "exit_code": {"status": ["SUCCESS"], "return_code": unset, "signal": {"id": unset, "name": ""}},
        "job_resources": None,
        "restart_cnt": 0,
        **fields,
    }
    meta = {"plugin": {"data_parser": "data_parser/v0.0.40"}, "slurm": {"release": "23.11.4"}}
    return json.dumps({"jobs": [{"job_id": 6, "job_state": ["FAILED"]}, job], "meta": meta, "errors": []})


def number(value: int) -> dict[str, Any]:
    return {"set": True, "infinite": False, "number": value}


@pytest.mark.parametrize(
    ("job", "phase", "reason", "nodes"),
    [
        ("3", ENDED, "CANCELLED (exit code 143)", ""),
        ("4", ENDED, "CANCELLED", ""),
        ("12", ENDED, "FAILED NonZeroExitCode (exit code 3)", ""),
        ("13", ENDED, "FAILED JobLaunchFailure (signal 9)", ""),
        ("14", RUNNING, "", "n[3-4]"),
        (
            "15",
            PENDING,
            "Resources (Nodes required for job are DOWN, DRAINED or reserved for jobs in higher priority partitions)",
            "",
        ),
        ("16", PENDING, "JobHeldUser (a user holds it: scontrol release)", ""),
        ("17", PENDING, "JobHeldUser (job requeued in held state)", ""),
        ("18", ENDED, "COMPLETING", ""),
        ("19", ENDED, "NODE_FAIL NodeDown", ""),
        ("20", RUNNING, "", "n[1-4]"),
    ],
)
def test_what_22_05_said(job: str, phase: JobPhase, reason: str, nodes: str) -> None:
    assert find(OLD, job) == SqueueReply(phase=phase, reason=reason, nodes=nodes)


ALLOCATION = {"count": 2, "list": "n[1-2]", "allocation": [{"index": 0, "name": "n1"}, {"index": 1, "name": "n2"}]}


@pytest.mark.parametrize(
    ("answer", "phase", "reason", "nodes"),
    [
        (new(["PENDING"], state_reason="Priority"), PENDING, "Priority (others come first)", ""),
        (
            new(["PENDING"], state_reason="ReqNodeNotAvail, UnavailableNodes:n[3-4]"),
            PENDING,
            "ReqNodeNotAvail, UnavailableNodes:n[3-4] (nodes that it needs are down, drained or reserved)",
            "",
        ),
        (new(["RUNNING", "CONFIGURING"]), PENDING, "CONFIGURING RUNNING", ""),
        (new(["SUSPENDED"]), PENDING, "SUSPENDED", ""),
        (new(["PENDING", "REQUEUED"], state_reason="BeginTime"), PENDING, "REQUEUED BeginTime (it starts later)", ""),
        (new(["PENDING", "COMPLETING"]), PENDING, "COMPLETING", ""),
        (new(["PENDING", "REQUEUE_HOLD"]), ENDED, "REQUEUE_HOLD", ""),
        (new(["PENDING", "SPECIAL_EXIT"]), ENDED, "SPECIAL_EXIT", ""),
        (new(["RUNNING"], nodes="n[1-2]"), RUNNING, "", "n[1-2]"),
        (new(["RUNNING"], job_resources={"nodes": ALLOCATION}), RUNNING, "", "n[1-2]"),
        (
            new(["RUNNING"], job_resources={"nodes": {"allocation": ALLOCATION["allocation"]}}),
            RUNNING,
            "",
            "n1,n2",
        ),
        (new(["RUNNING"], job_resources={"nodes": "n[1-2]"}), RUNNING, "", "n[1-2]"),
        (new(["RUNNING", "RESIZING"], nodes="n1"), RUNNING, "", "n1"),
        (new(["CANCELLED", "COMPLETING"], nodes="n1"), ENDED, "CANCELLED", ""),
        (
            new(["FAILED"], state_reason="NonZeroExitCode", exit_code={"return_code": number(3)}),
            ENDED,
            "FAILED NonZeroExitCode (exit code 3)",
            "",
        ),
        (new(["FAILED"], exit_code={"return_code": 3, "signal": {"signal_id": 0}}), ENDED, "FAILED (exit code 3)", ""),
        (new(["OUT_OF_MEMORY"], exit_code={"signal": {"id": number(9)}}), ENDED, "OUT_OF_MEMORY (signal 9)", ""),
        (new(["TIMEOUT"], exit_code={"signal": {"signal_id": 15}}), ENDED, "TIMEOUT (signal 15)", ""),
    ],
)
def test_what_later_ones_say(answer: str, phase: JobPhase, reason: str, nodes: str) -> None:
    assert find(answer, "7") == SqueueReply(phase=phase, reason=reason, nodes=nodes)


@pytest.mark.parametrize(
    "state",
    [
        "BOOT_FAIL",
        "COMPLETED",
        "DEADLINE",
        "LAUNCH_FAILED",
        "NODE_FAIL",
        "PREEMPTED",
        "REVOKED",
        "STAGE_OUT",
        "TIMEOUT",
    ],
)
def test_every_end_is_one(state: str) -> None:
    for said in (new([state]), new([state, "COMPLETING"])):
        assert find(said, "7") == SqueueReply(phase=ENDED, reason=state, nodes="")


def test_a_job_that_is_not_listed_is_not_over() -> None:
    assert find(OLD, "7") is None
    assert find(new(["RUNNING"]), "77") is None


@pytest.mark.parametrize("text", ["", "slurm_load_jobs error: x", "[]", '{"jobs": null}', '{"jobs": [7]}'])
def test_what_is_no_answer_says_nothing_of_the_job(text: str) -> None:
    with pytest.raises(QueueUnreachable, match="which is not a job list"):
        find(text, "7")


def test_an_unknown_state_ends_no_job() -> None:
    with pytest.raises(QueueUnreachable, match="the state EXPEDITING is not known"):
        find(new(["EXPEDITING"]), "7")
    with pytest.raises(QueueUnreachable, match="does not name"):
        find(new([]), "7")


@pytest.mark.parametrize(
    "trouble",
    [{"error": "Unable to contact slurm controller (connect failure)"}, {"description": "Unable to contact it"}],
    ids=["at first", "later"],
)
def test_an_answer_that_tells_of_an_error_says_nothing_of_a_job(trouble: dict[str, str]) -> None:
    with pytest.raises(QueueUnreachable, match="Unable to contact"):
        find(json.dumps({"jobs": [], "errors": [trouble]}), "7")
