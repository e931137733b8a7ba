"""Every document gets an end token: a tokenizer names one, in whichever of its files, or is refused."""

import json
from pathlib import Path
from typing import Any

import pytest

from elastic_train.config import EnvironmentProblem
from elastic_train.data.tokenization.tokenizer import Tokenizer, copy_tokenizer

VOCABULARY = {"a": 0, "b": 1, "<s>": 2, "</s>": 3}
FAST = {
    "model": {"vocab": {"a": 0, "b": 1}},
    "added_tokens": [{"id": 2, "content": "<s>"}, {"id": 3, "content": "</s>"}],
}
UNIGRAM = {"model": {"vocab": [["a", 0.0], ["b", 0.0], ["<s>", 0.0], ["</s>", 0.0]]}}


def write_files(folder: Path, **files: Any) -> Path:
    for name, content in files.items():
        (folder / f"{name}.json").write_text(json.dumps(content))
    return folder


TEMPLATE = [{"SpecialToken": {"id": "<s>"}}, {"Sequence": {"id": "A"}}, {"SpecialToken": {"id": "</s>"}}]


def processed(**processor: Any) -> dict[str, Any]:
    return {**FAST, "post_processor": {"type": "Sequence", "processors": [{"type": "ByteLevel"}, processor]}}


@pytest.mark.parametrize(
    "files",
    [
        {"tokenizer": processed(type="TemplateProcessing", single=TEMPLATE)},
        {"tokenizer": processed(type="RobertaProcessing", cls=["<s>", 2], sep=["</s>", 3])},
        {"vocab": VOCABULARY, "tokenizer_config": {"bos_token": "<s>", "eos_token": "</s>"}},
        {"tokenizer": FAST, "tokenizer_config": {"bos_token": "<s>", "eos_token": {"content": "</s>"}}},
        {"tokenizer": FAST, "special_tokens_map": {"bos_token": {"content": "<s>"}, "eos_token": "</s>"}},
        {"tokenizer": FAST, "generation_config": {"bos_token_id": 2, "eos_token_id": [3, 1]}},
        {"tokenizer": UNIGRAM, "config": {"bos_token_id": 2, "eos_token_id": 3}, "tokenizer_config": {"a": 1}},
    ],
)
def test_the_tokens_are_found_in_any_file_and_torchtitan_sees_them(tmp_path: Path, files: dict[str, Any]) -> None:
    tokenizer = Tokenizer.read(write_files(tmp_path, **files))
    copy = tmp_path / "copy"
    copy_tokenizer(tmp_path, copy)
    copied_config = json.loads((copy / "tokenizer_config.json").read_text())

    assert (tokenizer.bos, tokenizer.eos) == ("<s>", "</s>")
    assert copied_config["bos_token"] == "<s>"
    assert copied_config["eos_token"] in ("</s>", {"content": "</s>"})
    assert Tokenizer.read(copy).digest == tokenizer.digest


def test_a_tokenizer_may_have_no_begin_token_on_purpose(tmp_path: Path) -> None:
    settings = {"bos_token": None, "eos_token": "</s>"}
    write_files(tmp_path, vocab=VOCABULARY, tokenizer_config=settings, config={"bos_token_id": 2})

    assert Tokenizer.read(tmp_path).bos is None


@pytest.mark.parametrize(
    ("files", "fault"),
    [
        ({"tokenizer": FAST}, "names no token that ends a document"),
        ({"vocab": VOCABULARY, "tokenizer_config": {"eos_token": "<end>"}}, 'has no "<end>", which ends a document'),
        ({"vocab": VOCABULARY, "config": {"eos_token_id": 99}}, "names no token that ends a document"),
    ],
)
def test_a_tokenizer_without_an_end_token_is_refused(tmp_path: Path, files: dict[str, Any], fault: str) -> None:
    with pytest.raises(EnvironmentProblem) as caught:
        Tokenizer.read(write_files(tmp_path, **files))

    assert fault in str(caught.value)
    assert f'write "eos_token": "</s>" into {tmp_path}/tokenizer_config.json' in str(caught.value)


def test_another_token_or_vocabulary_is_another_tokenizer(tmp_path: Path) -> None:
    end = {"eos_token": "</s>"}
    digests = {Tokenizer.read(write_files(tmp_path, vocab=VOCABULARY, tokenizer_config=end)).digest}
    digests.add(Tokenizer.read(write_files(tmp_path, vocab=VOCABULARY, tokenizer_config={"eos_token": "b"})).digest)
    digests.add(Tokenizer.read(write_files(tmp_path, vocab={**VOCABULARY, "c": 4}, tokenizer_config=end)).digest)

    assert len(digests) == 3
