"""A data record that kills each process that tokenizes it costs two incarnations, and then it is skipped."""

import json
import os
from pathlib import Path

import pytest

from tests.process.conftest import Launch

END_S = 300
DEADLY = 41
"""The record that kills, counted from 1; its reader comes to it around step 15."""
FLAGS = [
    # So that the other replica waits at its sync, and the run does not end meanwhile.
    *("--orchestrator.replicas", "2", "--lighthouse.min_replicas", "2"),
    *("--training.steps", "40", "--diloco.sync_every", "5", "--training.dataloader.virtual_shards", "2"),
]

# Python imports it at the start of each process. It gives the tokenizer what a bug in native code would do.
SITECUSTOMIZE = """
import os, signal, sys
from importlib.util import find_spec

class Finder:
    def find_spec(self, name, path=None, target=None):
        if name != "torchtitan.components.tokenizer":
            return None
        sys.meta_path.remove(self)
        spec = find_spec(name)
        execute = spec.loader.exec_module

        def exec_module(module):
            execute(module)
            encode = module.HuggingFaceTokenizer.encode

            def encode_or_die(self, text, *args, **kwargs):
                if "abracadabra" in text:
                    os.kill(os.getpid(), signal.SIGKILL)
                return encode(self, text, *args, **kwargs)

            module.HuggingFaceTokenizer.encode = encode_or_die

        spec.loader.exec_module = exec_module
        return spec

sys.meta_path.insert(0, Finder())
"""


@pytest.mark.timeout(2 * END_S)
def test_a_record_that_kills_its_reader_twice_is_skipped(
    launch: Launch, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    texts = [f"document {number} " + "counts its own words " * 6 for number in range(1, 401)]
    texts[DEADLY - 1] += "abracadabra"
    data = tmp_path / "texts.jsonl"
    data.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "sitecustomize.py").write_text(SITECUSTOMIZE)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(tmp_path / "site"), os.environ.get("PYTHONPATH", "")]))

    run = launch("llama3_tiny.toml", *FLAGS, "--training.dataset", str(data), own_server=True)
    assert run.wait(END_S) == 0, run.tail()

    record = f"{data}, record {DEADLY}"
    failures = [event for event in run.events() if event["event"] == "failure_detected"]
    assert [(event["signal"], event["record"], event["host"]) for event in failures] == [
        ("SIGKILL", record, "localhost")
    ] * 2
    notes = [event["text"] for event in run.events() if event["event"] == "note" and record in event["text"]]
    assert notes == [
        f"{record} is skipped from now on: two incarnations died while they read it (killed by SIGKILL)",
        f"skipped {record}: two incarnations died at it",
    ]
