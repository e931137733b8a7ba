"""Public tokenizers give the ids and masks of transformers. They are downloaded, so `make test` leaves this out."""

import json
from pathlib import Path

import pytest
from huggingface_hub import constants, snapshot_download
from torchtitan.components.tokenizer import HuggingFaceTokenizer
from transformers import AutoTokenizer

from elastic_train.data.host_cache.preparation import ensure_tokenizer
from elastic_train.data.tokenization.encoder import Encoder
from elastic_train.data.tokenization.tokenizer import Tokenizer, copy_tokenizer, export_tokenizer, stored_template
from tests.support.chat_templates import CONVERSATIONS, chat, expected
from tests.support.skipping import skip_outside_ci

SMOLLM2 = "HuggingFaceTB/SmolLM2-135M-Instruct"
TURN = "{{'<|im_start|>' + message['role'] + '\n' + message['content'] + '<|im_end|>' + '\n'}}"
TAGGED_TURN = (
    "{% if message['role'] == 'assistant' %}{{ '<|im_start|>assistant\n' }}"
    "{% generation %}{{ message['content'] + '<|im_end|>' }}{% endgeneration %}{{ '\n' }}"
    "{% else %}" + TURN + "{% endif %}"
)
"""The tags enclose the assistant's content and <|im_end|>: neither the header nor the line feed behind the turn."""
INDENTED_DIGITS = "Steps:\n  1. add  22"
"""transformers' GPT2Tokenizer leaves out the split at digits that SmolLM2's tokenizer.json has, which shows here."""


def prepare(model: str, home: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[Path, Path]:
    """Return the folders of the public tokenizer, and of its export after a run."""
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    try:
        snapshot_download(model, local_dir=home / "public", allow_patterns=["*.json", "merges.txt"])
    except OSError as error:
        skip_outside_ci(f"{model} cannot be downloaded: {error}")
    copy_tokenizer(home / "public", home / "run")
    export_tokenizer(home / "run", home / "out")
    return home / "public", home / "out"


def encoders(folder: Path, template: str = "") -> tuple[Encoder, Encoder]:
    """Those of the controller and of a rank."""
    copy = ensure_tokenizer(Tokenizer.read(folder))
    loaded = HuggingFaceTokenizer(tokenizer_path=str(copy)).tokenizer
    return Encoder.load(folder, template), Encoder(loaded, copy, template)


def test_conversations_of_smollm2_get_the_ids_and_masks_of_transformers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    public, out = prepare(SMOLLM2, tmp_path, monkeypatch)
    template = stored_template(public)
    assert TURN in template
    tagged = template.replace(TURN, TAGGED_TURN)
    usual = list(CONVERSATIONS.values())

    for folder, conversations in ((public, usual), (out, [*usual, chat("How?", INDENTED_DIGITS)])):
        reference = AutoTokenizer.from_pretrained(folder)
        for encoder in encoders(public, template):
            for messages in conversations:
                ids, mask = encoder.conversation(json.dumps(messages))
                assert ids == reference.apply_chat_template(messages)["input_ids"]
                assert (ids, mask) == expected(reference, messages, tagged)


@pytest.mark.parametrize("model", [SMOLLM2, "openai-community/gpt2"])
def test_a_text_gets_no_begin_token_if_prompts_get_none(
    model: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    public, out = prepare(model, tmp_path, monkeypatch)
    reference = AutoTokenizer.from_pretrained(out)
    prompt = reference.encode(INDENTED_DIGITS)

    assert reference.bos_token_id is not None
    assert reference.bos_token_id not in prompt
    for encoder in encoders(public):
        assert encoder.encode(INDENTED_DIGITS, add_bos=True, add_eos=True) == [*prompt, reference.eos_token_id]
        assert encoder.size == len(reference)
