"""A text gets the ids that the exported model's prompts get, in the controller and in the ranks."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from tokenizers import Tokenizer as Fast
from tokenizers import models, pre_tokenizers, processors
from torchtitan.components.tokenizer import HuggingFaceTokenizer
from transformers import AutoTokenizer

from elastic_train.data.host_cache.corpus import ensure_corpus
from elastic_train.data.host_cache.preparation import ensure_tokenizer
from elastic_train.data.tokenization.encoder import Encoder
from elastic_train.data.tokenization.tokenizer import Tokenizer, copy_tokenizer, export_tokenizer

WORDS = {"<s>": 0, "</s>": 1, "a": 2, "Ġ": 3, "1": 4, "ĠĠ": 5, "11": 6, "<x>": 7}
MERGES = [("Ġ", "Ġ"), ("1", "1")]
TEXT = "a  11 <x> a"
ADDED = {"7": {"content": "<x>", "lstrip": True, "rstrip": True, "normalized": False, "special": False}}
NO_FILE = "vocab.json and merges.txt"


def around(single: str) -> processors.TemplateProcessing:
    return processors.TemplateProcessing(single=single, special_tokens=[("<s>", 0), ("</s>", 1), ("<x>", 7)])


def make(folder: Path, processor: Any, **config: Any) -> Path:
    folder.mkdir()
    tokenizer = Fast(models.BPE(WORDS, MERGES))
    if processor == NO_FILE:
        tokenizer.model.save(str(folder))
    else:
        steps = [pre_tokenizers.Digits(individual_digits=True), pre_tokenizers.ByteLevel(add_prefix_space=False)]
        tokenizer.pre_tokenizer, tokenizer.post_processor = pre_tokenizers.Sequence(steps), processor
        tokenizer.save(str(folder / "tokenizer.json"))
    named = {"bos_token": "<s>", "eos_token": "</s>", "added_tokens_decoder": ADDED}
    (folder / "tokenizer_config.json").write_text(json.dumps({**named, **config}))
    return folder


@pytest.mark.parametrize("model_type", ["llama", "qwen3"])
@pytest.mark.parametrize(
    ("processor", "config", "begin"),
    [
        pytest.param(processors.ByteLevel(), {"tokenizer_class": "GPT2Tokenizer"}, [], id="smollm2"),
        pytest.param(processors.ByteLevel(), {"add_bos_token": True}, [], id="deepseek"),
        pytest.param(processors.Sequence([processors.ByteLevel(), around("<s> $A")]), {}, [0], id="llama3"),
        pytest.param(around("<s> $A"), {"add_bos_token": False}, [0], id="the key says no"),
        pytest.param(around("<s> $A"), {"tokenizer_class": "GPTNeoXTokenizer"}, [0], id="the class says no"),
        pytest.param(around("<x> <s> $A </s>"), {}, [7, 0], id="two before and one behind"),
        pytest.param(None, {"add_bos_token": True}, [], id="no post-processor"),
        pytest.param(NO_FILE, {}, [], id="gpt2"),
        pytest.param(NO_FILE, {"add_bos_token": True}, [], id="opt"),
    ],
)
def test_a_text_begins_as_a_prompt_of_the_export(
    tmp_path: Path, processor: Any, config: dict[str, Any], begin: list[int], model_type: str
) -> None:
    folder = make(tmp_path / "given", processor, **config)
    copy = ensure_tokenizer(Tokenizer.read(folder))
    loaded = HuggingFaceTokenizer(tokenizer_path=str(copy)).tokenizer
    before = loaded.to_str()
    copy_tokenizer(folder, tmp_path / "run")
    export_tokenizer(tmp_path / "run", tmp_path / "out")
    (tmp_path / "out" / "config.json").write_text(json.dumps({"model_type": model_type}))
    judge = AutoTokenizer.from_pretrained(tmp_path / "out")
    bare, prompt = judge.encode(TEXT, add_special_tokens=False), judge.encode(TEXT)

    assert prompt[: len(begin) + len(bare)] == begin + bare
    for encoder in (Encoder.load(folder), Encoder(loaded, copy)):
        assert encoder.encode(TEXT, add_bos=False, add_eos=False) == bare
        assert encoder.encode(TEXT, add_bos=True, add_eos=False) == begin + bare
        assert encoder.encode(TEXT, add_bos=True, add_eos=True) == [*begin, *bare, 1]
        assert encoder.encode("", add_bos=False, add_eos=True) == [1]
        assert (encoder.end_token, encoder.size) == (1, len(WORDS))
    assert loaded.to_str() == before
    exported = Fast.from_file(str(tmp_path / "out" / "tokenizer.json"))
    assert exported.decode([7, 1], skip_special_tokens=True) == "<x>"


def test_the_size_includes_tokens_that_only_the_config_names(tmp_path: Path) -> None:
    encoder = Encoder.load(make(tmp_path / "given", None, pad_token="<pad>"))

    assert encoder.encode("<pad>", add_bos=False, add_eos=False) == [encoder.size - 1] == [len(WORDS)]


CONTROLLER = """
import json, os, sys, threading, time
from pathlib import Path
from elastic_train.data.tokenization.encoder import Encoder

encoder = Encoder.load(Path(sys.argv[1]), "{{ messages[0].content }}")
threads, text = len(os.listdir("/proc/self/task")), "some words " * 50_000
encoder.encode("a", add_bos=True, add_eos=True)
encoder.conversation('[{"role": "user", "content": "a"}]')
assert len(os.listdir("/proc/self/task")) == threads
if not (child := os.fork()):
    os._exit(0)
os.waitpid(child, 0)
assert not {"torch", "torchtitan", "transformers"} & sys.modules.keys()

# From here on this thread runs only while the other one lets go of the GIL by itself.
sys.setswitchinterval(100)
stored = json.dumps([{"role": "user", "content": text}])
for work in (lambda: encoder.encode(text, add_bos=True, add_eos=True), lambda: encoder.conversation(stored)):
    reader, beats = threading.Thread(target=work), 0
    reader.start()
    while reader.is_alive():
        time.sleep(0.001)
        beats += 1
    assert beats > 5, beats
"""


def test_the_encoder_releases_the_gil_starts_no_threads_and_imports_nothing_heavy() -> None:
    environment = {name: value for name, value in os.environ.items() if name != "TOKENIZERS_PARALLELISM"}
    command = [sys.executable, "-c", CONTROLLER, str(ensure_corpus().tokenizer)]

    ended = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    assert (ended.returncode, ended.stderr) == (0, "")
