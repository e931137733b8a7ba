"""Parallel layouts of one replica, and a few steps of training in each."""

import json
import subprocess
import sys
from typing import Any

from scripts.testbed.simulated_device.machine import SimulatedMachine

PLAIN_FLOAT8 = "plain float8"
EMULATED_FLOAT8 = {
    "model.converters": '["quantize.linear.float8"]',
    "quantize.linear.float8.emulate": "true",
    "quantize.linear.float8.filter_fqns": '["output"]',
}
"""What the ranks with ``PLAIN_FLOAT8`` do, in the keys of a user."""
PIPELINE = {"parallelism.pipeline_parallel_degree": "2", "training.local_batch_size": "4"}
LAYOUTS: dict[str, tuple[int, dict[str, str]]] = {
    "one rank": (1, {"training.local_batch_size": "4"}),
    "tensor and shards": (
        4,
        {
            "training.local_batch_size": "2",
            "parallelism.tensor_parallel_degree": "2",
            "activation_checkpoint.mode": "full",
        },
    ),
    "1F1B and copies": (
        4,
        PIPELINE | {"training.local_batch_size": "2", "parallelism.data_parallel_replicate_degree": "2"},
    ),
    "zero bubble": (2, PIPELINE | {"parallelism.pipeline_parallel_schedule": "InterleavedZeroBubble"}),
    "V": (2, PIPELINE | {"parallelism.pipeline_parallel_schedule": "dualpipev"}),
}

# The ranks are forks, so the imports may not start the driver. Garbage collection would add a third to their time.
RANKS = """
import gc
gc.disable()
from elastic_train.device import assume_cuda_available
with assume_cuda_available({}):
    from tests.support.training_ranks import main
gc.freeze()
main()
"""


def train_layouts(
    layouts: list[tuple[int, dict[str, str]]], machine: SimulatedMachine | None = None
) -> tuple[list[dict[str, Any]], str]:
    """What each layout logged, and the end of the ranks' output."""
    completed = subprocess.run(
        [*(machine.prefix if machine else ()), sys.executable, "-c", RANKS.format(machine is not None)],
        input=json.dumps(layouts),
        capture_output=True,
        text=True,
        check=False,
    )
    assert completed.returncode == 0, completed.stderr
    return [json.loads(line) for line in completed.stdout.splitlines() if line.startswith("{")], completed.stderr[
        -3000:
    ]
