"""Jobs in a Kubernetes namespace, as its API server sees them."""

import fcntl
import json
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from elastic_train.config import EnvironmentProblem
from elastic_train.config.scheduler.kubernetes_schema import KubernetesConfig
from elastic_train.orchestrator.patience import is_outage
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
def make_queue(api: KubeApi, tmp_path: Path) -> MakeQueue:
    def make_queue(environ: dict[str, str] | None = None, **settings: Any) -> KubernetesQueue:
        file = str(api.kubeconfig(tmp_path / "kubeconfig"))
        fields = {"image": "image:1", "namespace": "train", "kubeconfig": file, "context": "here"}
        config = KubernetesConfig(**(fields | settings))
        return KubernetesQueue(config, run="run_1", logs=tmp_path / "logs", environ=environ or {})

    return make_queue


@pytest.fixture(params=["pods", "monarchmesh"])
def provision(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def job_request(name: str = JOB, hosts: int = 2) -> JobRequest:
    return JobRequest(name=name, hosts=hosts, command=("python3", "-m", "worker"), environment={"TOKEN": "s3cret"})


def operate(api: KubeApi) -> list[str]:
    """Make the pods of every MonarchMesh, as Monarch's operator does; their names."""
    names = []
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
            names.append(f"{name}-{part}")
    return names


def pods_of(api: KubeApi, provision: str) -> list[str]:
    return operate(api) if provision == "monarchmesh" else api.names("pods")


def test_a_job_is_pending_then_runs_and_ends_when_cancelled(api, make_queue, provision):
    queue = make_queue(provision=provision)
    job = queue.submit(job_request())
    assert queue.look(job).phase is JobPhase.PENDING
    names = pods_of(api, provision)
    assert len(names) == 2
    api.run_pod(names[0], "n0")
    assert queue.look(job).phase is JobPhase.PENDING
    api.run_pod(names[1], "n1")
    status = queue.look(job)
    assert (status.phase, status.hosts) == (JobPhase.RUNNING, ("n0", "n1"))
    queue.cancel(job)
    for name in names:
        api.finish(name)
    assert not api.objects
    assert queue.look(job).phase is JobPhase.ENDED
    queue.cancel(job)


def test_the_secret_goes_with_the_pods_however_they_are_deleted(api, make_queue, provision):
    make_queue(provision=provision).submit(job_request())
    if provision == "monarchmesh":
        api.answer(
            "DELETE", "/apis/monarch.pytorch.org/v1alpha1/namespaces/train/monarchmeshes/replica0abc1231", None, ""
        )
    else:
        for name in api.names("pods"):
            assert api.names("secrets") == [JOB]
            api.delete_pod(name)
    assert not api.objects


def test_everything_goes_with_the_pod_of_the_controller(api, make_queue, provision):
    controller = api.put("pods", {"metadata": {"name": "controller"}, "spec": {}})
    environ = {POD_NAME_VARIABLE: "controller", POD_UID_VARIABLE: controller["metadata"]["uid"]}
    make_queue(environ, provision=provision).submit(job_request())
    pods_of(api, provision)
    assert len(api.objects) > 2
    api.delete_pod("controller")
    assert not api.objects


def test_without_a_controller_in_the_cluster_all_objects_of_a_run_are_found_by_its_label(api, make_queue, provision):
    make_queue(provision=provision).submit(job_request())
    pods_of(api, provision)
    assert api.objects
    for resource in api.objects.values():
        assert resource["metadata"]["labels"]["elastic-train/run"] == "run-1"


def test_the_token_is_in_the_secret_alone(api, make_queue, provision):
    make_queue(provision=provision).submit(job_request())
    (secret,) = api.all_of("secrets")
    assert secret["stringData"] == {"TOKEN": "s3cret"}
    assert "s3cret" not in repr([*api.all_of("pods"), *api.all_of("monarchmeshes")])


def test_describe_shows_the_submitted_objects_without_secrets(api, make_queue, provision):
    import yaml

    queue = make_queue(provision=provision)
    described = list(yaml.safe_load_all(queue.describe(job_request())))
    assert "s3cret" not in repr(described)
    assert described[0]["stringData"] == {"TOKEN": "(secret)"}
    queue.submit(job_request())
    plural = "pods" if provision == "pods" else "monarchmeshes"
    assert [resource["spec"] for resource in described[1:]] == [resource["spec"] for resource in api.all_of(plural)]


def test_a_mesh_takes_the_form_that_its_operator_has(api, make_queue):
    api.bare_meshes = True
    queue = make_queue(provision="monarchmesh")
    job = queue.submit(job_request())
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


def test_without_monarchs_operator_the_job_is_refused_and_nothing_is_left(api, make_queue):
    api.has_meshes = False
    with pytest.raises(JobRefused, match="install Monarch's operator"):
        make_queue(provision="monarchmesh").submit(job_request())
    with pytest.raises(EnvironmentProblem, match="install Monarch's operator"):
        make_queue(provision="monarchmesh").check()
    assert not api.objects


def test_a_mesh_that_was_deleted_has_ended(api, make_queue):
    queue = make_queue(provision="monarchmesh")
    job = queue.submit(job_request())
    del api.objects["monarchmeshes", "replica0abc1231"]
    status = queue.look(job)
    assert (status.phase, status.reason) == (JobPhase.ENDED, "the MonarchMesh replica0abc1231 is gone")


def test_two_jobs_do_not_disturb_each_other(api, make_queue):
    queue = make_queue()
    first, second = queue.submit(job_request()), queue.submit(job_request("replica-0-abc123-2"))
    queue.cancel(first)
    assert api.names("secrets") == [second]
    assert len(api.names("pods")) == 2
    assert queue.look(second).phase is JobPhase.PENDING


def test_a_pod_that_is_deleted_evicted_or_killed_ends_the_job(api, make_queue):
    queue = make_queue()
    job = queue.submit(job_request())
    for name in api.names("pods"):
        api.run_pod(name)
    api.delete_pod(f"{JOB}-1")
    assert queue.look(job).reason == f"pod {JOB}-1 is being deleted"
    api.finish(f"{JOB}-1")
    status = queue.look(job)
    assert (status.phase, status.reason) == (JobPhase.ENDED, "1 of its 2 pods gone")
    api.set_status(f"{JOB}-0", {"phase": "Failed", "reason": "Evicted", "message": "low on memory"})
    assert queue.look(job).reason == f"pod {JOB}-0 has ended: Evicted: low on memory"


REFUSALS = {
    "no limits": Failure("POST", "/pods$", 403, "Forbidden", "failed quota: all: must specify limits.cpu"),
    "rights": Failure("POST", "/secrets$", 403, "Forbidden", "cannot create resource"),
    "invalid": Failure("POST", "/pods$", 422, "Invalid", "spec.priorityClassName: no such"),
    "no namespace": Failure("POST", "/secrets$", 404, "NotFound", 'namespaces "train" not found'),
}
TEMPORARY_FAILURES = {
    "quota": Failure("POST", "/pods$", 403, "Forbidden", "exceeded quota: gpus"),
    "overload": Failure("POST", "/pods$", 429, "TooManyRequests"),
    "server error": Failure("POST", "/pods$", 500, "InternalError"),
    "proxy": Failure("POST", "/pods$", 503, body="<html>no healthy upstream</html>"),
    "conflict": Failure("POST", "/pods$", 409, "Conflict", "cannot be fulfilled on resourcequotas"),
    "secret's owner": Failure("PATCH", "/secrets/", 500, "InternalError"),
}


@pytest.mark.parametrize("name", REFUSALS)
def test_a_refusal_says_why_and_leaves_nothing(api, make_queue, name):
    api.failures.append(replace(REFUSALS[name]))
    with pytest.raises(JobRefused, match=REFUSALS[name].message):
        make_queue().submit(job_request())
    assert not api.objects


@pytest.mark.parametrize("name", TEMPORARY_FAILURES)
def test_a_request_that_fails_otherwise_may_be_tried_again_and_leaves_nothing(api, make_queue, name):
    api.failures.append(replace(TEMPORARY_FAILURES[name]))
    queue = make_queue()
    with pytest.raises(QueueUnreachable, match=str(TEMPORARY_FAILURES[name].status)):
        queue.submit(job_request())
    assert not api.objects
    queue.submit(job_request())


def test_a_second_pod_that_is_refused_takes_the_first_with_it(api, make_queue):
    api.failures.append(Failure("POST", "/pods$", 403, "Forbidden", "exceeded quota", times=0))
    create = api.answer

    def after_the_first(method: str, target: str, body: Any, kind: str) -> Any:
        answer = create(method, target, body, kind)
        if method == "POST" and "/pods" in target:
            api.failures[0].times = 1
        return answer

    api.answer = after_the_first
    with pytest.raises(QueueUnreachable, match=r"waiting for quota: .*exceeded quota"):
        make_queue().submit(job_request())
    assert ("create", "pods") in api.used
    assert not api.objects


def test_another_runs_job_of_the_same_name_is_left_alone(api, make_queue):
    queue = make_queue()
    queue.submit(job_request())
    with pytest.raises(JobRefused, match="already exists"):
        queue.submit(job_request())
    assert len(api.objects) == 3


POLL_FAILURES = {
    "gone": Failure("GET", "/pods$", 410, "Expired", "too old resource version"),
    "proxy": Failure("GET", "/pods$", 404, body="404 page not found"),
    "server error": Failure("GET", "/pods$", 500, "InternalError"),
    "rights": Failure("GET", "/pods$", 403, "Forbidden"),
    "nonsense": Failure("GET", "/pods$", 200, body="<html>log in here</html>"),
}


@pytest.mark.parametrize("name", POLL_FAILURES)
def test_a_failed_poll_raises_unreachable_and_keeps_the_job(api, make_queue, name):
    queue = make_queue()
    job = queue.submit(job_request())
    api.failures.append(replace(POLL_FAILURES[name]))
    with pytest.raises(QueueUnreachable):
        queue.look(job)
    assert queue.look(job).phase is JobPhase.PENDING


def test_a_server_that_never_answers_or_is_not_there_is_unreachable(api, make_queue, monkeypatch):
    queue = make_queue()
    job = queue.submit(job_request())
    monkeypatch.setattr(kubernetes_api._raw, "__defaults__", ((1.0, 0.2),))
    api.failures.append(Failure("GET", "/pods$"))
    with pytest.raises(QueueUnreachable, match="does not answer"):
        queue.look(job)
    with pytest.raises(QueueUnreachable, match="does not answer"):
        make_queue(context="wrong").cancel(job)


def test_the_outputs_of_a_job_are_the_logs_of_its_started_pods_by_node(api, make_queue):
    queue = make_queue()
    queue.submit(job_request())
    for index in range(2):
        api.objects["pods", f"{JOB}-{index}"]["spec"]["nodeName"] = f"node{index}"
    api.logs[f"{JOB}-1"] = "no accelerator here\n"
    assert queue.read_outputs(job_request(), ("node0", "node1")) == {"node1": "no accelerator here\n"}


def test_pod_logs_are_saved_when_the_job_is_cancelled(api, make_queue, tmp_path):
    queue = make_queue()
    job = queue.submit(job_request())
    api.logs[f"{JOB}-0"] = "no accelerator here\n"
    queue.cancel(job)
    assert (tmp_path / "logs" / f"{JOB}-0.log").read_text() == "no accelerator here\n"
    assert not (tmp_path / "logs" / f"{JOB}-1.log").exists()
    assert not api.objects


def test_a_failed_cancel_raises_and_can_be_retried(api, make_queue):
    queue = make_queue()
    job = queue.submit(job_request())
    api.failures.append(Failure("DELETE", "/pods/", 500, "InternalError"))
    with pytest.raises(QueueUnreachable):
        queue.cancel(job)
    queue.cancel(job)
    assert not api.objects


def test_a_forbidden_cancel_is_a_refusal_and_still_deletes_the_secret(api, make_queue):
    queue = make_queue()
    job = queue.submit(job_request())
    api.failures.append(Failure("DELETE", "/pods/", 403, "Forbidden", "cannot delete resource"))
    api.failures.append(Failure("DELETE", "/pods$", 403, "Forbidden", "cannot deletecollection"))
    with pytest.raises(JobRefused, match="cannot delete resource"):
        queue.cancel(job)
    assert not api.objects


@pytest.mark.parametrize(
    ("method", "path"),
    [("DELETE", "/(pods|secrets)/"), ("PATCH", "/secrets/")],
    ids=["of the first release", "of today"],
)
def test_a_controller_outside_the_cluster_needs_no_more_than_a_role_of_manifests(api, make_queue, method, path):
    api.failures.append(Failure(method, path, 403, "Forbidden", times=100))
    queue = make_queue()
    queue.check()
    job, other = queue.submit(job_request()), queue.submit(job_request("other", hosts=1))
    queue.cancel(job)
    assert (api.names("secrets"), api.names("pods")) == ([other], ["other-0"])


def test_the_check_sends_every_change_of_a_job_and_stores_nothing(api, make_queue, provision):
    queue = make_queue(provision=provision)
    queue.check()
    rehearsed = set(api.used)
    assert not api.objects
    api.used.clear()
    job = queue.submit(job_request())
    queue.look(job)
    queue.cancel(job)
    assert rehearsed == set(api.used) - {("get", "pods/log")}


def test_the_template_is_read_once(api, make_queue, tmp_path):
    file = tmp_path / "pod.yaml"
    file.write_text("spec: {runtimeClassName: nvidia}", encoding="utf-8")
    queue = make_queue(pod_template=str(file))
    file.unlink()
    queue.submit(job_request())
    assert [pod["spec"]["runtimeClassName"] for pod in api.all_of("pods")] == ["nvidia"] * 2
    with pytest.raises(EnvironmentProblem, match=r'pod\.yaml" cannot be read'):
        make_queue(pod_template=str(file))


def test_a_sidecar_that_restarts_does_not_end_the_job(api, make_queue):
    queue = make_queue()
    job = queue.submit(job_request(hosts=1))
    restarted = {"name": "proxy", "state": {"running": {}}, "lastState": {"terminated": {"exitCode": 1}}}
    api.set_status(f"{JOB}-0", {"phase": "Running", "containerStatuses": [restarted]})
    assert queue.look(job).phase is JobPhase.RUNNING


def test_the_check_tells_what_is_missing(api, make_queue, tmp_path, monkeypatch):
    make_queue().check()
    api.failures.append(Failure("GET", "/pods$", 403, "Forbidden", "cannot list resource"))
    with pytest.raises(EnvironmentProblem, match=r"namespace train: .*cannot list resource"):
        make_queue().check()
    api.token = "another"
    queue = make_queue()
    api.token = "new"
    with pytest.raises(EnvironmentProblem, match="401"):
        queue.check()
    with pytest.raises(EnvironmentProblem, match="does not answer"):
        make_queue(context="wrong").check()
    with pytest.raises(EnvironmentProblem, match=r"scheduler\.kubernetes\.kubeconfig"):
        make_queue(context="nobody").check()
    with pytest.raises(EnvironmentProblem, match=r"scheduler\.kubernetes\.kubeconfig"):
        make_queue(kubeconfig=str(tmp_path / "none")).check()
    monkeypatch.setitem(sys.modules, "kubernetes", None)
    with pytest.raises(EnvironmentProblem, match=r"pip install 'kubernetes>=37,<38'"):
        make_queue().check()


def test_only_a_request_that_is_put_off_is_repeated_and_only_a_few_times(api, make_queue, monkeypatch):
    monkeypatch.setattr("elastic_train.orchestrator.scheduler.kubernetes.api._LONGEST_PAUSE_S", 0.001)
    api.retry_after = "3600"
    api.failures.append(Failure("POST", "/pods$", 429, "TooManyRequests", times=3))
    make_queue().check()

    for status, attempts, passes in [(429, 4, True), (503, 1, True), (403, 1, False)]:
        api.failures[:] = [failure := Failure("POST", "/pods$", status, times=10)]
        with pytest.raises(EnvironmentProblem, match=str(status)) as raised:
            make_queue().check()
        assert (10 - failure.times, is_outage(raised.value)) == (attempts, passes)


def test_a_program_for_credentials_that_hangs_is_given_up(api, tmp_path, monkeypatch):
    status = {"token": api.token, "expirationTimestamp": "2000-01-01T00:00:00Z"}
    version = "client.authentication.k8s.io/v1"
    (answer := tmp_path / "answer").write_text(
        json.dumps({"apiVersion": version, "kind": "ExecCredential", "status": status})
    )
    content = json.loads((file := api.kubeconfig(tmp_path / "kubeconfig")).read_text())
    for user in content["users"]:
        user["user"] = {"exec": {"apiVersion": version, "command": "flock", "args": [str(answer), "cat", str(answer)]}}
    file.write_text(json.dumps(content))
    settings = KubernetesConfig(image="image:1", namespace="train", kubeconfig=str(file), context="here")
    client = kubernetes_api.KubernetesApi(settings, {})
    assert client.list_pods("a=b") == []

    monkeypatch.setattr(kubernetes_api, "_LOGIN_S", 0.05)
    with answer.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(kubernetes_api.ApiFailed, match=r"could not be renewed: .* given none within 0\.05 s"):
            client.list_pods("a=b")
        with pytest.raises(EnvironmentProblem, match=r"cannot be read .* given none within"):
            kubernetes_api.KubernetesApi(settings, {})


def test_nothing_global_of_the_client_is_changed(make_queue):
    from kubernetes import client

    before = client.Configuration.get_default_copy().host
    make_queue().check()
    assert client.Configuration.get_default_copy().host == before
