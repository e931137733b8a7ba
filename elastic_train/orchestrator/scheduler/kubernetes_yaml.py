"""Kubernetes' objects as the YAML that kubectl takes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import yaml


def to_yaml(objects: Iterable[dict[str, Any]]) -> str:
    """Return one YAML document per object, with multi-line text as blocks."""

    class Dumper(yaml.SafeDumper):
        def ignore_aliases(self, data: Any) -> bool:
            return True

    def text(dumper: yaml.SafeDumper, data: str) -> yaml.Node:
        return dumper.represent_scalar("tag:yaml.org,2002:str", data, style="|" if "\n" in data else None)

    Dumper.add_representer(str, text)
    return yaml.dump_all(objects, Dumper=Dumper, sort_keys=False, allow_unicode=True, width=120)
