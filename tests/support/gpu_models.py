"""torchtitan's config as a rank makes it on a GPU of some generation. Nothing can be computed with it."""

from pathlib import Path
from typing import Any

from elastic_train import titan_fixes  # isort: skip  (must come before the rest of torchtitan)

import pytest
import torch

from elastic_train.config import RunConfig, load_config
from elastic_train.device import Device
from elastic_train.replica.titan.translate import translate
from tests.support.paths import CONFIGS

CAPABILITIES = {"A100": (8, 0), "L40": (8, 9), "H100": (9, 0), "B200": (10, 0)}


def tiny_config(flags: dict[str, str]) -> RunConfig:
    given = {"model.hf_assets_path": "/assets", "training.seq_len": "256"}
    return load_config(CONFIGS / "llama3_tiny.toml", given | flags, {}).config


def claim_gpu(patch: pytest.MonkeyPatch, name: str) -> None:
    """Answer the questions by which torchtitan and the product tell GPUs apart."""
    patch.setattr(titan_fixes, "DEVICE", Device("cuda"))
    patch.setattr(torch.cuda, "is_available", lambda: True)
    patch.setattr(torch.cuda, "get_device_capability", lambda *_: CAPABILITIES[name])
    patch.setattr(torch.cuda, "get_device_name", lambda *_: name)


def translated(flags: dict[str, str]) -> Any:
    return translate(tiny_config(flags), slot=0, run_dir=Path("/run"))
