"""Jobs in a Kubernetes namespace, as its API server sees them."""

import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from elastic_train.config import EnvironmentProblem
from elastic_train.config.scheduler.kubernetes_schema import KubernetesConfig
from elastic_train.orchestrator.scheduler.kubernetes import api as kubernetes_api
from elastic_train.orchestrator.scheduler.kubernetes.queue import (
    POD_NAME_VARIABLE,
    POD_UID_VARIABLE,
    KubernetesQueue,
)
from elastic_train.orchestrator.scheduler.queue import JobPhase, JobRefused, JobRequest, QueueUnreachable
from tests.support.kube_api import Failure, KubeApi, kube_api

MakeQueue = Callable[..., KubernetesQueue]
JOB = "replica-0-abc123-1"


@pytest.fixture
def api() -> Iterator[KubeApi]:
    with kube_api() as serving:
        yield serving


@pytest.fixture
def make(api: KubeApi, tmp_path: Path) -> MakeQueue:
    def make(environ: dict[str, str] | None = None, **settings: Any) -> KubernetesQueue:
        file = str(api.kubeconfig(tmp_path / "kubeconfig"))
        fields = {"image": "image:1", "namespace": "train", "kubeconfig": file, "context": "here"}
        config = KubernetesConfig(**(fields | settings))
        return KubernetesQueue(config, run="run_1", logs=tmp_path / "logs", environ=environ or {})

    return make


