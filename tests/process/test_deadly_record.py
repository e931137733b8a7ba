"""A data record that kills each process that tokenizes it costs two incarnations, and then it is skipped."""

import json
import re
from pathlib import Path

import pytest

from elastic_train.config import load_config
from elastic_train.data.host_cache.corpus import ensure_corpus
from elastic_train.data.tokenization.tokenizer import load_tokenizer
from scripts.testbed.launched_run import config_path
from tests.process.conftest import CustomizePython, Launch, after_import
from tests.support.event_logs import named
from tests.support.loaders import inputs_of, loaders_of, take

END_S = 300
FLAGS = [
    # So that the other replica waits at its sync, and the run does not end meanwhile.
    *("--orchestrator.replicas", "2", "--lighthouse.min_replicas", "2"),
    *("--training.steps", "40", "--diloco.sync_every", "5", "--training.dataloader.virtual_shards", "2"),
]

# It gives the encoder what a lack of memory in a rank would do.
DEADLY_ENCODER = """
import os, signal

def encode_or_die(self, text, *args, encode=Encoder.encode, **kwargs):
    if text.startswith(os.environ["DEADLY"]) and "RANK" in os.environ:
        os.kill(os.getpid(), signal.SIGKILL)
    return encode(self, text, *args, **kwargs)

Encoder.encode = encode_or_die
"""


def number_read_at(step: int, data: Path) -> int:
    """The number of a document that replica 0 comes to around that step."""
    flags = {flag[2:]: value for flag, value in zip(FLAGS[::2], FLAGS[1::2], strict=True)}
    config = load_config(config_path("llama3_tiny.toml"), flags | {"training.dataset": str(data)}, {}).config
    tokens = inputs_of(take(loaders_of(config)[0], step)[-2:])
    return int(re.findall(r"document (\d+) ", load_tokenizer(ensure_corpus().tokenizer).decode(tokens))[0])


@pytest.mark.slow
@pytest.mark.timeout(2 * END_S)
@pytest.mark.parametrize("averaging", ["updates", pytest.param("gradients", marks=pytest.mark.extended)])
def test_a_record_that_kills_its_reader_twice_is_skipped(
    averaging: str, launch: Launch, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, customize_python: CustomizePython
) -> None:
    texts = [f"document {number} " + "counts its own words " * 6 for number in range(1, 401)]
    data = tmp_path / "texts.jsonl"
    data.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    deadly = number_read_at(15, data)
    monkeypatch.setenv("DEADLY", f"document {deadly} ")
    customize_python(after_import("elastic_train.data.tokenization.encoder", DEADLY_ENCODER))

    flags = [*FLAGS, "--training.dataset", str(data), "--diloco.averaging", averaging]
    run = launch("llama3_tiny.toml", *flags, own_server=True)
    assert run.wait(END_S) == 0, run.tail()

    record = f"{data}, record {deadly}"
    failures = named(run, "failure_detected")
    assert [(event["signal"], event["record"], event["host"]) for event in failures] == [
        ("SIGKILL", record, "localhost")
    ] * 2
    # The other replica holds the only state meanwhile, so it must not take that record over.
    assert {event["replica"] for event in failures} == {0}
    notes = [event["text"] for event in named(run, "note") if record in event["text"]]
    assert notes == [
        f"{record} is skipped from now on: a replica died twice while reading it (killed by SIGKILL)",
        f"skipped {record}: a replica died twice at it",
    ]
