"""Whatever the ranks of a replica find in the held-out data, they go on and end together, and read all of it once."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import datasets
import pytest
from hypothesis import given
from hypothesis import strategies as st
from torchtitan.components.loss import IGNORE_INDEX

from elastic_train.data.loader import ElasticDataLoader
from elastic_train.data.shards.documents import Documents
from elastic_train.replica.evaluation.batches import EvaluationAborted, HeldOutData
from tests.support.char_tokenizer import CharTokenizer
from tests.support.replica_groups import Alone, on_each_rank, together


class FailingTokenizer(CharTokenizer):
    """A token for each character, and one for the end. A document with an x cannot be tokenized."""

    def encode(self, text: str, add_bos: bool = False, add_eos: bool = False) -> list[int]:
        if "x" in text:
            raise OSError("the disk is gone")
        return super().encode(text, add_eos=True)


def evaluate(
    texts: list[str],
    ranks: int,
    *,
    seq_len: int = 4,
    batch: int = 2,
    microbatches: int = 1,
    abort_at: int | None = None,
    weight: float = 1.0,
) -> list[tuple[list[list[int]], int, str]]:
    """Of each rank the labels of its batches, how many of them count, and why it was given up.

    Rank 0 is told to leave when it has ``abort_at`` batches.
    """
    controls = together(ranks)
    config = ElasticDataLoader.Config()
    config = replace(config, sources=(replace(config.sources[0], weights=((0, weight),)),))
    settings = {"dp_world_size": ranks, "tokenizer": FailingTokenizer(), "seq_len": seq_len, "local_batch_size": batch}

    def act(rank: int) -> tuple[list[list[int]], int, str]:
        labels: list[list[int]] = []
        obstacle = lambda: "it leaves" if rank == 0 and len(labels) == abort_at else ""  # noqa: E731
        data = HeldOutData(config, controls[rank], obstacle, microbatches=microbatches)
        try:
            for _, drawn in data.build(dp_rank=rank, **settings):
                assert drawn.shape == (batch, seq_len)
                labels.append(drawn.flatten().tolist())
        except EvaluationAborted as reason:
            return labels, data.tokens, str(reason)
        return labels, data.tokens, ""

    with pytest.MonkeyPatch.context() as patch:
        data = datasets.Dataset.from_dict({"text": texts})
        patch.setattr(
            "elastic_train.data.shards.opening.open_documents", lambda _, shards, **__: Documents(data, shards)
        )
        return on_each_rank(ranks, act)


@given(
    texts=st.lists(st.text("abcdef", max_size=20), min_size=1, max_size=9),
    ranks=st.integers(1, 3),
    seq_len=st.integers(1, 9),
    microbatches=st.integers(1, 3),
)
def test_every_label_counts_once_and_ranks_end_together(
    texts: list[str], ranks: int, seq_len: int, microbatches: int
) -> None:
    evaluation = evaluate(texts, ranks, seq_len=seq_len, microbatches=microbatches)

    expected = Counter(token for text in texts if text for token in [*map(ord, text[1:]), 1])
    if not expected:
        assert evaluation == [([], 0, "its data has no token that counts in the loss")] * ranks
        return
    labels = Counter(
        label for batches, _, _ in evaluation for batch in batches for label in batch if label != IGNORE_INDEX
    )
    assert labels == expected
    assert sum(tokens for _, tokens, _ in evaluation) == expected.total()
    (drawn,) = {len(batches) for batches, _, _ in evaluation}
    assert drawn % microbatches == 0


def test_all_ranks_abort_together() -> None:
    evaluation = evaluate(["a" * 16, "b" * 16], ranks=2, abort_at=1)
    assert [(len(batches), reason) for batches, _, reason in evaluation] == [(1, "it leaves")] * 2

    evaluation = evaluate(["a" * 16, "x"], ranks=2)
    assert evaluation == [([], 0, "its data cannot be read: the disk is gone")] * 2


def test_the_data_is_opened_once_unless_it_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    texts = ["abcd", "efgh"]
    opened: list[int] = []

    def open_documents(_: object, shards: int, **__: object) -> Documents:
        opened.append(shards)
        return Documents(datasets.Dataset.from_dict({"text": texts}), shards)

    monkeypatch.setattr("elastic_train.data.shards.opening.open_documents", open_documents)
    data = HeldOutData(ElasticDataLoader.Config(virtual_shards=64), Alone())

    def read() -> list[list[int]]:
        settings = {
            "dp_world_size": 1,
            "dp_rank": 0,
            "tokenizer": FailingTokenizer(),
            "seq_len": 4,
            "local_batch_size": 1,
        }
        return [labels.tolist() for _, labels in data.build(**settings)]

    first = read()
    assert read() == first != []
    assert opened == [1]
    with monkeypatch.context() as patch:
        patch.setattr(FailingTokenizer, "encode", lambda *_, **__: 1 // 0)
        with pytest.raises(EvaluationAborted, match="division"):
            read()
    assert read() == first
    assert opened == [1, 1]


def test_a_source_is_evaluated_while_its_weight_in_the_mixture_is_0() -> None:
    (result,) = evaluate(["abc", "de"], 1, weight=0.0)

    assert result[1:] == (5, "")
    assert [result] == evaluate(["abc", "de"], 1)
