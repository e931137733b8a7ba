"""torch's private parts are patched only in a run that needs it."""

import json
import subprocess
import sys

import pytest

_PROGRAM = """
import inspect, json, pathlib, sys
import torch
from torch.distributed.pipelining import schedules, stage

def parts():
    return {
        "compile": torch.compile,
        "single": schedules.PipelineScheduleSingle.step,
        "multi": schedules.PipelineScheduleMulti.step,
        "stage": stage._PipelineStageBase.get_local_bwd_output,
    }

is_old = "arg_mbs" not in inspect.signature(schedules.PipelineScheduleSingle.step).parameters
before = parts()
import elastic_train.replica.trainer
from elastic_train.config import ModelConfig, ParallelismConfig, RunConfig, ValidationConfig
from elastic_train.replica.titan.translate import translate

changed = []
for degree, schedule in [(1, "1F1B"), (2, "1F1B"), (2, "DualPipeV"), (2, "DualPipeV")]:
    config = RunConfig(
        model=ModelConfig(flavor="tiny", hf_assets_path="/assets"),
        parallelism=ParallelismConfig(pipeline_parallel_degree=degree, pipeline_parallel_schedule=schedule),
        validation=ValidationConfig(enable=True),
    )
    translate(config, slot=0, run_dir=pathlib.Path("/runs/one"))
    now = parts()
    is_imported = "elastic_train.replica.titan.pipelines" in sys.modules
    changed.append([is_imported, [name for name in now if now[name] is not before[name]]])
    before = now
print(json.dumps([is_old, changed]))
"""


@pytest.mark.slow
def test_a_patch_waits_for_the_first_config_that_needs_it() -> None:
    done = subprocess.run([sys.executable, "-c", _PROGRAM], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr

    is_old, (no_pipeline, pipeline, turning, again) = json.loads(done.stdout.splitlines()[-1])

    assert no_pipeline == [False, []]
    assert pipeline == [True, ["single", "multi"] if is_old else []]
    assert (turning, again) == ([True, ["stage"]], [True, []])
