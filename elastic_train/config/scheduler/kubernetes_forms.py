"""Parses the strings in which a config gives Kubernetes resources, labels, taints and volumes."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from fractions import Fraction

_NAME = r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,61}[A-Za-z0-9])?"
_PART = r"[a-z0-9](?:[a-z0-9-]*[a-z0-9])?"
_OBJECT = rf"{_PART}(?:\.{_PART})*"
_QUALIFIED = rf"(?:(?=[^/]{{1,253}}/){_OBJECT}/)?{_NAME}"
_QUANTITY = r"[0-9]{1,19}(?:\.[0-9]{1,9})?(?:[MGTPE]i?|Ki|k|m)?"
_STANDARD = rf"cpu|memory|ephemeral-storage|hugepages-{_QUANTITY}"
"""The resources of a container that have no domain."""
_EFFECTS = ("NoSchedule", "PreferNoSchedule", "NoExecute")


@dataclass(frozen=True)
class Toleration:
    """A taint that is tolerated."""

    key: str
    value: str | None
    """None: any."""
    effect: str
    """Empty: any."""


@dataclass(frozen=True)
class Volume:
    """A volume that is mounted into pods."""

    source: str
    """Name of a claim, or a folder of the node."""
    path: str
    """Mount path in the pods."""
    read_only: bool

    @property
    def is_claim(self) -> bool:
        """Whether it is a PersistentVolumeClaim."""
        return not self.source.startswith("/")


def is_quantity(text: str) -> bool:
    """Return whether the text is a Kubernetes quantity, such as 8, 500m or 64Gi."""
    return re.fullmatch(_QUANTITY, text) is not None


def amount(quantity: str) -> float:
    """Return the number that a valid quantity stands for."""
    unit = quantity.lstrip("0123456789.")
    power = -1 if unit == "m" else " KMGTPE".index(unit[:1].upper())
    return float(quantity.removesuffix(unit)) * math.pow(1024 if unit.endswith("i") else 1000, power)


def is_object_name(text: str) -> bool:
    """Whether an object may have that name."""
    return len(text) <= 253 and re.fullmatch(_OBJECT, text) is not None


def is_namespace(text: str) -> bool:
    """Whether a namespace may have that name."""
    return is_object_name(text) and len(text) <= 63 and "." not in text


def resource(text: str) -> tuple[str, str]:
    """Parse ``name=quantity``, or raise a ValueError that gives the right form."""
    name, equals, quantity = text.partition("=")
    if not (equals and re.fullmatch(_QUALIFIED, name) and is_quantity(quantity)):
        raise ValueError('write name=quantity, as "nvidia.com/gpu=8" or "memory=900Gi"')
    domain, slash, _ = name.partition("/")
    if name.startswith("requests.") or not (slash or re.fullmatch(_STANDARD, name)):
        raise ValueError('name cpu, memory, ephemeral-storage, hugepages-SIZE, or a device such as "nvidia.com/gpu"')
    if slash and not domain.endswith("kubernetes.io") and _is_fraction(quantity):
        raise ValueError("request a whole number of devices")
    return name, quantity


def _is_fraction(quantity: str) -> bool:
    if quantity.endswith("m"):
        return Fraction(quantity[:-1]) % 1000 != 0
    return quantity[-1].isdigit() and Fraction(quantity).denominator != 1


def label(text: str) -> tuple[str, str]:
    """Parse ``key=value``, or raise a ValueError that gives the right form."""
    key, equals, value = text.partition("=")
    if not (equals and re.fullmatch(_QUALIFIED, key) and (not value or re.fullmatch(_NAME, value))):
        raise ValueError('write key=value, as "topology.kubernetes.io/zone=eu-1a"')
    return key, value


def toleration(text: str) -> Toleration:
    """Parse ``key[=value][:Effect]``, or raise a ValueError that gives the right form."""
    taint, colon, effect = text.partition(":")
    key, equals, value = taint.partition("=")
    is_valid = re.fullmatch(_QUALIFIED, key) and (not value or re.fullmatch(_NAME, value))
    if not is_valid or (colon and effect not in _EFFECTS):
        raise ValueError(f"write key=value:Effect, key:Effect or key, with one of {', '.join(_EFFECTS)}")
    return Toleration(key=key, value=value if equals else None, effect=effect)


def volume(text: str) -> Volume:
    """Parse ``source:/path[:ro]``, or raise a ValueError that gives the right form."""
    source, _, path = text.removesuffix(":ro").partition(":")
    if not path.startswith("/") or ":" in path or not (source.startswith("/") or is_object_name(source)):
        raise ValueError("write claim:/path or /on/the/node:/path, with :ro behind it for read-only")
    if ".." in source.split("/"):
        raise ValueError('write the folder of the node without ".."')
    return Volume(source=source, path=path, read_only=text.endswith(":ro"))
