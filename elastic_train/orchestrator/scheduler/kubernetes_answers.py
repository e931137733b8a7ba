"""Checks the answers of a Kubernetes API server, so that the scheduler can rely on the fields that it reads.

A proxy or an admission webhook may answer in the server's place. A field that is null counts as missing.
"""

from __future__ import annotations

from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field, ValidationError
from pydantic.alias_generators import to_camel

from elastic_train.orchestrator.scheduler.kubernetes_objects import Object


class _Part(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, extra="allow", strict=True, defer_build=True)


class _Metadata(_Part):
    name: Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9.-]*$", max_length=253)]
    """It becomes the name of a log file."""
    uid: str
    labels: dict[str, str] | None = None


class _Explained(_Part):
    reason: str | None = None
    message: str | None = None


class _ContainerState(_Part):
    waiting: _Explained | None = None
    terminated: _Explained | None = None


class _Container(_Part):
    state: _ContainerState | None = None
    last_state: _ContainerState | None = None


class _PodStatus(_Explained):
    phase: str | None = None
    conditions: list[_Explained] | None = None
    init_container_statuses: list[_Container] | None = None
    container_statuses: list[_Container] | None = None


class _PodSpec(_Part):
    node_name: str | None = None


class _Stored(_Part):
    metadata: _Metadata


class _Pod(_Stored):
    spec: _PodSpec | None = None
    status: _PodStatus | None = None


class _PodList(_Part):
    items: list[_Pod] | None


class _MeshSpec(_Part):
    replicas: Annotated[int, Field(ge=0, lt=1 << 31)]


class _Mesh(_Stored):
    spec: _MeshSpec


def checked_pods(answer: object) -> list[Object]:
    """Return the pods of a list. Raises ValueError."""
    return list(_checked(_PodList, answer).get("items", ()))


def checked_object(answer: object) -> Object:
    """Return an object that the server has created. Raises ValueError."""
    return _checked(_Stored, answer)


def checked_mesh(answer: object) -> Object:
    """Return a MonarchMesh. Raises ValueError."""
    return _checked(_Mesh, answer)


def _checked(model: type[_Part], answer: object) -> Object:
    try:
        return model.model_validate(answer).model_dump(by_alias=True, exclude_none=True)
    except ValidationError as error:
        first = error.errors()[0]
        # Not chained: pydantic's message quotes the input, which may be a Secret.
        raise ValueError(f"{'.'.join(map(str, first['loc'])) or 'its body'}: {first['msg']}") from None
