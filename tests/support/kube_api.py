"""A Kubernetes API server for tests, on loopback, that keeps objects as a real one does; pods do what the test says.

It knows what elastic_train uses: names that are taken (409) or absent (404), labels by which objects are listed and
deleted, bodies that are validated, patches, pods that are deleted with a grace, objects that go with their owners. It
does no watch, since no client asks for one.
"""

import contextlib
import json
import re
import socket
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import kubernetes_validate

from elastic_train.orchestrator.addresses import ReservedPort
from scripts.testbed.namespaces import enter

Object = dict[str, Any]

SCHEMA = "1.37"
_PATH = re.compile(
    r"/(?:api/v1|apis/(?P<group>[^/]+)/[^/]+)/namespaces/(?P<ns>[^/]+)/(?P<plural>[a-z]+)(?:/(?P<name>[^/]+))?(?P<sub>/log)?"
)
_LABEL = re.compile(r"([A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?)?")
_NAME = re.compile(r"[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?")
_UID = re.compile(r'(?<="uid": ")[0-9a-f-]{36}(?=")')
_MESH_NAME = re.compile(r"[a-z][a-z0-9]{0,62}")


@dataclass
class Failure:
    """What some requests are answered instead of being carried out."""

    method: str
    path: str
    status: int = 0
    """0: nothing at all."""
    reason: str = ""
    message: str = "injected"
    times: int = 1
    body: str | None = None
    """Instead of a Status, as a proxy answers."""


