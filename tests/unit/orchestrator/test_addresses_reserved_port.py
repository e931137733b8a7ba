import socket

import pytest

from elastic_train.orchestrator.addresses import ReservedPort

HOST = "127.0.0.1"


def test_server_can_restart_on_a_reserved_port() -> None:
    held = ReservedPort(HOST, 0)
    try:
        for _ in range(2):
            address = (HOST, held.number)
            with socket.create_server(address) as server, socket.create_connection(address) as client:
                accepted, _ = server.accept()
                accepted.close()
                client.recv(1)
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection((HOST, held.number))
    finally:
        held.close()


def test_other_sockets_cannot_bind_a_reserved_port() -> None:
    held = ReservedPort(HOST, 0)
    try:
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.bind((HOST, held.number))
    finally:
        held.close()
    held.close()
    with socket.create_server((HOST, held.number)):
        pass


def test_a_port_at_which_a_server_listens_is_refused() -> None:
    with socket.create_server((HOST, 0)) as server, pytest.raises(OSError, match="in use"):
        ReservedPort(HOST, server.getsockname()[1])
    with pytest.raises(OSError, match="assign requested address"):
        ReservedPort("192.0.2.1", 0)
