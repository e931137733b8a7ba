"""Any manifest gives a valid checkpoint, or a CorruptCheckpoint with one line."""

import json
import os
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from elastic_train.config import RunConfig
from elastic_train.config.live import ConfigHistory, with_settings
from elastic_train.replica.checkpoint.completion import finish
from elastic_train.replica.checkpoint.manifest_file import (
    MANIFEST,
    MANIFEST_LIMIT,
    CheckpointInfo,
    CorruptCheckpoint,
    _checksum_of,
)
from elastic_train.replica.checkpoint.storage import check, has_resumable
from tests.support.mutations import changed, fuzz

FACTS = CheckpointInfo(step=1, outer_step=1, state_hash="00ff", full=True, origin={}, tokens=64)
QUICK = settings(max_examples=150, derandomize=True, database=None)
NAMES = st.sampled_from(["", ".", "..", "/dev/zero", "../x", "a\0", "a\nb", "\ud83d", "x" * 300, "pipe", "tensors"])
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | NAMES,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(NAMES | st.just("size"), inner, max_size=2),
    max_leaves=4,
)
KEY_PATHS = [
    ("facts",),
    ("files",),
    *(("facts", name) for name in (*vars(FACTS), "more")),
    ("files", "tensors", "size"),
    ("files", "tensors", "xxh3"),
]


@pytest.fixture(scope="module")
def written(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, str]:
    """A checkpoint, and its intact manifest."""
    staging = tmp_path_factory.mktemp("fuzz") / "staging"
    staging.mkdir()
    (staging / "tensors").write_bytes(b"")
    path = finish(staging, FACTS, keep=0).path
    os.mkfifo(path / "pipe")
    return path, (path / MANIFEST).read_text(encoding="utf-8")


def refusal(path: Path, manifest: bytes) -> str | None:
    (path / MANIFEST).write_bytes(manifest)
    has_resumable(path.parent)
    try:
        facts = check(path).info
    except CorruptCheckpoint as error:
        text = str(error)
    else:
        tokens = 0 if facts.tokens is None else facts.tokens
        assert [type(value) for value in (vars(facts) | {"tokens": tokens}).values()] == [
            int,
            int,
            str,
            bool,
            bool,
            dict,
            int,
            tuple,
            int,
            ConfigHistory,
            tuple,
        ]
        assert all(type(loss) is float for loss in facts.losses)
        assert min(facts.step, facts.outer_step, tokens, facts.restores) >= 0
        return None
    assert text.startswith(str(path.parent))
    assert text.isprintable()
    return text


def sealed(content: dict[str, Any]) -> bytes:
    del content["checksum"]
    return json.dumps({**content, "checksum": _checksum_of(content)}).encode()


@QUICK
@given(start=st.integers(0, 300), cut=st.integers(0, 300), inserted=st.binary(max_size=8))
@example(start=0, cut=0, inserted=b"[" * 100_000)
@example(start=0, cut=1000, inserted=b"9" * 100_000)
def test_a_manifest_with_any_changed_bytes_is_valid_or_refused(
    written: tuple[Path, str], start: int, cut: int, inserted: bytes
) -> None:
    path, intact = written

    refusal(path, intact[:start].encode() + inserted + intact[start + cut :].encode())


@QUICK
@given(key_path=st.sampled_from(KEY_PATHS) | st.tuples(st.just("files"), NAMES), value=VALUES)
def test_a_manifest_with_any_value_under_a_right_checksum_is_valid_or_refused(
    written: tuple[Path, str], key_path: tuple[str, ...], value: Any
) -> None:
    path, intact = written
    content = parent = json.loads(intact)
    for key in key_path[:-1]:
        parent = parent[key]
    parent[key_path[-1]] = value

    refusal(path, sealed(content))


@pytest.mark.parametrize("name", ["pipe", "/dev/zero", "../step-1/tensors", ".."])
def test_only_regular_files_of_the_folder_are_read(written: tuple[Path, str], name: str) -> None:
    path, intact = written
    content = json.loads(intact)
    content["files"][name] = content["files"]["tensors"]

    assert refusal(path, sealed(content))


def test_a_manifest_above_the_size_limit_is_refused(written: tuple[Path, str]) -> None:
    path, intact = written

    assert refusal(path, intact.encode().ljust(MANIFEST_LIMIT)) is None
    assert f"the limit is {MANIFEST_LIMIT}" in str(refusal(path, intact.encode().ljust(MANIFEST_LIMIT + 1)))


HISTORY = {
    "changes": {"training.steps": [10, 20], "optimizer.lr": [0.1, 0.2], "training.sources": [[], [{"dataset": "a"}]]},
    "chosen": {"diloco.outer_momentum": 0.5},
}


def with_history(intact: str, history: Any) -> bytes:
    content = json.loads(intact)
    content["facts"]["history"] = history
    return sealed(content)


def test_a_manifest_gives_its_history_and_that_of_an_earlier_release_has_none(written: tuple[Path, str]) -> None:
    path, intact = written
    assert refusal(path, with_history(intact, HISTORY)) is None
    assert check(path).info.history == ConfigHistory(**HISTORY)

    content = json.loads(intact)
    del content["facts"]["history"]
    assert refusal(path, sealed(content)) is None
    assert check(path).info.history == ConfigHistory()


@fuzz()
@given(history=changed(HISTORY))
@example(history={"changes": {"training.steps": []}, "chosen": {}})
@example(history={"changes": {"training.steps": [10, "many"]}, "chosen": {}})
@example(history={"changes": {"training.steps": [10, None]}, "chosen": {}})
@example(history={"changes": {}, "chosen": {"diloco.outer_momentum": "high"}})
def test_a_damaged_history_is_refused_or_has_values_that_a_config_takes(
    written: tuple[Path, str], history: Any
) -> None:
    path, intact = written

    if refusal(path, with_history(intact, history)) is None:
        read = check(path).info.history
        with_settings(RunConfig(), {**read.chosen, **{key: read.latest(key, None) for key in read.changes}})
