"""Small data files and a small tokenizer, for the checks before a run."""

import json
from pathlib import Path

from tokenizers import Tokenizer as Fast
from tokenizers import models, pre_tokenizers

WORDS = {"a": 0, "b": 1, "<s>": 2, "</s>": 3, "?": 4}
ENDS = {"bos_token": "<s>", "eos_token": "</s>"}


def write_tokenizer(folder: Path, model: models.Model | None = None) -> Fast:
    tokenizer = Fast(model or models.WordLevel(WORDS, unk_token="?"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps(ENDS))
    return tokenizer


def write_named_files(folder: Path, *names: str) -> Path:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)
    return folder
