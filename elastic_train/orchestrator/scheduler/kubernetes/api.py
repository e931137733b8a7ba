"""Requests to a Kubernetes API server, through the official client, with the credentials of one run.

The client's global state is not touched. Objects are plain dictionaries in the server's format.

A proxy or an admission webhook may answer instead of the server. So the models at the end of this file validate every
field that the scheduler reads.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Annotated, Any, NamedTuple, TypeVar

from pydantic import BaseModel, ConfigDict, Field, ValidationError
from pydantic.alias_generators import to_camel

from elastic_train.config import EnvironmentProblem
from elastic_train.config.scheduler.kubernetes_schema import KubernetesConfig
from elastic_train.config.scheduler.kubernetes_template import WORKER
from elastic_train.futures import in_daemon_thread
from elastic_train.net.bounded_json import parse_json
from elastic_train.orchestrator.scheduler.kubernetes.objects import MESH_GROUP, MESH_PLURAL, MESH_VERSION, Object

T = TypeVar("T")

MISSING = (
    'scheduler.kind = "kubernetes" needs the Kubernetes client, which is not installed: '
    "pip install 'kubernetes>=37,<38'"
)

_TIMEOUT_S = (4.0, 10.0)
"""To connect, and for each piece of an answer."""
_LOG_TIMEOUT_S = (4.0, 4.0)
_LOGIN_S = 300.0
"""A user may have to log in with a browser."""
_BUSY_RETRIES = 3
_LONGEST_PAUSE_S = 8.0
_LOG_LINES = 5000
_LOG_BYTES = 8 << 20
_ALL = "All"
"""The only value of dryRun."""
ANSWER_LIMIT = 64 << 20
"""Bytes of an object, or of the list of a run's pods."""


class ApiFailed(Exception):
    """A request was refused or got no response."""

    def __init__(self, status: int, reason: str, text: str) -> None:
        """
        Args:
            status: HTTP's; 0: there was no answer.
            reason: the API server's reason, such as AlreadyExists.
        """
        super().__init__(text)
        self.status = status
        self.reason = reason


class _MeshPath(NamedTuple):
    group: str
    version: str
    namespace: str
    plural: str