@pytest.fixture(params=["pods", "monarchmesh"])
def provision(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def asked(name: str = JOB, hosts: int = 2) -> JobRequest:
    return JobRequest(name=name, hosts=hosts, command=("python3", "-m", "worker"), environment={"TOKEN": "s3cret"})


def operate(api: KubeApi) -> list[str]:
    """Make the pods of every MonarchMesh, as Monarch's operator does; their names."""
    made = []
    for mesh in api.all_of("monarchmeshes"):
        name, template = mesh["metadata"]["name"], mesh["spec"]["podTemplate"]
        for part in range(mesh["spec"]["replicas"]):
            labels = template.get("metadata", {}).get("labels", {}) | {"monarch.pytorch.org/mesh-name": name}
            owner = {
                "apiVersion": mesh["apiVersion"],
                "kind": "MonarchMesh",
                "name": name,
                "uid": mesh["metadata"]["uid"],
            }
            metadata = {"name": f"{name}-{part}", "labels": labels, "ownerReferences": [owner]}
            api.put("pods", {"metadata": metadata, "spec": template.get("spec", template)})
            made.append(f"{name}-{part}")
    return made


def pods_of(api: KubeApi, provision: str) -> list[str]:
    return operate(api) if provision == "monarchmesh" else api.names("pods")


def test_a_job_from_its_request_to_its_end(api, make, provision):
    queue = make(provision=provision)
    job = queue.submit(asked())
    assert queue.look(job).phase is JobPhase.PENDING
    names = pods_of(api, provision)
    assert len(names) == 2
    api.run_pod(names[0], "n0")
    assert queue.look(job).phase is JobPhase.PENDING
    api.run_pod(names[1], "n1")
    look = queue.look(job)
    assert (look.phase, look.hosts) == (JobPhase.RUNNING, ("n0", "n1"))
    queue.cancel(job)
    for name in names:
        api.finish(name)
    assert not api.objects
    assert queue.look(job).phase is JobPhase.ENDED
    queue.cancel(job)


def test_the_secret_goes_with_the_pods_however_they_are_deleted(api, make, provision):
    make(provision=provision).submit(asked())
    if provision == "monarchmesh":
        api.answer(
            "DELETE", "/apis/monarch.pytorch.org/v1alpha1/namespaces/train/monarchmeshes/replica0abc1231", None, ""
        )
    else:
        for name in api.names("pods"):
            assert api.names("secrets") == [JOB]
            api.delete_pod(name)
    assert not api.objects


def test_everything_goes_with_the_pod_of_the_controller(api, make, provision):
    controller = api.put("pods", {"metadata": {"name": "controller"}, "spec": {}})
    environ = {POD_NAME_VARIABLE: "controller", POD_UID_VARIABLE: controller["metadata"]["uid"]}
    make(environ, provision=provision).submit(asked())
    pods_of(api, provision)
    assert len(api.objects) > 2
    api.delete_pod("controller")
    assert not api.objects


def test_without_a_controller_in_the_cluster_all_objects_of_a_run_are_found_by_its_label(api, make, provision):
    make(provision=provision).submit(asked())
    pods_of(api, provision)
    assert api.objects
    for made in api.objects.values():
        assert made["metadata"]["labels"]["elastic-train/run"] == "run-1"


def test_the_token_is_in_the_secret_alone(api, make, provision):
    make(provision=provision).submit(asked())
    (secret,) = api.all_of("secrets")
    assert secret["stringData"] == {"TOKEN": "s3cret"}
    assert "s3cret" not in repr([*api.all_of("pods"), *api.all_of("monarchmeshes")])


def test_what_is_described_is_what_is_made(api, make, provision):
    import yaml

    queue = make(provision=provision)
    described = list(yaml.safe_load_all(queue.describe(asked())))
    assert "s3cret" not in repr(described)
    assert described[0]["stringData"] == {"TOKEN": "(secret)"}
    queue.submit(asked())
    plural = "pods" if provision == "pods" else "monarchmeshes"
    assert [made["spec"] for made in described[1:]] == [made["spec"] for made in api.all_of(plural)]


def test_a_mesh_takes_the_form_that_its_operator_has(api, make):
    api.bare_meshes = True
    queue = make(provision="monarchmesh")
    job = queue.submit(asked())
    (mesh,) = api.all_of("monarchmeshes")
    assert "containers" in mesh["spec"]["podTemplate"]
    names = operate(api)
    for name in names:
        api.run_pod(name)
    assert queue.look(job).phase is JobPhase.RUNNING
    queue.cancel(job)
    for name in names:
        api.finish(name)
    assert not api.objects


def test_without_monarchs_operator_the_job_is_refused_and_nothing_is_left(api, make):
    api.has_meshes = False
    with pytest.raises(JobRefused, match="install Monarch's operator"):
        make(provision="monarchmesh").submit(asked())
    with pytest.raises(EnvironmentProblem, match="install Monarch's operator"):
        make(provision="monarchmesh").check()
    assert not api.objects


def test_a_mesh_that_was_deleted_has_ended(api, make):
    queue = make(provision="monarchmesh")
    job = queue.submit(asked())
    del api.objects["monarchmeshes", "replica0abc1231"]
    look = queue.look(job)
    assert (look.phase, look.reason) == (JobPhase.ENDED, "the MonarchMesh replica0abc1231 is gone")


def test_two_jobs_do_not_disturb_each_other(api, make):
    queue = make()
    first, second = queue.submit(asked()), queue.submit(asked("replica-0-abc123-2"))
    queue.cancel(first)
    assert api.names("secrets") == [second]
    assert len(api.names("pods")) == 2
    assert queue.look(second).phase is JobPhase.PENDING


def test_a_pod_that_is_deleted_evicted_or_killed_ends_the_job(api, make):
    queue = make()
    job = queue.submit(asked())
    for name in api.names("pods"):
        api.run_pod(name)
    api.delete_pod(f"{JOB}-1")
    assert queue.look(job).reason == f"pod {JOB}-1 is being deleted"
    api.finish(f"{JOB}-1")
    look = queue.look(job)
    assert (look.phase, look.reason) == (JobPhase.ENDED, "1 of its 2 pods gone")
    api.set_status(f"{JOB}-0", {"phase": "Failed", "reason": "Evicted", "message": "low on memory"})
    assert queue.look(job).reason == f"pod {JOB}-0 has ended: Evicted: low on memory"


REFUSALS = {
    "no limits": Failure("POST", "/pods$", 403, "Forbidden", "failed quota: all: must specify limits.cpu"),
    "rights": Failure("POST", "/secrets$", 403, "Forbidden", "cannot create resource"),
    "invalid": Failure("POST", "/pods$", 422, "Invalid", "spec.priorityClassName: no such"),
    "no namespace": Failure("POST", "/secrets$", 404, "NotFound", 'namespaces "train" not found'),
}
SILENCES = {
    "quota": Failure("POST", "/pods$", 403, "Forbidden", "exceeded quota: gpus"),
    "overload": Failure("POST", "/pods$", 429, "TooManyRequests"),
    "server error": Failure("POST", "/pods$", 500, "InternalError"),
    "proxy": Failure("POST", "/pods$", 503, body="<html>no healthy upstream</html>"),
    "conflict": Failure("POST", "/pods$", 409, "Conflict", "cannot be fulfilled on resourcequotas"),
    "secret's owner": Failure("PATCH", "/secrets/", 500, "InternalError"),
}


@pytest.mark.parametrize("name", REFUSALS)
def test_a_refusal_says_why_and_leaves_nothing(api, make, name):
    api.failures.append(replace(REFUSALS[name]))
    with pytest.raises(JobRefused, match=REFUSALS[name].message):
        make().submit(asked())
    assert not api.objects


@pytest.mark.parametrize("name", SILENCES)
def test_a_request_that_fails_otherwise_may_be_tried_again_and_leaves_nothing(api, make, name):
    api.failures.append(replace(SILENCES[name]))
    queue = make()
    with pytest.raises(QueueUnreachable, match=str(SILENCES[name].status)):
        queue.submit(asked())
    assert not api.objects
    queue.submit(asked())


def test_a_second_pod_that_is_refused_takes_the_first_with_it(api, make):
    api.failures.append(Failure("POST", "/pods$", 403, "Forbidden", "exceeded quota", times=0))
    create = api.answer

    def after_the_first(method: str, target: str, body: Any, kind: str) -> Any:
        answer = create(method, target, body, kind)
        if method == "POST" and "/pods" in target:
            api.failures[0].times = 1
        return answer

    api.answer = after_the_first
    with pytest.raises(QueueUnreachable, match=r"waiting for quota: .*exceeded quota"):
        make().submit(asked())
    assert ("create", "pods") in api.used
    assert not api.objects


def test_another_runs_job_of_the_same_name_is_left_alone(api, make):
    queue = make()
    queue.submit(asked())
    with pytest.raises(JobRefused, match="already exists"):
        queue.submit(asked())
    assert len(api.objects) == 3


LOOKS = {
    "gone": Failure("GET", "/pods$", 410, "Expired", "too old resource version"),
    "proxy": Failure("GET", "/pods$", 404, body="404 page not found"),
    "server error": Failure("GET", "/pods$", 500, "InternalError"),
    "rights": Failure("GET", "/pods$", 403, "Forbidden"),
    "nonsense": Failure("GET", "/pods$", 200, body="<html>log in here</html>"),
}


@pytest.mark.parametrize("name", LOOKS)
def test_a_failed_look_says_nothing_of_the_job(api, make, name):
    queue = make()
    job = queue.submit(asked())
    api.failures.append(replace(LOOKS[name]))
    with pytest.raises(QueueUnreachable):
        queue.look(job)
    assert queue.look(job).phase is JobPhase.PENDING


def test_a_server_that_never_answers_or_is_not_there_is_unreachable(api, make, monkeypatch):
    queue = make()
    job = queue.submit(asked())
    monkeypatch.setattr(kubernetes_api._raw, "__defaults__", ((1.0, 0.2),))
    api.failures.append(Failure("GET", "/pods$"))
    with pytest.raises(QueueUnreachable, match="does not answer"):
        queue.look(job)
    with pytest.raises(QueueUnreachable, match="does not answer"):
        make(context="wrong").cancel(job)


def test_what_pods_printed_is_kept_when_the_job_is_cancelled(api, make, tmp_path):
    queue = make()
    job = queue.submit(asked())
    api.logs[f"{JOB}-0"] = "no accelerator here\n"
    queue.cancel(job)
    assert (tmp_path / "logs" / f"{JOB}-0.log").read_text() == "no accelerator here\n"
    assert not (tmp_path / "logs" / f"{JOB}-1.log").exists()
    assert not api.objects


def test_a_cancel_that_fails_says_so(api, make):
    queue = make()
    job = queue.submit(asked())
    api.failures.append(Failure("DELETE", "/pods$", 500, "InternalError"))
    with pytest.raises(QueueUnreachable):
        queue.cancel(job)
    queue.cancel(job)
    assert not api.objects


def test_a_forbidden_cancel_is_a_refusal_and_still_deletes_the_secret(api, make):
    queue = make()
    job = queue.submit(asked())
    api.failures.append(Failure("DELETE", "/pods$", 403, "Forbidden", "cannot deletecollection"))
    with pytest.raises(JobRefused, match="cannot deletecollection"):
        queue.cancel(job)
    assert not api.objects


def test_the_check_sends_every_change_of_a_job_and_stores_nothing(api, make, provision):
    queue = make(provision=provision)
    queue.check()
    rehearsed = set(api.used)
    assert not api.objects
    api.used.clear()
    job = queue.submit(asked())
    queue.look(job)
    queue.cancel(job)
    assert rehearsed == set(api.used) - {("get", "pods/log")}


def test_the_template_is_read_once(api, make, tmp_path):
    file = tmp_path / "pod.yaml"
    file.write_text("spec: {runtimeClassName: nvidia}", encoding="utf-8")
    queue = make(pod_template=str(file))
    file.unlink()
    queue.submit(asked())
    assert [pod["spec"]["runtimeClassName"] for pod in api.all_of("pods")] == ["nvidia"] * 2
    with pytest.raises(EnvironmentProblem, match=r'pod\.yaml" cannot be read'):
        make(pod_template=str(file))


def test_a_sidecar_that_restarts_does_not_end_the_job(api, make):
    queue = make()
    job = queue.submit(asked(hosts=1))
    restarted = {"name": "proxy", "state": {"running": {}}, "lastState": {"terminated": {"exitCode": 1}}}
    api.set_status(f"{JOB}-0", {"phase": "Running", "containerStatuses": [restarted]})
    assert queue.look(job).phase is JobPhase.RUNNING


def test_the_check_tells_what_is_missing(api, make, tmp_path, monkeypatch):
    make().check()
    api.failures.append(Failure("GET", "/pods$", 403, "Forbidden", "cannot list resource"))
    with pytest.raises(EnvironmentProblem, match=r"namespace train: .*cannot list resource"):
        make().check()
    api.token = "another"
    queue = make()
    api.token = "new"
    with pytest.raises(EnvironmentProblem, match="401"):
        queue.check()
    with pytest.raises(EnvironmentProblem, match="does not answer"):
        make(context="wrong").check()
    with pytest.raises(EnvironmentProblem, match=r"scheduler\.kubernetes\.kubeconfig"):
        make(context="nobody").check()
    with pytest.raises(EnvironmentProblem, match=r"scheduler\.kubernetes\.kubeconfig"):
        make(kubeconfig=str(tmp_path / "none")).check()
    monkeypatch.setitem(sys.modules, "kubernetes", None)
    with pytest.raises(EnvironmentProblem, match=r"pip install 'kubernetes>=37,<38'"):
        make().check()


def test_nothing_global_of_the_client_is_changed(make):
    from kubernetes import client

    before = client.Configuration.get_default_copy().host
    make().check()
    assert client.Configuration.get_default_copy().host == before
