import subprocess
import sys

import pytest


@pytest.mark.slow
def test_a_torch_without_triton_builds_every_family():
    program = """import sys
sys.modules["triton"] = None
import elastic_train.replica.trainer
from elastic_train.config.model.flavors import FLAVORS
from elastic_train.replica.titan.models import model_spec
print(sorted(family for family in FLAVORS if model_spec(FLAVORS[family]["tiny"]).model.build()))"""

    built = subprocess.check_output([sys.executable, "-c", program], text=True)

    assert built == "['deepseek_v3', 'gpt_oss', 'llama3', 'qwen3']\n"


@pytest.mark.slow
def test_torchao_is_imported_only_on_demand_and_without_warnings():
    """On a GPU its import starts the driver, which the forks of the fork server could not use."""
    program = """import sys
import elastic_train.replica.trainer
from elastic_train import titan_fixes
from torchtitan.components.quantization import float8, mx
print("torchao" in sys.modules)
titan_fixes.import_torchao()
print(float8.Float8Linear.__name__, mx.MXFP8Linear.__name__)"""

    completed = subprocess.run([sys.executable, "-c", program], text=True, capture_output=True, check=False)

    assert (completed.stdout, completed.stderr) == ("False\nFloat8Linear MXFP8Linear\n", "")