class KubernetesApi:
    """One namespace of a cluster."""

    def __init__(self, settings: KubernetesConfig, environ: Mapping[str, str] = os.environ) -> None:
        """Read the credentials; send no request yet.

        Raises:
            EnvironmentProblem: there is no client, or there are no credentials.
        """
        try:
            from kubernetes import client
        except ImportError as error:
            raise EnvironmentProblem(MISSING) from error
        self._namespace = settings.namespace
        self._client: Any = client.ApiClient(_configuration(settings, environ))
        # Objects are dictionaries here, which the client takes as well as its own types, but does not declare.
        self._core: Any = client.CoreV1Api(self._client)
        self._custom: Any = client.CustomObjectsApi(self._client)
        self._is_dry = False

    def dry(self) -> KubernetesApi:
        """Return a view whose changes the server checks, but does not store."""
        view = copy.copy(self)
        view._is_dry = True
        return view

    @property
    def server(self) -> str:
        """The API server's URL."""
        return str(self._client.configuration.host)

    def list_pods(self, selector: str) -> list[Object]:
        """List matching pods, uncached. A cached list could miss a new pod."""
        with _translate_errors():
            response = self._core.list_namespaced_pod(self._namespace, label_selector=selector, **_raw())
            return list(_validate(_PodList, _read_object(response)).get("items", ()))

    def create_pod(self, pod: Object) -> Object:
        """Create a pod and return it."""
        from kubernetes.client.exceptions import ApiException

        with _translate_errors():
            # Not create_namespaced_pod: the server must judge the template's fields, which may be newer than the
            # client. Without Strict it would drop a misspelled one.
            request = self._client.param_serialize(
                "POST",
                f"/api/v1/namespaces/{self._namespace}/pods",
                query_params=[("fieldValidation", "Strict"), *([("dryRun", _ALL)] if self._is_dry else [])],
                header_params={"Accept": "application/json", "Content-Type": "application/json"},
                body=pod,
                auth_settings=["BearerToken"],
            )
            response = self._client.call_api(*request, _request_timeout=_TIMEOUT_S)
            if not 200 <= response.status < 300:
                response.read()
                raise ApiException(http_resp=response)
            return _validate(_Stored, _read_object(response.response))

    def create_secret(self, secret: Object) -> Object:
        """Create a Secret and return it."""
        with _translate_errors():
            response = self._core.create_namespaced_secret(self._namespace, secret, **self._write_options())
            return _validate(_Stored, _read_object(response))

    def patch_secret(self, name: str, change: Object) -> None:
        """Apply a merge patch, which replaces lists as a whole."""
        with _translate_errors():
            response = self._core.patch_namespaced_secret(
                name, self._namespace, change, _content_type="application/merge-patch+json", **self._write_options()
            )
            _read_object(response)

    def delete_pod(self, name: str, grace_s: int) -> None:
        """Delete a pod."""
        with _translate_errors():
            options = self._write_options()
            _read_object(
                self._core.delete_namespaced_pod(name, self._namespace, grace_period_seconds=grace_s, **options)
            )

    def delete_secret(self, name: str) -> None:
        """Delete a Secret."""
        with _translate_errors():
            _read_object(self._core.delete_namespaced_secret(name, self._namespace, **self._write_options()))

    def delete_pods(self, selector: str, grace_s: int) -> None:
        """Delete matching pods, if any."""
        with _translate_errors():
            response = self._core.delete_collection_namespaced_pod(
                self._namespace, label_selector=selector, grace_period_seconds=grace_s, **self._write_options()
            )
            _read_object(response)

    def delete_secrets(self, selector: str) -> None:
        """Delete matching Secrets, if any."""
        with _translate_errors():
            response = self._core.delete_collection_namespaced_secret(
                self._namespace, label_selector=selector, **self._write_options()
            )
            _read_object(response)

    def read_log(self, pod: str) -> str:
        """Return the tail of a pod's log."""
        with _translate_errors():
            response = self._core.read_namespaced_pod_log(
                pod,
                self._namespace,
                container=WORKER,
                tail_lines=_LOG_LINES,
                limit_bytes=_LOG_BYTES,
                **_raw(_LOG_TIMEOUT_S),
            )
            return str(response.data.decode(errors="replace"))

    def read_mesh(self, name: str) -> Object:
        """Read a MonarchMesh."""
        with _translate_errors():
            return _validate(
                _Mesh, _read_object(self._custom.get_namespaced_custom_object(*self._mesh_path, name, **_raw()))
            )

    def create_mesh(self, mesh: Object) -> Object:
        """Create a MonarchMesh and return it."""
        with _translate_errors():
            # Otherwise the server drops unknown fields, such as a podTemplate of another form.
            response = self._custom.create_namespaced_custom_object(
                *self._mesh_path, mesh, field_validation="Strict", **self._write_options()
            )
            return _validate(_Stored, _read_object(response))

    def delete_mesh(self, name: str) -> None:
        """Delete a MonarchMesh and its pods."""
        with _translate_errors():
            _read_object(self._custom.delete_namespaced_custom_object(*self._mesh_path, name, **self._write_options()))

    def _write_options(self) -> dict[str, Any]:
        """Return the options of a request that changes something."""
        return _raw() | ({"dry_run": _ALL} if self._is_dry else {})

    @property
    def _mesh_path(self) -> _MeshPath:
        return _MeshPath(MESH_GROUP, MESH_VERSION, self._namespace, MESH_PLURAL)


def _configuration(settings: KubernetesConfig, environ: Mapping[str, str]) -> Any:
    """
    Raises:
        EnvironmentProblem: there are no credentials, or they cannot be read.
    """
    from kubernetes import client
    from kubernetes import config as kubernetes_config

    config: Any = kubernetes_config

    class Configuration(client.Configuration):
        def get_api_key_with_prefix(self, identifier: str, alias: str | None = None) -> str | None:
            return _log_in(partial(super().get_api_key_with_prefix, identifier, alias))

    configuration = Configuration()
    file = settings.kubeconfig or environ.get("KUBECONFIG", "")
    try:
        if not (settings.kubeconfig or settings.context) and "KUBERNETES_SERVICE_HOST" in environ:
            config.load_incluster_config(configuration)
        else:
            path = str(Path(file).expanduser()) if file else None
            _log_in(partial(config.load_kube_config, path, settings.context or None, configuration))
    except (config.ConfigException, OSError, ValueError, KeyError, TypeError) as error:
        raise EnvironmentProblem(
            f"the cluster's credentials cannot be read ({error}): set scheduler.kubernetes.kubeconfig and .context, "
            "or run in a pod with a service account"
        ) from error
    configuration.retries = _retry_if_busy()
    return configuration


