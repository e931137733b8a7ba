"""Conversations get transformers' ids, and the mask that it gives where a template has generation tags."""

import json
import shutil
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tokenizers import Tokenizer
from transformers import AutoTokenizer

from elastic_train.config import EnvironmentProblem
from elastic_train.data.host_cache.corpus import ensure_corpus
from elastic_train.data.sources import Source, with_template
from elastic_train.data.tokenization.chat_template import ChatTemplate
from elastic_train.data.tokenization.encoder import Encoder
from elastic_train.data.tokenization.tokenizer import copy_tokenizer, export_tokenizer, stored_template
from tests.support.chat_templates import CHATML, CONVERSATIONS, QWEN3, SPECIAL, STYLES, chat, expected, untagged
from tests.support.mutations import fuzz


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    folder = shutil.copytree(ensure_corpus().tokenizer, tmp_path / "tokenizer")
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    tokenizer.add_special_tokens(list(SPECIAL))
    tokenizer.save(str(folder / "tokenizer.json"))
    return folder


def compiled(source: str) -> ChatTemplate:
    return ChatTemplate(source, {"bos_token": "<s>", "eos_token": "</s>"}, ["</s>", *SPECIAL])


def answers(source: str, messages: list[dict[str, Any]]) -> list[str]:
    text, spans = compiled(source).render(messages)
    return [text[start:end] for start, end in spans]


@pytest.mark.parametrize("style", STYLES)
def test_ids_and_masks_are_those_of_transformers(folder: Path, style: str) -> None:
    judge, tagged = AutoTokenizer.from_pretrained(folder), STYLES[style]
    assert "generation %" not in untagged(tagged)

    for source in (tagged, untagged(tagged)):
        encoder = Encoder.load(folder, source)
        for name, messages in CONVERSATIONS.items():
            ids, mask = encoder.conversation(json.dumps(messages))
            assert (ids, mask) == expected(judge, messages, tagged), name
            assert any(mask) == (name != "no answer")


@pytest.mark.parametrize("text", ["Zebras", "[{", "[]", '{"role": "user"}', '[{"role": "user", "content": 5}]'])
def test_a_string_that_is_no_conversation_is_a_text_that_counts_whole(folder: Path, text: str) -> None:
    judge = AutoTokenizer.from_pretrained(folder)
    ids = [judge.bos_token_id, *judge(text, add_special_tokens=False).input_ids, judge.eos_token_id]

    assert Encoder.load(folder, CHATML).conversation(text) == (ids, [True] * len(ids))


PIECES = st.sampled_from([*SPECIAL, "assistant", "\n", " ", "a", "<think>", "</think>", "Zebras", "{{", "</s>"])
ROLES = st.sampled_from(["system", "user", "assistant", "tool"])
MESSAGES = st.fixed_dictionaries({"role": ROLES, "content": st.lists(PIECES, max_size=5).map("".join)})


@fuzz(50)
@given(st.sampled_from(["chatml", "llama3", "qwen3", "gpt-oss", "mistral"]), st.lists(MESSAGES, min_size=1, max_size=5))
def test_fuzz_no_content_moves_the_spans(style: str, messages: list[dict[str, Any]]) -> None:
    assert answers(untagged(STYLES[style]), messages) == answers(STYLES[style], messages)


def test_tags_decide_where_a_template_has_them() -> None:
    source = (
        "{% for m in messages %}{{ m.content[0] }}{% generation %}{{ m.content[1] }}{% endgeneration %}{% endfor %}"
    )

    assert answers(source, chat("ab", "cd")) == ["b", "d"]


@pytest.mark.parametrize(
    ("source", "expected_answers"),
    [
        pytest.param(
            "{% for m in messages %}<|{{ m.role }}|>{{ m.content }}{% endfor %}{{ eos_token }}",
            ["b<|user|>", "d</s>"],
            id="the next token ends a turn",
        ),
        pytest.param(
            "{% for m in messages %}{{ m.role }}: {{ m.content + '\n\n' }}{% endfor %}",
            ["b\n\n", "d\n\n"],
            id="white space ends a turn",
        ),
        pytest.param(
            "{% for m in messages %}<|{{ m.role }}|>{{ m.content }}<|end|>{% endfor %}"
            "{{ '<|assistant|>' if add_generation_prompt else '<|return|>' }}",
            ["b<|end|>", "d<|end|>"],
            id="a token ends the text",
        ),
        pytest.param(
            "{% for m in messages %}<|{{ m.role }}|>{{ '<think></think>' if loop.last and m.role == 'assistant' }}"
            "{{ m.content }}</s>{% endfor %}{{ '<|assistant|><think>' if add_generation_prompt }}",
            ["b</s>", "</think>d</s>"],
            id="the prompt opens the thought",
        ),
        pytest.param(
            "{% macro turn(m) %}{{ m.role }}:{% generation %}{{ m.content }}</s>{% endgeneration %}{% endmacro %}"
            "{% for m in messages %}{{ turn(m) }}{% endfor %}",
            ["b</s>", "d</s>"],
            id="tags in a macro",
        ),
        pytest.param(
            "{% set all %}{% for m in messages %}{{ m.role }}:{{ m.content }}</s>{% endfor %}{% endset %}{{ all }}",
            ["b</s>", "d</s>"],
            id="collected output",
        ),
    ],
)
def test_answers_are_found_in_unusual_templates(source: str, expected_answers: list[str]) -> None:
    assert answers(source, chat("a", "b", "c", "d")) == expected_answers


