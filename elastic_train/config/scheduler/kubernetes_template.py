"""Reads the user's pod template. The API server checks its fields; this module checks what the merge relies on."""

from __future__ import annotations

import dataclasses
import json
import re
from collections import Counter
from pathlib import Path
from typing import Any

from elastic_train.config.errors import ConfigError
from elastic_train.config.scheduler.kubernetes_schema import KubernetesConfig

TEMPLATE_LIMIT = 128 << 10
"""Bytes of a template, also with its aliases expanded. It must fit a ConfigMap beside the config."""
WORKER, CONTROLLER = "worker", "controller"
"""Names of the main containers."""

MERGE_KEYS = {
    "containers": "name",
    "initContainers": "name",
    "env": "name",
    "volumes": "name",
    "imagePullSecrets": "name",
    "volumeMounts": "mountPath",
}
"""The lists whose entries are merged, each with the field that identifies an entry."""

_OUR_VOLUMES = re.compile(r"config|volume-[0-9]+")
_FORM = "write a Pod, or only its metadata and spec"


def with_template_inside(settings: KubernetesConfig) -> KubernetesConfig:
    """Return the settings with the template's text in place of its path, so that they need no file.

    Raises:
        ConfigError: the file cannot be read, or is not a pod template.
    """
    if not settings.pod_template:
        return settings
    try:
        text = _read(Path(settings.pod_template).expanduser())
        parse_template(text)
    except (OSError, ValueError) as error:
        cause = f"cannot be read: {error.strerror}" if isinstance(error, OSError) else error
        raise ConfigError(f'scheduler.kubernetes.pod_template = "{settings.pod_template}" {cause}') from error
    return dataclasses.replace(settings, pod_template="", pod_template_text=text)


def parse_template(text: str) -> dict[str, Any]:
    """Return a template's ``metadata`` and ``spec``. A main container without a name is called WORKER.

    Raises:
        ValueError: its message continues a sentence that starts with the template's name.
    """
    pod = _document(text)
    if pod.get("kind") == "PodTemplate":
        pod = _mapping(pod, "template")
    if pod.get("kind", "Pod") != "Pod":
        raise ValueError(f"is a {pod['kind']}: {_FORM}")
    if unknown := sorted(pod.keys() - {"apiVersion", "kind", "metadata", "spec", "status"}):
        raise ValueError(f'has "{unknown[0]}" at its top: {_FORM}, with the pod\'s fields below "spec:"')
    metadata, spec = _mapping(pod, "metadata"), _mapping(pod, "spec")
    if unknown := sorted(metadata.keys() - {"name", "generateName", "namespace", "labels", "annotations"}):
        raise ValueError(f"has metadata.{unknown[0]}: only labels and annotations are used, so remove it")
    kept = {field: _mapping(metadata, field) for field in ("labels", "annotations") if field in metadata}
    for field, values in kept.items():
        if wrong := [name for name, value in values.items() if not isinstance(value, str)]:
            raise ValueError(f'has a value that is not text in metadata.{field}, for "{wrong[0]}": put it in quotes')
    for container in _entries(spec, "containers", "spec"):
        container.setdefault("name", WORKER)
    _check_lists(spec, "spec")
    for container in (*spec.get("containers", ()), *spec.get("initContainers", ())):
        _check_container(container)
    _check_names(spec)
    return {"metadata": kept, "spec": spec}


def worker_of(settings: KubernetesConfig) -> dict[str, Any]:
    """Return what the template says of the workers' container. A wrong template is refused where pods are built."""
    try:
        text = with_template_inside(settings).pod_template_text
    except ConfigError:
        return {}
    containers = parse_template(text)["spec"].get("containers", ()) if text else ()
    return next((container for container in containers if container["name"] == WORKER), {})


def _read(file: Path) -> str:
    if file.exists() and not file.is_file():
        raise ValueError("is not a file")
    with file.open("rb") as stream:
        data = stream.read(TEMPLATE_LIMIT + 1)
    if len(data) > TEMPLATE_LIMIT:
        raise ValueError(f"has more than {TEMPLATE_LIMIT:,} bytes: move large values to a ConfigMap")
    try:
        # PowerShell redirects the output of kubectl as UTF-16.
        text = data.decode("utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig")
    except UnicodeDecodeError:
        raise ValueError("is not UTF-8 text: save it as UTF-8") from None
    return text.replace("\r\n", "\n")


