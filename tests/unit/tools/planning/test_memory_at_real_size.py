"""Each shipped config of Llama 3 8B is built and trains a step, and the dry run knows how much memory that takes."""

import pytest

from elastic_train.config import load_config
from elastic_train.config.model.flavors import FLAVORS
from elastic_train.config.model.parameter_count import total
from elastic_train.config.model.schema import shape_of
from elastic_train.tools.planning.phases import as_diloco
from tests.support.fake_step import counted_bytes, peak_of_a_step
from tests.support.paths import ROOT

CONFIGS = sorted(path.name for path in (ROOT / "configs").glob("llama3_8b*.toml"))
# The embedded tokenizer and text stand in for those that a user downloads.
OFFLINE = {
    "model.hf_assets_path": "",
    "model.vocab_size": str(FLAVORS["llama3"]["8B"].vocabulary),
    "training.dataset": "stdlib",
}


# An H100 has the least memory.
@pytest.mark.parametrize(
    "name", [name if name.endswith("h100.toml") else pytest.param(name, marks=pytest.mark.extended) for name in CONFIGS]
)
@pytest.mark.slow
def test_a_step_on_fake_tensors_takes_a_little_less_than_the_estimate(simulated, name):
    config = load_config(ROOT / "configs" / name, OFFLINE, {}).config
    assert total(shape_of(config.model)) == 8_030_261_248

    peak = simulated(trace=True, rocm="_mi3" in name).call(peak_of_a_step, config)

    # The estimate is of a model that is not compiled, which keeps more for the backward pass.
    # The step runs without an engine, so it has no mean of the gradients.
    assert 0.75 < peak / counted_bytes(as_diloco(config)) <= 1
