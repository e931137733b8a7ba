"""Tells from the names in a folder which split each file belongs to.

"test", "dev" and "evaluation" are also topics, as in ``blood-test-results.txt``. So such a word in a longer name gives
a split only if the name's form, or another file, shows that it is meant as one.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping

from elastic_train.data.file_formats import COMPRESSED, SUFFIXES, FileKind, format_suffix
from elastic_train.data.token_formats import SUFFIXES as TOKEN_SUFFIXES

SPLITS = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("validation", "valid", "val", "dev"), "validation"),
    **dict.fromkeys(("test", "testing", "eval", "evaluation"), "test"),
}
"""The split that a word stands for."""

_WORD = re.compile(r"[^-._/ \d()]+")
_FILLERS = {"data", "dataset", "set", "split", "part", "shard", "chunk", "of"} | {
    suffix[1:] for suffix in (*SUFFIXES, *COMPRESSED, *TOKEN_SUFFIXES)
}
"""Words that say nothing about the content."""
_TOPICS = ("training", "testing", "evaluation")
"""These also end many ordinary names."""
_SHARD = re.compile(r"(.+)-\d{5}-of-\d{5}")
_NO_SPLITS = (".py", ".md")
"""In source code and manuals, even a folder "test" or "dev" is a topic."""

_Frame = tuple[tuple[str, ...], tuple[str, ...]]
"""The words before and after the one that names a split."""


def splits_by_name(kinds: Mapping[str, FileKind | None]) -> dict[str, str]:
    """Return the split of each file; empty if it has none.

    Args:
        kinds: how each file is read, by its path in the folder.
    """
    named = {name: found for name in kinds if format_suffix(name) not in _NO_SPLITS and (found := [*_found(name)])}
    trained = [
        (kinds[name], word, frame)
        for name, found in named.items()
        for word, frame in found
        if kinds[name] and SPLITS[word] == "train"
    ]
    # training-guide.txt does not make a split of dev-guide.txt.
    frames = {frame for kind, word, frame in trained if word == "train" or kind != "text" or not frame[1]}
    is_divided = any(kind != "text" and (word == "train" or not any(frame)) for kind, word, frame in trained)

    def is_meant(name: str, word: str, frame: _Frame) -> bool:
        if frame in frames or _stands_alone(word, name) or _SHARD.match(os.path.basename(name)):
            return True
        # Records and tokens were prepared for training, so there the word more often names a split.
        kind = kinds[name]
        return kind is None or (kind != "text" and (is_divided or not (frame[1] or word in _TOPICS)))

    splits = dict.fromkeys(kinds, "")
    for name, found in named.items():
        # A folder that is named just like a split decides. Otherwise the last such word in the path does.
        words = [*(word for word, frame in found if is_meant(name, word, frame)), *name.lower().split("/")[:-1]]
        splits[name] = next((SPLITS[word] for word in reversed(words) if word in SPLITS), "")
    shards = {name: shard[1] for name in splits if (shard := _SHARD.match(os.path.basename(name)))}
    if "train" in shards.values():
        # Beside train-00000-of-00002, unsupervised-00000-of-00001 is a split too.
        splits |= {name: split for name, split in shards.items() if not splits[name]}
    return splits


def _words(text: str) -> tuple[str, ...]:
    return tuple(word for word in _WORD.findall(text.lower()) if word not in _FILLERS)


def _found(name: str) -> Iterator[tuple[str, _Frame]]:
    """Yield each word of a path that may name a split, with the other words of its folder's or file's name."""
    for words in map(_words, name.split("/")):
        yield from ((word, (words[:at], words[at + 1 :])) for at, word in enumerate(words) if word in SPLITS)


def _stands_alone(word: str, name: str) -> bool:
    """Return whether the word is a whole name or a part between dots, as in ``test_data/`` and ``wiki.test.raw``."""
    return any(_words(part) == (word,) for part in re.split(r"[/.]", name))
