"""Add the example configs to a wheel, and pin its dependencies to the tested versions.

pip reads no constraints file from a wheel or a git URL. An editable install keeps the ranges of pyproject.toml. With
ELASTIC_TORCH set, torch and its triton keep theirs, so that pip leaves an accelerator's build in place.
"""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SECOND_PART = "# Only for extras and development."


def name_of(requirement: str) -> str:
    """Return the normalized name of a requirement's package."""
    return re.sub(r"[-_.]+", "-", re.split(r"[^\w.-]", requirement, maxsplit=1)[0]).lower()


def pins_in(text: str) -> dict[str, str]:
    """Return the lines of a constraints file by package."""
    return {name_of(line): line for line in text.splitlines() if line and not line.startswith("#")}


def wheel_pins(constraints: str, extras: Mapping[str, Sequence[str]], *, own_torch: bool) -> Iterator[str]:
    """Yield a pin for each package that a run needs, and for each that an extra names."""
    needed, _, optional = map(pins_in, constraints.partition(SECOND_PART))
    yield from (pin for name, pin in needed.items() if not (own_torch and name in ("torch", "triton")))
    for extra, requirements in extras.items():
        yield from (f"{optional[name]}; extra == '{extra}'" for name in map(name_of, requirements) if name in optional)


class WheelHook(BuildHookInterface):
    """Adds the pins and the examples to any wheel but an editable one."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version != "editable":
            constraints = Path(self.root, "constraints.txt").read_text(encoding="utf-8")
            extras = self.metadata.core.optional_dependencies
            own_torch = bool(os.environ.get("ELASTIC_TORCH"))
            build_data["dependencies"] += wheel_pins(constraints, extras, own_torch=own_torch)
            # An editable install reads the examples from the checkout.
            for config in Path(self.root, "configs").iterdir():
                build_data["force_include"][str(config)] = f"elastic_train/configs/{config.name}"
