"""A job's status, derived from its pods."""

from typing import Any

import pytest

from elastic_train.orchestrator.scheduler.kubernetes.pod_status import job_status
from elastic_train.orchestrator.scheduler.queue import JobPhase

RUNS = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}


def pod(status: dict[str, Any], name: str = "job-0", node: str = "n0", **metadata: Any) -> dict[str, Any]:
    return {"metadata": {"name": name, **metadata}, "spec": {"nodeName": node} if node else {}, "status": status}


def waiting(reason: str, message: str) -> dict[str, Any]:
    state = {"waiting": {"reason": reason, "message": message}}
    return {"phase": "Pending", "containerStatuses": [{"name": "worker", "state": state}]}


def ended(phase: str, **terminated: Any) -> dict[str, Any]:
    return {"phase": phase, "containerStatuses": [{"name": "worker", "state": {"terminated": terminated}}]}


PENDING = {
    "just made": (pod({}, node=""), "pod job-0: not scheduled yet"),
    "scheduled": (pod({"phase": "Pending"}), "pod job-0: its node starts it"),
    "no node": (
        pod(
            {
                "phase": "Pending",
                "conditions": [
                    {
                        "type": "PodScheduled",
                        "status": "False",
                        "reason": "Unschedulable",
                        "message": "0/3 nodes are available: 3 Insufficient nvidia.com/gpu.",
                    }
                ],
            },
            node="",
        ),
        "pod job-0: Unschedulable: 0/3 nodes are available: 3 Insufficient nvidia.com/gpu.",
    ),
    "no image": (
        pod(waiting("ImagePullBackOff", 'Back-off pulling image "x"')),
        'pod job-0: ImagePullBackOff: Back-off pulling image "x"',
    ),
}

ENDED = {
    "evicted": (
        pod({"phase": "Failed", "reason": "Evicted", "message": "The node was low on resource: memory."}),
        "pod job-0 has ended: Evicted: The node was low on resource: memory.",
    ),
    "preempted": (
        pod(
            {
                "phase": "Running",
                "conditions": [
                    {
                        "type": "DisruptionTarget",
                        "status": "True",
                        "reason": "PreemptionByScheduler",
                        "message": "default-scheduler: preempting to accommodate a higher priority pod",
                    }
                ],
            },
            deletionTimestamp="2026-01-01T00:00:00Z",
        ),
        "pod job-0 is being deleted: PreemptionByScheduler: default-scheduler: preempting to accommodate a higher "
        "priority pod",
    ),
    "deleted": (pod(RUNS, deletionTimestamp="2026-01-01T00:00:00Z"), "pod job-0 is being deleted"),
    "out of memory": (
        pod(ended("Failed", exitCode=137, reason="OOMKilled")),
        "pod job-0 has ended: OOMKilled, exit code 137",
    ),
    "done": (pod(ended("Succeeded", exitCode=0, reason="Completed")), "pod job-0 has ended: Completed, exit code 0"),
    "started again": (
        pod(
            RUNS
            | {
                "containerStatuses": [
                    {
                        "state": {"waiting": {"reason": "CrashLoopBackOff"}},
                        "lastState": {"terminated": {"exitCode": 1, "reason": "Error"}},
                    }
                ]
            }
        ),
        "pod job-0 has ended: Error, exit code 1",
    ),
}


@pytest.mark.parametrize("name", PENDING)
def test_a_pending_pod_makes_the_job_pending_with_its_reason(name):
    waits, reason = PENDING[name]
    for pods in ([waits], [pod(RUNS, name="job-1"), waits]):
        status = job_status(pods, len(pods))
        assert (status.phase, status.reason) == (JobPhase.PENDING, reason)


@pytest.mark.parametrize("name", ENDED)
def test_an_ended_pod_ends_the_job_with_its_reason(name):
    gone, reason = ENDED[name]
    for pods in ([gone], [pod(waiting("ContainerCreating", ""), name="job-1"), gone]):
        status = job_status(pods, len(pods))
        assert (status.phase, status.reason) == (JobPhase.ENDED, reason)


def test_a_job_runs_when_all_its_pods_run():
    status = job_status([pod(RUNS), pod(RUNS, name="job-1", node="n1")], 2)
    assert (status.phase, status.reason, status.hosts) == (JobPhase.RUNNING, "", ("n0", "n1"))


def test_a_pod_that_is_gone_ends_the_job_unless_it_is_still_to_be_made():
    assert job_status([pod(RUNS)], 2).phase is JobPhase.ENDED
    status = job_status([pod(RUNS)], 2, created_by="the operator")
    assert (status.phase, status.reason) == (JobPhase.PENDING, "the operator has made 1 of 2 pods")


def test_a_node_that_does_not_answer_is_reported_but_ends_nothing():
    not_ready = {"phase": "Running", "conditions": [{"type": "Ready", "status": "False", "reason": "NodeNotReady"}]}
    status = job_status([pod(not_ready)], 1)
    assert status.phase is JobPhase.RUNNING
    assert status.reason == "pod job-0 is not ready, so n0 may not be either: NodeNotReady"
    status = job_status([pod({"phase": "Unknown"})], 1)
    assert (status.phase, status.reason) == (JobPhase.RUNNING, "pod job-0: n0 does not answer")
