"""Between Hugging Face's config.json and a shape. The tests of replica/weights hold both against transformers."""

import json
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from elastic_train.config.model.flavors import FLAVORS
from elastic_train.config.model.hf_config import config_of, keys_of
from elastic_train.config.model.schema import ModelConfig, shape_of

TINY = config_of(FLAVORS["llama3"]["tiny"])


@pytest.mark.parametrize("name", FLAVORS)
def test_every_flavor_comes_back_from_its_config(name: str) -> None:
    for shape in FLAVORS[name].values():
        config = json.loads(json.dumps(config_of(shape)))
        assert shape_of(ModelConfig(**keys_of(config))) == shape


def test_an_old_file_gets_what_transformers_assumes() -> None:
    new = ("head_dim", "num_key_value_heads", "rope_theta", "rope_scaling", "tie_word_embeddings", "mlp_bias")
    keys = keys_of({entry: value for entry, value in TINY.items() if entry not in new})
    assumed = {"head_dim": 16, "n_kv_heads": 4, "rope_theta": 10_000.0, "rope_factor": 1.0, "tie_embeddings": False}
    assert keys.items() >= assumed.items()


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"model_type": "gpt2"}, "model_type is 'gpt2', and not one of llama, .*model.name = \"transformers\""),
        ({"model_type": []}, r"model_type is \[\]"),
        ({"quantization_config": {"bits": 4}}, "is quantized"),
        ({"attention_bias": True}, "attention_bias is True, and the family llama3 has False"),
        ({"hidden_act": "gelu"}, "hidden_act is 'gelu', and the family llama3 has 'silu'"),
        ({"hidden_size": None}, "hidden_size is missing"),
        ({"hidden_size": "64"}, "hidden_size is '64'"),
        ({"num_hidden_layers": True}, "num_hidden_layers is True"),
        ({"rope_theta": float("nan")}, "rope_theta is nan"),
        ({"rope_scaling": {"rope_type": "llama3"}}, "factor is missing"),
    ],
)
def test_a_model_that_cannot_be_trained_is_refused_with_the_reason(changes: dict[str, Any], text: str) -> None:
    with pytest.raises(ValueError, match=text):
        keys_of(TINY | changes)


CONFIGS = [config_of(shape) for flavors in FLAVORS.values() for name, shape in flavors.items() if "tiny" in name]
ROPE_ENTRIES = sorted({entry for config in CONFIGS for entry in config["rope_scaling"] or ()} | {"attention_factor"})
ENTRIES = sorted({entry for config in CONFIGS for entry in config} | {"rope_parameters", "num_local_experts"})
PLAIN = (
    st.none() | st.booleans() | st.integers() | st.floats() | st.sampled_from(["yarn", "llama3", "", 10**400, [], {}])
)


@given(
    st.sampled_from(CONFIGS),
    st.dictionaries(st.sampled_from(ENTRIES), PLAIN, max_size=2),
    st.dictionaries(st.sampled_from(ROPE_ENTRIES), PLAIN, max_size=2),
)
@example(CONFIGS[0], {"max_position_embeddings": 10**400}, {})
def test_fuzz_any_entries_give_keys_or_a_reason(config: Any, changes: Any, rope: Any) -> None:
    with suppress(ValueError):
        keys = keys_of(config | {"rope_scaling": (config["rope_scaling"] or {}) | rope} | changes)
        assert shape_of(ModelConfig(**keys)).family == keys["name"]
