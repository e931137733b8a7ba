"""``generate --chat`` prompts with the template, and stops at the end of the turn."""

from pathlib import Path

import pytest
import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

from elastic_train.cli.model_commands import generate
from elastic_train.config import EnvironmentProblem

WORDS = ("?", "</s>", "<user>", "<assistant>", "hello", "<end>", "more")
"""The model continues each with the next."""
TEMPLATE = (
    "{% for m in messages %}<{{ m.role }}> {{ m.content }} <end> {% endfor %}"
    "{% if add_generation_prompt %}<assistant> {% endif %}"
)
OPENING = (
    "{% for m in messages %}<end> <{{ m.role }}> {{ m.content }}{% endfor %}"
    "{% if add_generation_prompt %}<end> <assistant> {% endif %}"
)


def save_model(folder: Path, template: str | None, special: tuple[str, ...] = ("<end>",)) -> None:
    words = Tokenizer(models.WordLevel({word: number for number, word in enumerate(WORDS)}, "?"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    words.add_special_tokens(["<user>", "<assistant>", *special])
    PreTrainedTokenizerFast(tokenizer_object=words, eos_token="</s>", chat_template=template).save_pretrained(folder)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=len(WORDS), bos_token_id=None, eos_token_id=1, **sizes))
    with torch.no_grad():
        model.model.embed_tokens.weight.copy_(torch.eye(len(WORDS), 8))
        model.lm_head.weight.copy_(torch.eye(len(WORDS), 8).roll(1, 0))
    model.save_pretrained(folder)


def ask(folder: Path) -> None:
    generate.main([str(folder), "--chat", "--prompt", "more", "--temperature", "0"], standalone_mode=False)


@pytest.mark.parametrize(
    ("template", "special", "answer"),
    [
        (TEMPLATE, ("<end>",), "hello"),
        (TEMPLATE, (), "hello <end>"),
        (OPENING, ("<end>",), "hello"),
    ],
    ids=["a token", "plain text", "the next turn's token"],
)
def test_the_answer_ends_with_its_turn(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], template: str, special: tuple[str, ...], answer: str
) -> None:
    save_model(tmp_path, template, special)

    ask(tmp_path)

    assert capsys.readouterr().out.strip() == answer


@pytest.mark.parametrize(
    ("template", "complaint"), [(None, "tokenizer has none"), ("{{ raise_exception('no system') }}", "no system")]
)
def test_chat_is_refused_without_a_working_template(tmp_path: Path, template: str | None, complaint: str) -> None:
    save_model(tmp_path, template)

    with pytest.raises(EnvironmentProblem, match=complaint):
        ask(tmp_path)


def test_an_empty_prompt_works_without_a_begin_token(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    save_model(tmp_path, None)

    generate.main([str(tmp_path), "--temperature", "0", "--max_new_tokens", "4"], standalone_mode=False)

    assert capsys.readouterr().out.strip()
