import gzip
import random

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from elastic_train.data import preview, size_estimate
from elastic_train.data.sources import find_source
from elastic_train.data.tokenization.encoder import Encoder
from tests.support.loaders import word_tokenizer, write_records


@pytest.fixture(scope="module")
def texts():
    draw = random.Random(0)
    return [" ".join(f"w{n}" for n in draw.choices(range(1, 9999), k=draw.randint(50, 150))) for _ in range(12_000)]


@pytest.fixture(scope="module")
def encoder(tmp_path_factory):
    return Encoder.load(word_tokenizer(tmp_path_factory.mktemp("tokenizer"), 9999))


@pytest.mark.parametrize(
    "read_bytes", [pytest.param(1 << 25, marks=pytest.mark.slow), 1 << 20], ids=["whole", "beginnings"]
)
@pytest.mark.parametrize("name", ["a.jsonl", "a.jsonl.gz", "a.txt", "a.parquet", "a.arrow"])
def test_the_estimate_is_near_the_tokens(tmp_path, monkeypatch, texts, encoder, name, read_bytes):
    monkeypatch.setattr(preview, "_READ_BYTES", read_bytes)
    path = tmp_path / name
    table = pa.table({"text": texts})
    match path.suffix:
        case ".jsonl":
            write_records(path, texts)
        case ".gz":
            path.write_bytes(gzip.compress(write_records(tmp_path / "plain", texts).read_bytes(), 1))
        case ".txt":
            path.write_text("\n".join(texts))
        case ".parquet":
            pq.write_table(table, path)
        case ".arrow":
            with pa.ipc.new_stream(path, table.schema) as stream:
                stream.write_table(table)

    estimate = size_estimate.estimated_tokens(find_source(str(path), ""), encoder, 128)

    assert estimate == pytest.approx(sum(text.count("w") for text in texts), rel=0.1)
