"""A tokenizer whose tokens a test can read."""

from collections.abc import Sequence

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from torchtitan.components.tokenizer import BaseTokenizer

BOS, EOS = 0, 1


class CharTokenizer(BaseTokenizer):
    """Each character's token is its code point. Like a real tokenizer, it may lack a begin or an end token."""

    def __init__(self, has_bos: bool = True, has_eos: bool = True) -> None:
        super().__init__()
        self.has_bos = has_bos
        self.has_eos = has_eos

    def encode(self, text: str, add_bos: bool = False, add_eos: bool = False) -> list[int]:
        before = [BOS] if add_bos and self.has_bos else []
        after = [EOS] if add_eos and self.has_eos else []
        return [*before, *map(ord, text), *after]

    def decode(self, tokens: Sequence[int]) -> str:
        return "".join(map(chr, tokens))

    def get_vocab_size(self) -> int:
        return 0x110000
