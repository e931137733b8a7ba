"""The data of the two examples with language models."""

from pathlib import Path


def read_paragraphs(file, tokenizer, most_tokens=64):
    """Return the beginning of each paragraph of a text file, as a sample of a causal language model."""
    texts = [text for text in Path(file).read_text(encoding="utf-8").split("\n\n") if text.strip()]
    rows = tokenizer(texts, truncation=True, max_length=most_tokens)["input_ids"]
    return [{"input_ids": row, "labels": row} for row in rows if len(row) > 1]
