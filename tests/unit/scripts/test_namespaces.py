"""Hosts that are network namespaces: what gets through their links."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from scripts.testbed.namespaces import HostNetwork, NoNamespaces, enter, host_network, loopback

PACKETS = 1000
SOON_S = 2.0


def socket_in(name: str, host: str) -> socket.socket:
    """A socket that belongs to the namespace of that name, bound there."""

    def make() -> socket.socket:
        enter(name)
        udp_socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        udp_socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8 << 20)
        udp_socket.bind((host, 0))
        udp_socket.settimeout(SOON_S)
        return udp_socket

    # A thread of its own, which ends and takes its namespace with it.
    with ThreadPoolExecutor(1) as executor:
        return executor.submit(make).result()


def arrived(sender: socket.socket, receiver: socket.socket, packets: int) -> int:
    """How many of so many packets arrive; the last ones are waited for until none comes any more."""
    for _ in range(packets):
        sender.sendto(b"x", receiver.getsockname())
    count = 0
    try:
        while count < packets:
            receiver.recv(16)
            count += 1
    except TimeoutError:
        pass
    return count


def test_hosts_reach_each_other_and_the_middle_unless_a_link_is_cut(network: HostNetwork) -> None:
    first, second = (socket_in(host.name, host.host) for host in network.hosts)
    middle = socket_in(network.middle.name, network.middle.host)
    with first, second, middle:
        assert [arrived(first, second, 1), arrived(middle, first, 1), arrived(second, middle, 1)] == [1, 1, 1]
        network.cut(0)
        assert [arrived(first, second, 1), arrived(middle, first, 1), arrived(second, middle, 1)] == [0, 0, 1]
        network.mend(0)
        with network.partitioned():
            assert [arrived(first, second, 1), arrived(middle, first, 1), arrived(second, middle, 1)] == [0, 1, 1]
        assert [arrived(first, second, 1), arrived(middle, first, 1), arrived(second, middle, 1)] == [1, 1, 1]


@pytest.mark.slow
def test_a_part_of_the_packets_is_lost(network: HostNetwork) -> None:
    middle, host = socket_in(network.middle.name, network.middle.host), socket_in(network.hosts[0].name, "10.77.0.2")
    with middle, host:
        # In both directions, so that no address is resolved while packets are lost.
        assert arrived(middle, host, PACKETS) == arrived(host, middle, PACKETS) == PACKETS
        network.lose(0, 0.1)
        for sender, receiver in ((middle, host), (host, middle)):
            # Ten standard deviations to either side.
            assert 805 < arrived(sender, receiver, PACKETS) < 995


@pytest.mark.parametrize("make", [host_network, loopback])
@pytest.mark.parametrize(("user", "reason"), [(1000, "only root"), (0, "no command ip")])
def test_a_missing_right_or_command_is_named(monkeypatch, make, user, reason):
    monkeypatch.setattr(os, "geteuid", lambda: user)
    monkeypatch.setenv("PATH", "/nowhere")
    with pytest.raises(NoNamespaces, match=reason), make(1):
        pass
