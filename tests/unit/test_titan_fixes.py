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
