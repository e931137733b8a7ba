"""Compare the tests' fake SkyPilot with the real one, which must be installed separately.

    python -m venv /tmp/sky && /tmp/sky/bin/pip install skypilot
    /tmp/sky/bin/python scripts/check_skypilot.py [TASK.json ...]

Every function, parameter, word and field that elastic_train uses must be there in the real one. Prints what is not, and
exits with 1 then. For each task, it prints as one line of JSON what the real SkyPilot makes of it.
"""

from __future__ import annotations

import enum
import importlib.util
import inspect
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

_FAKE = Path(__file__).parents[1] / "tests" / "fake_sky" / "sky"
_FIELDS = {
    "StatusResponse": ("status", "init_status_reason", "node_names"),
    "APIHealthResponse": ("version",),
}
_REQUEST_FIELDS = ("status", "status_msg")
_REQUEST_STATES = ("PENDING", "WAITING", "RUNNING", "SUCCEEDED", "FAILED", "CANCELLED")


def main() -> int:
    import sky

    for file in sys.argv[1:]:
        task = sky.Task.from_yaml_config(json.loads(Path(file).read_text(encoding="utf-8")))
        print(json.dumps(task.to_yaml_config()))
    fake = _load_fake()
    differences = [*_differences(fake, sky), *_missing_fields()]
    for line in differences:
        print(line)
    print(f"skypilot {sky.__version__}: {len(fake.__all__)} names compared, {len(differences)} differences")
    return 1 if differences else 0


def _load_fake() -> ModuleType:
    """The fake, under another name; what it imports from "sky" it finds in the real one."""
    spec = importlib.util.spec_from_file_location("fake_sky", _FAKE / "__init__.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _differences(fake: ModuleType, real: ModuleType) -> Iterator[str]:
    for name in fake.__all__:
        faked, original = getattr(fake, name), getattr(real, name, None)
        if original is None:
            yield f"sky.{name} is missing"
        elif inspect.isclass(faked) and issubclass(faked, enum.Enum):
            fake_values = {member.name: member.value for member in faked}
            real_values = {member.name: member.value for member in original}
            if fake_values != real_values:
                yield f"sky.{name} has {real_values}, not {fake_values}"
        elif inspect.isclass(faked):
            for method in (attribute for attribute in vars(faked) if not attribute.startswith("_")):
                if hasattr(original, method):
                    yield from _parameters(f"{name}.{method}", getattr(faked, method), getattr(original, method))
                else:
                    yield f"sky.{name}.{method} is missing"
        elif not inspect.ismodule(faked):
            yield from _parameters(name, faked, original)
    for name in _exceptions():
        if not inspect.isclass(getattr(real.exceptions, name, None)):
            yield f"sky.exceptions.{name} is missing"


def _parameters(name: str, faked: Any, original: Any) -> Iterator[str]:
    known = inspect.signature(original).parameters
    for position, parameter in enumerate(inspect.signature(faked).parameters.values()):
        if parameter.name not in known:
            yield f"sky.{name} has no parameter {parameter.name}"
        elif parameter.default is inspect.Parameter.empty and list(known)[position] != parameter.name:
            yield f"sky.{name} takes {parameter.name} at another place"
    taken = inspect.signature(faked).parameters
    for parameter in known.values():
        is_optional = parameter.default is not inspect.Parameter.empty
        if not is_optional and parameter.name not in taken:
            yield f"sky.{name} cannot be called without {parameter.name}"


def _exceptions() -> list[str]:
    text = (_FAKE / "exceptions.py").read_text(encoding="utf-8")
    return [line.split()[1].split("(")[0] for line in text.splitlines() if line.startswith("class ")]


def _missing_fields() -> Iterator[str]:
    from sky.schemas.api import responses
    from sky.server.requests import payloads
    from sky.server.requests import requests as server_requests

    for model, names in _FIELDS.items():
        fields = getattr(responses, model).model_fields
        yield from (f"{model} has no field {name}" for name in names if name not in fields)
    fields = payloads.RequestPayload.model_fields
    yield from (f"RequestPayload has no field {name}" for name in _REQUEST_FIELDS if name not in fields)
    states = {state.value for state in server_requests.RequestStatus}
    if states != set(_REQUEST_STATES):
        yield f"a request's status is one of {states}, not of {set(_REQUEST_STATES)}"


if __name__ == "__main__":
    sys.exit(main())
