"""What the driver says of a GPU's compute mode, and what that means for a config."""

import shutil
import subprocess
from pathlib import Path

import pytest

from elastic_train.config import load_config
from elastic_train.tools.doctor.compute_mode import DEFAULT, EXCLUSIVE, PROHIBITED, judge_modes, read_mode
from elastic_train.tools.doctor.finding import Level
from tests.support.paths import CONFIGS
from tests.support.skipping import skip_outside_ci

# GPU 2 is behind MPS, and the driver of GPU 3 is too old to say.
DRIVER = """
int cuInit(unsigned flags) { return 0; }
int cuDeviceGet(int *device, int ordinal) { *device = 10 + ordinal; return ordinal > 4 ? 101 : 0; }
int cuDeviceGetAttribute(int *value, int attribute, int device) {
  static const int modes[] = {0, 3, 3, 3, 2};
  if (attribute == 20) *value = modes[device - 10];
  else if (attribute == 133 && device != 13) *value = device == 12;
  else return 1;
  return 0;
}
"""
NCCL = {"diloco.backend": '"nccl"'}
OVERLAPS = NCCL | {"diloco.averaging": '"gradients"', "diloco.overlap_backward": "true"}
ONE_RANK = {"orchestrator.procs_per_replica": "1"}


def test_the_mode_is_read_from_the_driver(tmp_path: Path) -> None:
    if not shutil.which("cc"):
        skip_outside_ci("needs a C compiler")
    library = str(tmp_path / "driver.so")
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", library], input=DRIVER, text=True, check=True)

    modes = [read_mode(number, library) for number in range(6)]

    assert modes == [DEFAULT, EXCLUSIVE, DEFAULT, EXCLUSIVE, PROHIBITED, ""]
    assert read_mode(0, str(tmp_path / "missing.so")) == ""


@pytest.mark.parametrize(
    ("modes", "flags", "levels"),
    [
        ([], {}, []),
        ([""] * 2, OVERLAPS, []),
        ([DEFAULT] * 2, OVERLAPS, [Level.OK]),
        ([PROHIBITED] * 2, {}, [Level.ERROR]),
        ([DEFAULT] * 2 + [PROHIBITED], ONE_RANK, [Level.WARNING]),
        ([EXCLUSIVE] * 2, None, [Level.WARNING]),
        ([EXCLUSIVE] * 2, {"diloco.averaging": '"gradients"'}, [Level.OK]),
        ([EXCLUSIVE] * 2, OVERLAPS, [Level.ERROR]),
        ([EXCLUSIVE] * 2, NCCL | {"diloco.overlap_steps": "1"}, [Level.ERROR]),
        ([EXCLUSIVE] * 2, OVERLAPS | {"scheduler.kind": '"ssh"', "scheduler.hosts": '["a", "b"]'}, [Level.WARNING]),
        ([EXCLUSIVE] * 2, NCCL | ONE_RANK, [Level.OK]),
        ([EXCLUSIVE] * 4, NCCL | {"orchestrator.procs_per_replica": "2"}, [Level.WARNING]),
    ],
)
def test_a_mode_is_an_error_only_if_the_run_must_fail(
    modes: list[str], flags: dict[str, str] | None, levels: list[Level]
) -> None:
    two = {"orchestrator.replicas": "2"}
    config = None if flags is None else load_config(CONFIGS / "llama3_tiny.toml", two | flags, {}).config

    assert [finding.level for finding in judge_modes(modes, config)] == levels