def _document(text: str) -> dict[str, Any]:
    """Return the one YAML document as JSON values, without nulls and shared parts."""
    # Imported late: most configs have no template.
    import yaml

    class Loader(yaml.SafeLoader):  # type: ignore[misc]
        """Keeps dates as text, as kubectl does."""

    Loader.add_constructor("tag:yaml.org,2002:timestamp", Loader.construct_scalar)
    try:
        _check_size(list(yaml.compose_all(text, Loader)))
        documents = [document for document in yaml.load_all(text, Loader) if document is not None]
        if len(documents) != 1 or not isinstance(documents[0], dict):
            raise ValueError(f"does not have exactly one YAML mapping: {_FORM}")
        return dict(json.loads(json.dumps(documents[0]), object_hook=_without_nulls))
    except yaml.YAMLError as error:
        cause = " ".join(str(error).replace('"<unicode string>", ', "").split())
        raise ValueError(f"is not YAML: {cause}") from None
    except RecursionError:
        raise ValueError(f"is nested too deeply: {_FORM}") from None
    except TypeError as error:
        raise ValueError(f"has a value that Kubernetes does not take: {error}") from None


def _check_size(nodes: list[Any]) -> None:
    """Refuse YAML nodes that aliases blow up, before any value is built."""
    size = 0
    while nodes:
        node = nodes.pop()
        if (size := size + max(len(node.value), 1)) > TEMPLATE_LIMIT:
            raise ValueError(f"has more than {TEMPLATE_LIMIT:,} characters with its aliases expanded: shorten it")
        if node.id == "mapping":
            nodes += [part for pair in node.value for part in pair]
        elif node.id == "sequence":
            nodes += node.value


def _without_nulls(mapping: dict[str, Any]) -> dict[str, Any]:
    return {field: value for field, value in mapping.items() if value is not None}


def _mapping(parent: dict[str, Any], field: str) -> dict[str, Any]:
    if not isinstance(value := parent.get(field, {}), dict):
        raise ValueError(f'has a "{field}" that is not a mapping: write "key: value" lines below it')
    return value


def _entries(parent: dict[str, Any], field: str, parent_name: str) -> list[dict[str, Any]]:
    entries = parent.get(field, [])
    if not isinstance(entries, list) or not all(isinstance(entry, dict) for entry in entries):
        raise ValueError(
            f'has "{field}" in {parent_name} that is not a list: start each entry with "- {MERGE_KEYS[field]}:"'
        )
    return entries


def _check_lists(parent: dict[str, Any], parent_name: str) -> None:
    for field, key in MERGE_KEYS.items():
        names = [entry.get(key) for entry in _entries(parent, field, parent_name)]
        if not all(isinstance(name, str) for name in names):
            raise ValueError(f'has an entry of "{field}" in {parent_name} without a {key}: add one, as text')
        if twice := [name for name, count in Counter(names).items() if count > 1]:
            raise ValueError(f'has "{twice[0]}" twice in "{field}" of {parent_name}: keep one')


def _check_container(container: dict[str, Any]) -> None:
    name = container["name"]
    _check_lists(container, f"container {name}")
    if wrong := [entry["name"] for entry in container.get("env", ()) if not isinstance(entry.get("value", ""), str)]:
        raise ValueError(f'has a value that is not text for the variable "{wrong[0]}": put it in quotes')
    if name in (WORKER, CONTROLLER) and container.keys() & {"command", "args"}:
        raise ValueError(f'has a command or args for the container "{name}", which runs elastic_train: remove them')


def _check_names(spec: dict[str, Any]) -> None:
    names = [container["name"] for container in spec.get("containers", ()) if container["name"] != CONTROLLER]
    if names and WORKER not in names:
        raise ValueError(
            f'has a container "{names[0]}" but none called "{WORKER}": rename it, or add "- name: {WORKER}" if it is a '
            "sidecar"
        )
    if taken := [volume["name"] for volume in spec.get("volumes", ()) if _OUR_VOLUMES.fullmatch(volume["name"])]:
        raise ValueError(f'has a volume "{taken[0]}", a name that elastic_train uses: rename it')
