"""Stores: each at a port of its own, and at no address but the one that it was given."""

import socket
import subprocess
import sys

import pytest

from elastic_train.exchange.store import connect_store, open_store


def test_stores_of_several_replicas_never_share_a_port() -> None:
    stores = [open_store("127.0.0.1") for _ in range(20)]
    assert len({store.port for store in stores}) == 20


def test_a_store_listens_and_answers_only_at_its_address() -> None:
    program = (
        "import psutil\n"
        "from torch.distributed import TCPStore\n"
        "from elastic_train.exchange.store import open_store\n"
        "store = open_store('127.0.0.1')\n"
        "found = [c.laddr for c in psutil.Process().net_connections() if c.status == psutil.CONN_LISTEN]\n"
        "TCPStore('127.0.0.1', store.port, is_master=False, wait_for_workers=False).set('key', 'value')\n"
        "print([address.ip for address in found], found[0].port == store.port, store.get('key').decode())\n"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout.split() == ["['127.0.0.1']", "True", "value"], done.stderr


def test_an_address_of_another_host_is_refused() -> None:
    # An address for documentation (RFC 5737).
    with pytest.raises(OSError, match="assign requested address"):
        open_store("192.0.2.77")


def test_a_store_that_closes_while_a_client_connects_is_not_waited_for(monkeypatch) -> None:
    stores, dial = [open_store("127.0.0.1")], socket.create_connection

    def dial_and_close(*arguments):
        connection = dial(*arguments)
        stores.clear()
        return connection

    monkeypatch.setattr(socket, "create_connection", dial_and_close)
    with pytest.raises(ConnectionRefusedError):
        connect_store(f"127.0.0.1:{stores[0].port}", 3600.0)


def test_a_client_waits_for_a_key_as_long_as_it_was_told() -> None:
    store = open_store("127.0.0.1")
    assert connect_store(f"127.0.0.1:{store.port}", 77.0).timeout.total_seconds() == 77
