import contextlib
import socket

import pytest

from scripts.testbed.object_store import ObjectStore


def test_no_connection_gets_a_port_of_a_server_that_is_down(tmp_path):
    with contextlib.closing(ObjectStore(tmp_path)) as store, socket.create_server(("127.0.0.1", 0)) as other:
        store.down()
        for port in store.ports.values():
            with pytest.raises(OSError, match="already in use"):
                socket.create_connection(other.getsockname(), source_address=("127.0.0.1", port.number))
            socket.create_server(("127.0.0.1", port.number)).close()
