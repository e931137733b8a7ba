"""Chooses ``diloco.merge_alpha`` for a config that overlaps its syncs with inner steps and leaves the key open.

At 0 a sync's result overwrites what the overlapped steps learned, though their samples count as trained. The schema's
default stays 0, the only value that has a meaning without overlap.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from elastic_train.config.diloco_schema import DilocoConfig
from elastic_train.config.keys import value_text
from elastic_train.config.layers import Layer
from elastic_train.config.model.files import DerivedKeys
from elastic_train.config.outer_settings import had_outer_optimizer

MERGE_ALPHA = "diloco.merge_alpha"
_OVERLAP = "diloco.overlap_steps"

_WITH_OVERLAP = 0.5
"""That of Streaming DiLoCo (arXiv 2501.18512)."""


def choose_merge_alpha(diloco: DilocoConfig, chosen: Collection[str], resumed: Mapping[str, Any] | None) -> DerivedKeys:
    """Return the value for a run with overlap, unless the key is among the ``chosen`` ones.

    Args:
        resumed: the values in the config of the run that is resumed; empty: it was not found; None: the run is new.
    """
    if not diloco.overlap_steps or diloco.traits.outer_state is None:
        return DerivedKeys()
    steps = f"the steps beside a sync ({_OVERLAP} = {diloco.overlap_steps})"
    loss = f"each sync discards what {steps} learned, though their samples count; {_WITH_OVERLAP} keeps half of it"
    if MERGE_ALPHA in chosen:
        return DerivedKeys(notes=() if diloco.merge_alpha else (f"{MERGE_ALPHA} = 0.0: {loss}",))
    if resumed is not None and not resumed:
        # Only the releases whose default was 0 wrote checkpoints without a config.
        return DerivedKeys(notes=(f"{MERGE_ALPHA} is that of the resumed run, or 0.0 if that has no config.toml",))
    if resumed is not None and _has_overlapped(resumed):
        alpha = resumed.get(MERGE_ALPHA, 0.0)
        note = f"{MERGE_ALPHA} = {value_text(alpha)}, as in the resumed run"
        return DerivedKeys({MERGE_ALPHA: alpha}, (note if alpha else f"{note}: {loss}",))
    note = f"{MERGE_ALPHA} = {_WITH_OVERLAP}, as the config names none: 0 would discard what {steps} learn"
    return DerivedKeys({MERGE_ALPHA: _WITH_OVERLAP}, (note,))


def without_stale_alpha(file: Layer, flags: Layer, *, is_resumed_config: bool) -> Layer:
    """Return the file's settings, without a value of the key that is not meant for this run.

    A stored config lists every key, also those that its user never named. So its value must not stand in the way of a
    flag that ends the overlap, and its 0 is no choice if the run had no overlap.
    """
    values = {key: setting.value for key, setting in file.given.items()}
    ends_overlap = values.get(_OVERLAP) and _OVERLAP in flags.given and flags.given[_OVERLAP].value == 0
    was_unused = is_resumed_config and not values.get(MERGE_ALPHA) and not _has_overlapped(values)
    if not (ends_overlap or was_unused):
        return file
    return replace(file, given={key: setting for key, setting in file.given.items() if key != MERGE_ALPHA})


def _has_overlapped(stored: Mapping[str, Any]) -> bool:
    return bool(stored.get(_OVERLAP)) and had_outer_optimizer(stored)
