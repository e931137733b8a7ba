"""Lets a model write on, for a quick look at what it has learned."""

from __future__ import annotations

from pathlib import Path

from elastic_train.config import EnvironmentProblem
from elastic_train.device import detect


def generate(folder: Path, prompt: str, *, max_new_tokens: int, temperature: float, top_k: int, seed: int) -> None:
    """Print a prompt and what the model in ``folder``, one in Hugging Face's format, makes of it, as it comes.

    Args:
        temperature: how freely it draws each token; 0: it takes the likeliest.
        top_k: among how many tokens it draws; 0: among all.

    Raises:
        EnvironmentProblem: transformers is not installed, or cannot read the model.
    """
    try:
        from safetensors import SafetensorError
        from transformers import AutoModelForCausalLM, AutoTokenizer, TextStreamer, set_seed
        from transformers.utils.logging import disable_progress_bar
    except ImportError as error:
        raise EnvironmentProblem(
            f"generate needs transformers, which cannot be imported ({error}): pip install 'elastic_train[generate]'"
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
