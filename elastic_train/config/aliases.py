"""Other names for keys: torchtitan's fault-tolerance settings, and what its other releases call a key.

Within one source, another name and the key may both be given only if they agree; between sources the usual order
holds, so a flag overrides another name in the file. What was taken over is removed, so that the resolved config
says it once.
"""

from __future__ import annotations

from typing import Any

from elastic_train.config.layers import Layer, Setting
from elastic_train.config.titan_names import ANY, FAULT_TOLERANCE_MODULE, REMOVED, RENAMED, Renamed
from elastic_train.config.toml_text import value_text

SWITCH = "fault_tolerance.enable"


def _seconds(value: Any) -> Any:
    return value / 1000 if isinstance(value, int) and not isinstance(value, bool) else value


def _compression(value: Any) -> Any:
    return {True: "int8", False: "none"}[value] if isinstance(value, bool) else value


# Under the switch, these stand for our keys.
_FAULT_TOLERANCE: dict[str, Renamed] = {
    "fault_tolerance.process_group": Renamed("diloco.backend"),
    "fault_tolerance.process_group_timeout_ms": Renamed("diloco.timeout_s", _seconds),
    "fault_tolerance.group_size": Renamed("orchestrator.replicas"),
    "fault_tolerance.min_replica_size": Renamed("lighthouse.min_replicas"),
    "fault_tolerance.sync_steps": Renamed("diloco.sync_every"),
    "fault_tolerance.num_fragments": Renamed("diloco.fragments"),
    "fault_tolerance.fragment_sync_delay": Renamed("diloco.overlap_steps"),
    "fault_tolerance.fragment_update_alpha": Renamed("diloco.merge_alpha"),
    "fault_tolerance.should_quantize": Renamed("diloco.compression", _compression),
}
_ALWAYS: dict[str, Renamed] = {"model.tokenizer_path": Renamed("model.hf_assets_path"), **RENAMED}
_GROUP_SIZE = "fault_tolerance.group_size"
_SHOULD_QUANTIZE = "fault_tolerance.should_quantize"
_MODULE = "job.custom_config_module"


def names(*, fault_tolerance: bool) -> dict[str, Renamed]:
    """Return the other names of keys, and the keys.

    Args:
        fault_tolerance: whether those of [fault_tolerance] are in force.
    """
    return _ALWAYS | (_FAULT_TOLERANCE if fault_tolerance else {})


def resolve(layer: Layer, *, fault_tolerance: bool) -> tuple[Layer, list[str]]:
    """Return the layer with other names replaced by the keys, and notes about it."""
    given, problems, notes = dict(layer.given), list(layer.problems), list[str]()
    old: list[str] = []
    for alias, (key, convert) in names(fault_tolerance=fault_tolerance).items():
        if alias not in given or (alias == _SHOULD_QUANTIZE and not isinstance(given[alias].value, bool)):
            # Neither true nor false is refused under its own name: "int8" is a value of our key alone.
            continue
        source = given.pop(alias)
        if alias == _GROUP_SIZE and source.value == 0 and source.value is not False:
            continue
        meant = Setting(convert(source.value), source.name, source.where)
        ours = given.setdefault(key, meant)
        if ours.value != meant.value:
            problems.append(
                f"{source}: {alias} = {value_text(source.value)} is another name of {key}, which is given as "
                f"{value_text(ours.value)}; keep one of them"
            )
        if alias in RENAMED:
            old.append(f"{alias} as {key}")
        else:
            notes.append(f"{alias} = {value_text(source.value)} is taken as {key} = {value_text(meant.value)}")
    if old:
        notes.append(f"names of another torchtitan release are taken as those of today: {', '.join(old)}")
    problems += _without_removed(given)
    if _MODULE in given and given[_MODULE].value == FAULT_TOLERANCE_MODULE:
        # It makes [fault_tolerance] known to torchtitan, and that section is known here.
        del given[_MODULE]
    return Layer(given, problems), notes


def _without_removed(given: dict[str, Setting]) -> list[str]:
    """Take out the keys that torchtitan no longer has; return what is wrong with them."""
    problems = []
    for name in [name for name in REMOVED if name in given]:
        source, (off, remedy) = given.pop(name), REMOVED[name]
        if off is not ANY and source.value != off:
            problems.append(f"{source} = {value_text(source.value)} is gone: {remedy}")
    return problems
