"""Merges a pod over the user's pod template."""

from __future__ import annotations

from typing import Any

from elastic_train.config.kubernetes_template import CONTROLLER, MERGE_KEYS, WORKER

_JOINED = ("envFrom", "tolerations", "preferredDuringSchedulingIgnoredDuringExecution")
"""Lists that keep the entries of both sides. Of other lists without a merge key, the upper one stays."""
_WHOLE = ("env", "volumes", "volumeMounts", "preStop")
"""Their fields exclude each other, as a variable's value and valueFrom do, so the upper entry replaces the lower."""
_OF_WORKERS = ("resources", "resourceClaims", "automountServiceAccountToken")
"""Fields that the controller does not inherit: it needs no accelerator, and it needs its account's token."""


def over_template(template: dict[str, Any], pod: dict[str, Any]) -> dict[str, Any]:
    """Return the pod with the template's fields added. Its first container is the main one, and stays first."""
    main = pod["spec"]["containers"][0]["name"]
    given = {container["name"]: container for container in template["spec"].get("containers", ())}
    own, of_controller = given.pop(WORKER, {}), given.pop(CONTROLLER, {})
    spec = template["spec"]
    if main == CONTROLLER:
        own = merged(_without(own, _OF_WORKERS), of_controller)
        spec = _without(spec, _OF_WORKERS)
    if "topologySpreadConstraints" in spec:
        # Ours is only a default, and the server refuses two constraints for one topology key.
        pod = pod | {"spec": _without(pod["spec"], ("topologySpreadConstraints",))}
    spec = spec | {"containers": [own | {"name": main}, *given.values()]}
    return dict(merged(template | {"spec": spec}, pod))


def merged(lower: Any, upper: Any, field: str = "") -> Any:
    """Return the union of two values of a field. Where they conflict, the upper one wins."""
    if isinstance(lower, dict) and isinstance(upper, dict) and field not in _WHOLE:
        both = {name: merged(lower.get(name), value, name) for name, value in upper.items()}
        return both | {name: value for name, value in lower.items() if name not in upper}
    if isinstance(lower, list) and isinstance(upper, list):
        if field in _JOINED:
            return [*(entry for entry in lower if entry not in upper), *upper]
        if key := MERGE_KEYS.get(field):
            entries = {entry[key]: entry for entry in lower}
            for entry in upper:
                entries[entry[key]] = merged(entries.get(entry[key]), entry, field)
            return list(entries.values())
    return upper


def _without(part: dict[str, Any], fields: tuple[str, ...]) -> dict[str, Any]:
    return {name: value for name, value in part.items() if name not in fields}
