"""Between Hugging Face's config.json and a shape. test_export.py holds both against transformers."""

import json
from typing import Any

import pytest

from elastic_train.config.model.flavors import FLAVORS
from elastic_train.config.model.hf_config import config_of, contradictions, keys_of, minor_differences
from elastic_train.config.model.schema import ModelConfig, shape_of

TINY = config_of(FLAVORS["llama3"]["tiny"])


@pytest.mark.parametrize("name", FLAVORS)
def test_every_flavor_comes_back_from_its_config(name: str) -> None:
    for shape in FLAVORS[name].values():
        config = json.loads(json.dumps(config_of(shape)))
        assert config_of(shape_of(ModelConfig(**keys_of(config)))) == config
        assert [*contradictions(config, shape), *minor_differences(config, shape)] == []


def test_an_old_file_gets_what_transformers_assumes() -> None:
    new = ("head_dim", "num_key_value_heads", "rope_theta", "rope_scaling", "tie_word_embeddings", "mlp_bias")
    keys = keys_of({entry: value for entry, value in TINY.items() if entry not in new})
    assumed = {"head_dim": 16, "n_kv_heads": 4, "rope_theta": 10_000.0, "rope_factor": 1.0, "tie_embeddings": False}
    assert keys.items() >= assumed.items()


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"model_type": "gpt2"}, "model_type is 'gpt2': use a model of the type llama, "),
        ({"model_type": []}, r"model_type is \[\]"),
        ({"quantization_config": {"bits": 4}}, "is quantized"),
        ({"attention_bias": True}, "attention_bias is True and not False"),
        ({"hidden_act": "gelu"}, "hidden_act is 'gelu' and not 'silu'"),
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