def test_rendering_time_is_linear_in_the_turns() -> None:
    template = compiled(untagged(QWEN3))

    def seconds(turns: int) -> float:
        messages, began = chat(*["word " * 20] * 2 * turns), time.process_time()
        assert len(template.render(messages)[1]) == turns
        return time.process_time() - began

    assert min(seconds(2000), seconds(2000)) < 40 * min(seconds(200), seconds(200))


def test_a_template_always_gets_the_same_date() -> None:
    assert compiled("{{ strftime_now('%d %b %Y %H:%M') }}").render(chat("Hi")) == ("01 Jan 2025 00:00", [])


def test_half_a_surrogate_pair_is_replaced(folder: Path) -> None:
    encoder = Encoder.load(folder, CHATML)

    broken, mended = (encoder.conversation(json.dumps(chat("a", text))) for text in ("b\ud83d", "b\ufffd"))

    assert broken == mended


@pytest.mark.parametrize(
    ("source", "stored", "cause"),
    [
        ("", json.dumps(chat("a")), "needs a chat template"),
        ("{{ messages[0].content + 5 }}", json.dumps(chat("a")), "fails on the conversation: can only concatenate"),
        ("{{ raise_exception('Roles must alternate') }}", json.dumps(chat("a")), "Roles must alternate"),
        ("{{ messages.pop() }}", json.dumps(chat("a")), "unsafe"),
        ("{{ dict.pop(messages[0], 'role') }}", json.dumps(chat("a")), "no attribute 'pop'"),
        ("{{ namespace(_a=1) }}", json.dumps(chat("a")), "may not have the attribute _a"),
        ("{{ messages | length }}{{ messages }}", json.dumps(chat("a", "b")), "where the assistant's turns are"),
        ("{% for m in messages %}{{ m.content | upper }}{% endfor %}", json.dumps(chat("a", "b")), "as it is: enclose"),
    ],
)
def test_a_conversation_that_cannot_be_rendered_is_refused_with_the_cause(
    folder: Path, source: str, stored: str, cause: str
) -> None:
    with pytest.raises(ValueError, match=cause):
        Encoder.load(folder, source).conversation(stored)


VALUES = st.recursive(
    st.none() | st.integers() | PIECES,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from(["role", "function"]), inner),
    max_leaves=4,
)
FIELDS = dict.fromkeys(("content", "tool_calls", "thinking"), VALUES)


@fuzz(50)
@given(st.sampled_from(list(STYLES)), st.lists(st.fixed_dictionaries({"role": ROLES}, optional=FIELDS), min_size=1))
def test_fuzz_any_messages_give_ordered_spans_or_a_value_error(style: str, messages: list[dict[str, Any]]) -> None:
    template = compiled(untagged(STYLES[style]))

    with suppress(ValueError):
        text, spans = template.render(messages)
        offsets = [0, *(offset for span in spans for offset in span), len(text)]
        assert offsets == sorted(offsets)


def store(folder: Path, in_config: Any, in_file: str | None = None) -> None:
    config = json.loads((folder / "tokenizer_config.json").read_text())
    (folder / "tokenizer_config.json").write_text(json.dumps({**config, "chat_template": in_config}))
    if in_file is not None:
        (folder / "chat_template.jinja").write_text(in_file, encoding="utf-8")


@pytest.mark.parametrize(
    ("in_config", "in_file"),
    [
        ("für", None),
        ("other", "für"),
        ([{"name": "tool_use", "template": "other"}, {"name": "default", "template": "für"}], None),
    ],
)
def test_run_and_export_keep_the_template_that_transformers_chooses(
    folder: Path, tmp_path: Path, in_config: Any, in_file: str | None
) -> None:
    store(folder, in_config, in_file)
    copy_tokenizer(folder, tmp_path / "run")
    export_tokenizer(tmp_path / "run", tmp_path / "out")

    for copy in (folder, tmp_path / "run", tmp_path / "out"):
        assert stored_template(copy) == AutoTokenizer.from_pretrained(copy).get_chat_template() == "für"


@pytest.mark.parametrize(
    ("in_config", "complaint"),
    [
        ("a\n{% for %}", r"does not compile \(line 2: .*: repair it"),
        ("{{ a | unknown }}", "does not compile .*No filter named 'unknown'"),
        ("{% break %}", "does not compile"),
    ],
)
def test_a_broken_template_is_refused(folder: Path, in_config: Any, complaint: str) -> None:
    store(folder, in_config)

    with pytest.raises(EnvironmentProblem, match=complaint):
        with_template(Source(kind="json", name="chats", is_chat=True), folder)