def _log_in(call: Callable[[], T]) -> T:
    """Limit the time of a call that may run a kubeconfig's program for credentials. The client would wait for ever."""
    from kubernetes.config import ConfigException

    try:
        return in_daemon_thread(call).result(_LOGIN_S)
    except TimeoutError:
        raise ConfigException(f"the kubeconfig's program has given none within {_LOGIN_S:g} s") from None


def _retry_if_busy() -> Any:
    """Return the rule that repeats a request which the server has put off. The caller handles every other failure."""
    from urllib3 import Retry

    class RetryIfBusy(Retry):
        # Only this status says that nothing was done, so that a request that creates something may be repeated too.
        RETRY_AFTER_STATUS_CODES = frozenset([429])

        def parse_retry_after(self, retry_after: str) -> float:
            return min(super().parse_retry_after(retry_after), _LONGEST_PAUSE_S)

    return RetryIfBusy(
        _BUSY_RETRIES, connect=False, read=False, redirect=False, other=0, allowed_methods=None, raise_on_status=False
    )


def _raw(timeout_s: tuple[float, float] = _TIMEOUT_S) -> dict[str, Any]:
    return {"_preload_content": False, "_request_timeout": timeout_s}


def _read_object(response: Any) -> Object:
    """Read a response. Raises ValueError."""
    with response:
        body = response.read(ANSWER_LIMIT + 1)
    if len(body) > ANSWER_LIMIT:
        raise ValueError(f"it has more than {ANSWER_LIMIT} bytes")
    if not isinstance(parsed := parse_json(body), dict):
        raise ValueError("it is not a JSON object")
    return parsed


@contextmanager
def _translate_errors() -> Iterator[None]:
    """
    Raises:
        ApiFailed: the request or its response failed in any way.
    """
    from kubernetes.client.exceptions import ApiException
    from kubernetes.config import ConfigException
    from urllib3.exceptions import HTTPError

    try:
        yield
    except ApiException as error:
        reason, message = _status_of(error)
        raise ApiFailed(error.status or 0, reason, f"the API server says {error.status} {reason}: {message}") from error
    except (HTTPError, OSError) as error:
        raise ApiFailed(0, "", f"the API server does not answer: {error}") from error
    except ConfigException as error:
        raise ApiFailed(0, "", f"the credentials could not be renewed: {error}") from error
    except (ValueError, LookupError, TypeError) as error:
        raise ApiFailed(0, "", f"the response is not from an API server: {error}") from error


class _ErrorStatus(NamedTuple):
    reason: str
    message: str


def _status_of(error: Any) -> _ErrorStatus:
    """Return the reason and message of a refusal, which may come from a proxy."""
    try:
        status = parse_json(error.body)
        return _ErrorStatus(str(status["reason"]), str(status["message"]))
    except (ValueError, KeyError, TypeError):
        return _ErrorStatus(str(error.reason or ""), " ".join(str(error.body or "").split())[:200])


class _Model(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, extra="allow", strict=True, defer_build=True)


class _Metadata(_Model):
    name: Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9.-]*$", max_length=253)]
    """It becomes the name of a log file."""
    uid: str
    labels: dict[str, str] | None = None


class _Explained(_Model):
    reason: str | None = None
    message: str | None = None


class _ContainerState(_Model):
    waiting: _Explained | None = None
    terminated: _Explained | None = None


class _Container(_Model):
    state: _ContainerState | None = None
    last_state: _ContainerState | None = None


class _PodStatus(_Explained):
    phase: str | None = None
    conditions: list[_Explained] | None = None
    init_container_statuses: list[_Container] | None = None
    container_statuses: list[_Container] | None = None


class _PodSpec(_Model):
    node_name: str | None = None


class _Stored(_Model):
    metadata: _Metadata


class _Pod(_Stored):
    spec: _PodSpec | None = None
    status: _PodStatus | None = None


class _PodList(_Model):
    items: list[_Pod] | None


class _MeshSpec(_Model):
    replicas: Annotated[int, Field(ge=0, lt=1 << 31)]


class _Mesh(_Stored):
    spec: _MeshSpec


def _validate(model: type[_Model], response: object) -> Object:
    """Return a response without its null fields. Raises ValueError if it does not fit the model."""
    try:
        return model.model_validate(response).model_dump(by_alias=True, exclude_none=True)
    except ValidationError as error:
        first = error.errors()[0]
        # Not chained: pydantic's message quotes the input, which may be a Secret.
        raise ValueError(f"{'.'.join(map(str, first['loc'])) or 'its body'}: {first['msg']}") from None