@dataclass
class KubeApi:
    """The server, for as long as it is served."""

    port: int = 0
    refusing_port: int = 0
    """Of the context "wrong"; nothing listens there."""
    token: str = "let-me-in"
    bare_meshes: bool = False
    """Whether a MonarchMesh's podTemplate is a pod's spec alone, as one form of Monarch's operator has it."""
    has_meshes: bool = True
    """Whether Monarch's operator is installed."""
    objects: dict[tuple[str, str], Object] = field(default_factory=dict)
    logs: dict[str, str] = field(default_factory=dict)
    used: list[tuple[str, str]] = field(default_factory=list)
    """Verb and resource of each request, as a Role has them."""
    failures: list[Failure] = field(default_factory=list)
    retry_after: str = ""
    """The header of that name in each error."""
    on_deletion: Callable[[str], None] | None = None
    """Told the name of a pod that is to end; without it, ``finish`` ends it."""
    changed: threading.Condition = field(default_factory=threading.Condition)
    closing: threading.Event = field(default_factory=threading.Event)
    _version: int = 0

    def kubeconfig(self, file: Path) -> Path:
        """Write how it is reached."""
        content = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "wrong",
            "contexts": [
                {"name": "here", "context": {"cluster": "here", "user": "me"}},
                {"name": "wrong", "context": {"cluster": "nowhere", "user": "me"}},
            ],
            "clusters": [
                {"name": "here", "cluster": {"server": f"http://127.0.0.1:{self.port}"}},
                {"name": "nowhere", "cluster": {"server": f"http://127.0.0.1:{self.refusing_port}"}},
            ],
            "users": [{"name": "me", "user": {"token": self.token}}],
        }
        file.write_text(json.dumps(content))
        return file

    def all_of(self, plural: str) -> list[Object]:
        """Copies of all objects of a kind."""
        with self.changed:
            return [
                json.loads(json.dumps(resource))
                for (kind, _), resource in sorted(self.objects.items())
                if kind == plural
            ]

    def names(self, plural: str) -> list[str]:
        return [resource["metadata"]["name"] for resource in self.all_of(plural)]

    def put(self, plural: str, resource: Object) -> Object:
        """Keep an object, as the server does."""
        with self.changed:
            resource = json.loads(json.dumps(resource))
            resource["metadata"].setdefault("uid", str(uuid.uuid4()))
            self._version += 1
            resource["metadata"]["resourceVersion"] = str(self._version)
            if plural == "pods":
                resource.setdefault("status", {"phase": "Pending"})
            self.objects[plural, resource["metadata"]["name"]] = resource
            self.changed.notify_all()
            return resource

    def update(self, plural: str, name: str, change: Callable[[Object], None]) -> None:
        """Let something happen to an object."""
        with self.changed:
            change(self.objects[plural, name])
            self.put(plural, self.objects[plural, name])

    def run_pod(self, name: str, node: str = "node-1") -> None:
        """The pod is scheduled, and its container runs."""

        def change(pod: Object) -> None:
            pod["spec"]["nodeName"] = node
            pod["status"] = {
                "phase": "Running",
                "conditions": [{"type": "Ready", "status": "True"}],
                "containerStatuses": [{"name": "worker", "state": {"running": {}}}],
            }

        self.update("pods", name, change)

    def set_status(self, name: str, status: Object) -> None:
        self.update("pods", name, lambda pod: pod.update(status=status))

    def end_pod(self, name: str, status: Object) -> None:
        """Its container has ended: it is gone if it was to be deleted, however lately, else it keeps that status."""
        with self.changed:
            pod = self.objects.get(("pods", name))
            if pod is not None and "deletionTimestamp" not in pod["metadata"]:
                self.set_status(name, status)
            else:
                self.finish(name)

    def finish(self, name: str) -> None:
        """A pod that was to be deleted is gone."""
        with self.changed:
            self.objects.pop(("pods", name), None)
            self._collect_garbage()
            self.changed.notify_all()

    def delete_pod(self, name: str, grace: int = 30) -> None:
        """As a user does with kubectl."""
        with self.changed:
            self._delete("pods", name, grace)

    def answer(self, method: str, target: str, body: Any, kind: str) -> tuple[int, Object | str]:
        """What the server says."""
        split = urlsplit(target)
        query = {key: values[0] for key, values in parse_qs(split.query).items()}
        with self.changed:
            for failure in self.failures:
                if failure.times and failure.method == method and re.search(failure.path, split.path):
                    failure.times -= 1
                    if not failure.status:
                        self.changed.wait_for(self.closing.is_set)
                    if failure.body is not None:
                        return failure.status, failure.body
                    return _status(failure.status, failure.reason, failure.message)
            match = _PATH.fullmatch(split.path)
            if match is None or (match["group"] and not self.has_meshes):
                return 404, "404 page not found"
            plural, name = match["plural"], match["name"]
            self._record_use(method, plural, name, bool(match["sub"]))
            is_dry = query.get("dryRun") == "All"
            match method, bool(name):
                case "GET", True if match["sub"]:
                    return (
                        (200, self.logs[name]) if name in self.logs else _status(400, "BadRequest", "waiting to start")
                    )
                case "GET", True:
                    return self._get(plural, name)
                case "GET", False:
                    return 200, {"kind": "List", "metadata": {}, "items": self._listed(plural, query)}
                case "POST", False:
                    return self._create(plural, body, query)
                case "PATCH" | "DELETE", True if is_dry:
                    return self._get(plural, name)
                case "DELETE", False if is_dry:
                    return 200, {"kind": "Status", "status": "Success"}
                case "PATCH", True:
                    return self._patch(plural, name, body, kind)
                case "DELETE", True:
                    if (plural, name) not in self.objects:
                        return _absent(plural, name)
                    self._delete(plural, name, int(query.get("gracePeriodSeconds", 30)))
                    return 200, {"kind": "Status", "status": "Success"}
                case "DELETE", False:
                    for resource in self._listed(plural, query):
                        self._delete(plural, resource["metadata"]["name"], int(query.get("gracePeriodSeconds", 30)))
                    return 200, {"kind": "Status", "status": "Success"}
        return _status(405, "MethodNotAllowed", "the server does not allow this method on the requested resource")

    def _record_use(self, method: str, plural: str, name: str | None, is_log: bool) -> None:
        verb = {"POST": "create", "PATCH": "patch"}.get(method, "")
        verb = verb or (("get" if name else "list") if method == "GET" else ("delete" if name else "deletecollection"))
        self.used.append((verb, f"{plural}/log" if is_log else plural))

    def _get(self, plural: str, name: str) -> tuple[int, Object]:
        resource = self.objects.get((plural, name))
        return (200, resource) if resource is not None else _absent(plural, name)

    def _listed(self, plural: str, query: dict[str, str]) -> list[Object]:
        wanted = dict(part.split("=", 1) for part in query.get("labelSelector", "").split(",") if part)
        return [
            resource
            for (kind, _), resource in sorted(self.objects.items())
            if kind == plural and wanted.items() <= resource["metadata"].get("labels", {}).items()
        ]

    def _create(self, plural: str, body: Object, query: dict[str, str]) -> tuple[int, Object]:
        name = body["metadata"]["name"]
        if (plural, name) in self.objects:
            return _status(409, "AlreadyExists", f'{plural} "{name}" already exists')
        if problem := self._problem(plural, body, query.get("fieldValidation") == "Strict"):
            return _status(422, "Invalid", f'{plural} "{name}" is invalid: {problem}')
        if query.get("dryRun") == "All":
            return 201, body | {"metadata": body["metadata"] | {"uid": str(uuid.uuid4())}}
        return 201, self.put(plural, body)

    def _problem(self, plural: str, body: Object, is_strict: bool) -> str:
        metadata = body["metadata"]
        names = _MESH_NAME if plural == "monarchmeshes" else _NAME
        if not names.fullmatch(metadata["name"]):
            return "metadata.name: Invalid value"
        if wrong := [value for value in metadata.get("labels", {}).values() if not _LABEL.fullmatch(value)]:
            return f"metadata.labels: Invalid value: {wrong[0]}"
        if plural == "monarchmeshes":
            template = body["spec"]["podTemplate"]
            if self.bare_meshes != ("containers" in template):
                # Without Strict what is unknown is dropped, and then the containers are missing all the same.
                return f"spec.podTemplate: {'unknown field metadata' if is_strict else 'Required value: containers'}"
            pod = {"metadata": {}, "spec": template} if self.bare_meshes else template
            body = {"apiVersion": "v1", "kind": "Pod", **pod}
        return _schema_problem(_UID.sub(str(uuid.UUID(int=0)), json.dumps(body)))

    def _patch(self, plural: str, name: str, body: Object, kind: str) -> tuple[int, Object]:
        if kind != "application/merge-patch+json":
            return _status(415, "UnsupportedMediaType", f"no {kind} here")
        if (plural, name) not in self.objects:
            return _absent(plural, name)
        _merge(self.objects[plural, name], body)
        resource = self.put(plural, self.objects[plural, name])
        self._collect_garbage()
        return 200, resource

    def _delete(self, plural: str, name: str, grace: int) -> None:
        resource = self.objects[plural, name]
        is_running = plural == "pods" and "nodeName" in resource["spec"] and resource["status"]["phase"] == "Running"
        if is_running and grace:
            resource["metadata"] |= {"deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": grace}
            self.put(plural, resource)
            if self.on_deletion is not None:
                self.on_deletion(name)
        else:
            del self.objects[plural, name]
            if plural == "pods" and self.on_deletion is not None:
                self.on_deletion(name)
            self._collect_garbage()
        self.changed.notify_all()

    def _collect_garbage(self) -> None:
        """What has only owners that are gone goes too."""
        while True:
            living = {resource["metadata"]["uid"] for resource in self.objects.values()}
            for (plural, name), resource in list(self.objects.items()):
                owners = resource["metadata"].get("ownerReferences")
                is_ending = "deletionTimestamp" in resource["metadata"]
                if owners and not is_ending and not any(owner["uid"] in living for owner in owners):
                    self._delete(plural, name, 0)
                    break
            else:
                return


