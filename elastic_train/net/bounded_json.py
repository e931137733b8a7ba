"""Parses JSON from other processes. The nesting is limited, so that no walk over the value overflows the stack."""

from __future__ import annotations

import json
from typing import Any

DEPTH_LIMIT = 64
"""Arrays and objects inside one another."""


def parse_json(text: str | bytes | bytearray) -> Any:
    """Parse JSON in linear time. Raises ValueError."""
    too_deep = ValueError(f"the JSON is nested more than {DEPTH_LIMIT} levels deep")
    try:
        value = json.loads(text)
    except RecursionError:
        raise too_deep from None
    level = [value]
    for _ in range(DEPTH_LIMIT + 1):
        containers = [node for node in level if isinstance(node, (dict, list))]
        if not containers:
            return value
        level = [item for node in containers for item in (node.values() if isinstance(node, dict) else node)]
    raise too_deep
