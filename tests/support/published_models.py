"""Small models in folders as transformers writes them."""

import inspect
import json
from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from elastic_train.config import load_config
from elastic_train.config.keys import value_text
from elastic_train.data.host_cache.corpus import ensure_corpus
from elastic_train.data.tokenization.tokenizer import copy_tokenizer

SIZES = {
    "vocab_size": 2048, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 4,
    "num_key_value_heads": 2, "max_position_embeddings": 512,
}  # fmt: skip


def publish(folder: Path, entries: dict[str, Any], **saving: Any) -> Any:
    """Write a model with this very ``config.json`` and the embedded tokenizer, and return it."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "config.json").write_text(json.dumps(entries))
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(folder), dtype=torch.float32).eval()
    with torch.no_grad():
        # Norms begin as ones and biases as zeros, which would hide a mix-up. Small weights would hide wrong positions.
        for name, tensor in model.state_dict().items():
            tensor.normal_(1.0 if "norm" in name else 0.0, 0.2)
    model.save_pretrained(folder, **saving)
    (folder / "config.json").write_text(json.dumps(entries))
    (folder / "generation_config.json").unlink()
    copy_tokenizer(ensure_corpus().tokenizer, folder)
    if entries["model_type"] in ("qwen2", "qwen3_5_text"):
        # transformers has its own rules for every tokenizer of this type.
        AutoTokenizer.from_pretrained(folder).save_pretrained(folder)
    return model


def load_from(folder: Path, **keys: Any) -> Any:
    """Load the config of a run from the weights in a folder. ``keys`` have ``__`` for the dot."""
    values = {"model.hf_assets_path": str(folder), "checkpoint.initial_load_in_hf": True, "training.seq_len": 64}
    values |= {key.replace("__", "."): value for key, value in keys.items()}
    return load_config(Path("/dev/null"), {key: value_text(value) for key, value in values.items()}, {})


def write_held_out(file: Path, folder: Path, inputs: int) -> torch.Tensor:
    """Write documents that each give so many inputs, so that packing cuts none. Return their tokens."""
    tokenizer = AutoTokenizer.from_pretrained(folder)
    source = inspect.getsource(json.decoder)
    texts = (source[start : start + length] for start in range(0, 6000, 200) for length in range(10, 40 * inputs, 3))
    by_start = {text[:10]: text for text in texts if len(tokenizer(text)["input_ids"]) == inputs}
    chosen = [*by_start.values()][:8]
    file.write_text("".join(json.dumps({"text": text}) + "\n" for text in chosen))
    return torch.tensor([[*tokenizer(text)["input_ids"], tokenizer.eos_token_id] for text in chosen])


@torch.no_grad()
def loss_in_transformers(folder: Path, tokens: torch.Tensor) -> float:
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    return torch.nn.functional.cross_entropy(model(tokens[:, :-1]).logits.flatten(0, 1), tokens[:, 1:].flatten()).item()