@contextlib.contextmanager
def kube_api(namespace: str = "") -> Iterator[KubeApi]:
    """One that serves until the end.

    Args:
        namespace: of the network, in which its loopback is; empty: this process's.
    """
    refusing = ReservedPort("127.0.0.1", 0)
    api = KubeApi(refusing_port=refusing.number)

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        # Head and body are two writes, and the second would wait 40 ms.
        disable_nagle_algorithm = True

        def do_GET(self) -> None:
            self._serve()

        def do_POST(self) -> None:
            self._serve()

        def do_PATCH(self) -> None:
            self._serve()

        def do_DELETE(self) -> None:
            self._serve()

        def log_message(self, format: str, *args: object) -> None:
            return

        def _serve(self) -> None:
            size = int(self.headers.get("Content-Length", 0))
            body = json.loads(self.rfile.read(size)) if size else None
            response: Object | str
            if self.headers.get("Authorization") != f"Bearer {api.token}":
                status, response = _status(401, "Unauthorized", "Unauthorized")
            else:
                status, response = api.answer(self.command, self.path, body, self.headers.get("Content-Type", ""))
            with api.changed:
                raw = (response if isinstance(response, str) else json.dumps(response)).encode()
            with contextlib.suppress(OSError):
                self.send_response(status)
                self.send_header("Content-Length", str(len(raw)))
                if api.retry_after and status >= 400:
                    self.send_header("Retry-After", api.retry_after)
                self.end_headers()
                self.wfile.write(raw)

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler, bind_and_activate=False)
    server.daemon_threads = True
    server.socket.close()
    server.socket = _listen(namespace)
    api.port = server.socket.getsockname()[1]
    serving = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    serving.start()
    try:
        yield api
    finally:
        with api.changed:
            api.closing.set()
            api.changed.notify_all()
        server.shutdown()
        serving.join()
        server.server_close()
        refusing.close()


def wait_until(api: KubeApi, condition: Callable[[], bool], timeout_s: float = 60.0) -> None:
    """Until the server's objects are so."""
    deadline = time.monotonic() + timeout_s
    with api.changed:
        while not condition():
            assert api.changed.wait(deadline - time.monotonic()), "the API server's objects never came to it"


@cache
def _schema_problem(document: str) -> str:
    """Cached, because each validation parses all schemas. Tests send the same objects, but for their owners' uids."""
    try:
        kubernetes_validate.validate(json.loads(document), SCHEMA, strict=True)
    except kubernetes_validate.ValidationError as error:
        return str(error.message)
    return ""


def _listen(namespace: str) -> socket.socket:
    """A socket stays in the namespace in which it was made, and a thread that has entered one ends there."""

    def listen() -> socket.socket:
        if namespace:
            enter(namespace)
        return socket.create_server(("127.0.0.1", 0))

    with ThreadPoolExecutor(max_workers=1) as entered:
        return entered.submit(listen).result()


def _merge(into: Object, change: Object) -> None:
    for key, value in change.items():
        if isinstance(value, dict):
            _merge(into.setdefault(key, {}), value)
        else:
            into[key] = value


def _absent(plural: str, name: str) -> tuple[int, Object]:
    return _status(404, "NotFound", f'{plural} "{name}" not found')


def _status(code: int, reason: str, message: str) -> tuple[int, Object]:
    response = {"kind": "Status", "apiVersion": "v1", "status": "Failure", "code": code, "reason": reason}
    return code, response | {"message": message}
