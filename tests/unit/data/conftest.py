"""What the tests of the data get."""

import threading

import pytest

from elastic_train.data.read_ahead import ReadAhead


@pytest.fixture(autouse=True)
def stop_reading_ahead(monkeypatch):
    """A loader's thread that outlives its test would report to the next test's monitor, and call its patches."""
    readers = set()
    follow = ReadAhead.follow
    monkeypatch.setattr(ReadAhead, "follow", lambda reader, items: readers.add(reader) or follow(reader, items))
    yield
    for reader in list(readers):
        reader.follow(None)
    # Unlike ``close``, this also waits for a thread that reads from a stream.
    for thread in threading.enumerate():
        if thread.name == "read ahead":
            thread.join(timeout=10)
