"""Generates text, for a quick check of a trained model."""

from __future__ import annotations

from pathlib import Path

from elastic_train.config import EnvironmentProblem
from elastic_train.device import detect


def generate(folder: Path, prompt: str, *, max_new_tokens: int, temperature: float, top_k: int, seed: int) -> None:
    """Stream a prompt and its continuation to stdout. ``folder`` has a model in Hugging Face's format.

    Args:
        temperature: sampling temperature; 0: take the most likely token.
        top_k: sample from the k most likely tokens; 0: all.

    Raises:
        EnvironmentProblem: transformers is not installed, or cannot read the model.
    """
    try:
        from safetensors import SafetensorError
        from transformers import AutoModelForCausalLM, AutoTokenizer, TextStreamer, set_seed
        from transformers.utils.logging import disable_progress_bar
    except ImportError as error:
        raise EnvironmentProblem(
            f"generate needs transformers, which cannot be imported ({error}): pip install 'transformers>=5.24,<6'"
        ) from error
    disable_progress_bar()
    try:
        tokenizer = AutoTokenizer.from_pretrained(folder)
        model = AutoModelForCausalLM.from_pretrained(folder, dtype="auto").to(detect().type)
    except (OSError, ValueError, SafetensorError) as error:
        raise EnvironmentProblem(f"transformers cannot read the model in {folder}: {error}") from error
    set_seed(seed)
    drawn = {"do_sample": True, "temperature": temperature, "top_k": top_k} if temperature else {"do_sample": False}
    model.generate(
        **tokenizer(prompt, return_tensors="pt").to(model.device),
        max_new_tokens=max_new_tokens,
        pad_token_id=tokenizer.eos_token_id,
        streamer=TextStreamer(tokenizer, skip_special_tokens=True),
        **drawn,
    )
