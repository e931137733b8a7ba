from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from torchtitan.components.tokenizer import HuggingFaceTokenizer

from elastic_train.data.host_cache.corpus import tokenizer_folder
from elastic_train.data.shards.packing import PieceTokenizer, cut


@given(text=st.text(alphabet="ab \n", max_size=80), limit=st.integers(1, 20))
def test_pieces_join_to_the_text_and_keep_the_limit(text: str, limit: int) -> None:
    pieces = list(cut(text, limit))

    assert "".join(pieces) == text
    assert all(0 < len(piece) <= limit for piece in pieces) or pieces == [""]


@pytest.mark.parametrize(
    ("text", "pieces"),
    [
        ("def f():\n    pass\nx = 1\ny", ["def f():\n    pass\n", "x = 1\ny"]),
        ("one two three four five six", ["one two three four", " five six"]),
        ("one\n\n  two" + "x" * 30, ["one\n\n  ", "two" + "x" * 17, "x" * 13]),
    ],
)
def test_cut_between_words_else_behind_white_space_else_anywhere(text: str, pieces: list[str]) -> None:
    assert list(cut(text, 20)) == pieces


def test_tokens_of_the_pieces_are_those_of_the_whole() -> None:
    tokenizer: Any = HuggingFaceTokenizer(tokenizer_path=str(tokenizer_folder("")))
    with open(__file__, encoding="utf-8") as file:
        code = file.read()

    for text in ("", "a", code, code.replace("\n", " "), "zwölf Boxkämpfer jagen Viktor 🥊 " * 20):
        encoded = list(PieceTokenizer(tokenizer, piece_chars=100).encode(text))
        tokens = [token for _, piece in encoded for token in piece]
        assert tokens == tokenizer.encode(text, add_bos=True, add_eos=True)
        for first in range(len(encoded)):
            assert list(PieceTokenizer(tokenizer, piece_chars=100).encode(text, first)) == encoded[first:]
