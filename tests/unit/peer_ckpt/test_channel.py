"""Chunks that come over process groups: what arrives, and what is left when one side fails."""

import gc
import os
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any

import pytest
import torch

from elastic_train.net import http_server
from elastic_train.net.http_client import Connection, RequestFailed
from elastic_train.net.tls import Tls
from elastic_train.orchestrator.certificates import Authority
from elastic_train.peer_ckpt.channel import (
    JOINER,
    PIECE_BYTES,
    Channel,
    ChannelBroken,
    Channels,
    Invitation,
    library_of,
    pieces,
)
from elastic_train.peer_ckpt.chunk_stream import ChunkStream
from elastic_train.peer_ckpt.client import Donor, Fetched, PeerClient, TransferFailed
from elastic_train.peer_ckpt.layout import Chunk
from elastic_train.peer_ckpt.server import PeerServer
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.tensors.hashes import hash_tensors
from scripts.testbed.fault_proxy import FaultProxy, NetworkFault
from tests.support.identities import TOKEN, identity
from tests.support.programs import running
from tests.support.waiting import wait_until

HOST = "127.0.0.1"
CPU = torch.device("cpu")
TIMEOUT_S = 30.0
BOUND_S = 10.0
BRIEF_S = 1.0
CONNECTED_S = 4.0
"""A brief bound, half of which must do for a set-up on a busy machine."""
STEP = 12
CHUNK_BYTES = 64 << 10
SECTIONS = ["inner", "outer"]


@pytest.fixture(autouse=True)
def on_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")


def open_resources() -> tuple[int, int]:
    """Threads, those of libraries too, and file descriptors of this process."""
    gc.collect()
    return len(os.listdir("/proc/self/task")), len(os.listdir("/proc/self/fd"))


def stable_resources() -> tuple[int, int]:
    """The same, once it changes no more: a library's threads end a little later than what they were made for."""
    counts = [open_resources()]

    def is_stable() -> bool:
        counts.append(open_resources())
        return counts[-1] == counts[-2]

    wait_until(is_stable)
    return counts[-1]


@contextmanager
def connected(channels: Channels, bound_s: float = BOUND_S) -> Iterator[tuple[Channel, Channel]]:
    """Both ends of a channel: the donor's and the joiner's."""
    with ThreadPoolExecutor(1) as pool:
        invited: list[Invitation] = []
        waiting = pool.submit(channels.open, bound_s, invited.append)
        wait_until(lambda: invited or waiting.done())
        joiner = Channel(invited[0], CPU, JOINER)
        donor = waiting.result()
    with closing(donor), closing(joiner):
        yield donor, joiner


def nothing() -> None:
    return


def buffer(size: int) -> memoryview:
    return memoryview(bytearray(size))


# -- one channel -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("sizes", [[1], [PIECE_BYTES], [3, 1, PIECE_BYTES, 8] * 5, [PIECE_BYTES] * 9])
def test_pieces_arrive_and_are_announced_in_order(sizes: list[int]) -> None:
    source = [
        torch.randint(256, (size,), dtype=torch.uint8, generator=torch.Generator().manual_seed(i))
        for i, size in enumerate(sizes)
    ]
    received = [torch.zeros(size, dtype=torch.uint8) for size in sizes]
    sent, arrived = threading.Semaphore(0), list[int]()

    def announced() -> None:
        assert sent.acquire(timeout=TIMEOUT_S)

    with connected(Channels(HOST, CPU)) as (donor, joiner), ThreadPoolExecutor(1) as pool:
        for _ in range(2):
            sending = pool.submit(donor.send, [tensor.numpy().data for tensor in source], sent.release)
            joiner.receive(
                [tensor.numpy().data for tensor in received], announced, lambda piece: arrived.append(len(piece))
            )
            sending.result(TIMEOUT_S)
            assert all(map(torch.equal, source, received))
            assert arrived == sizes
            arrived.clear()
            for tensor in received:
                tensor.zero_()


def test_a_chunk_is_split_at_tensor_and_piece_borders() -> None:
    tensors = [torch.zeros(3, dtype=torch.uint8), torch.empty(0), torch.zeros(PIECE_BYTES + 5, dtype=torch.uint8)]
    sizes = [len(piece) for piece in pieces(tensors, Chunk(section="a", start=1, stop=PIECE_BYTES + 8))]
    assert sizes == [2, PIECE_BYTES, 5]
    with pytest.raises(ValueError, match="ends at byte"):
        pieces(tensors, Chunk(section="a", start=1, stop=PIECE_BYTES + 9))


def test_the_wait_for_a_joiner_times_out() -> None:
    channels = Channels(HOST, CPU)
    with pytest.raises(ChannelBroken, match="no channel could be made"):
        channels.open(BRIEF_S, lambda invitation: None)
    assert channels.count == 0


def test_an_expired_invitation_opens_no_channel() -> None:
    invited: list[Invitation] = []
    with pytest.raises(ChannelBroken):
        Channels(HOST, CPU).open(BRIEF_S, invited.append)
    with pytest.raises(ChannelBroken, match="no channel could be made"):
        Channel(invited[0], CPU, JOINER)


def test_channels_beyond_the_limit_are_refused() -> None:
    channels = Channels(HOST, CPU, limit=1)
    with connected(channels):
        assert channels.count == 1
        with pytest.raises(ChannelBroken, match="1 channels are open"):
            channels.open(BOUND_S, lambda invitation: None)
    assert channels.count == 0
    with connected(channels):
        pass


def test_a_failed_invitation_does_not_count_as_an_open_channel() -> None:
    channels = Channels(HOST, CPU)

    def fail(invitation: Invitation) -> None:
        raise BrokenPipeError("gone")

    with pytest.raises(BrokenPipeError):
        channels.open(BOUND_S, fail)
    assert channels.count == 0


def test_both_sides_need_the_same_library() -> None:
    assert (library_of(CPU), library_of(torch.device("cuda", 1))) == ("gloo", "nccl")
    other = Invitation(library="nccl", host=HOST, port=1, secret="a", bound_s=BOUND_S)
    closed = threading.Event()
    with pytest.raises(ChannelBroken, match="the other side has nccl, this one gloo"):
        Channel(other, CPU, JOINER, on_close=closed.set)
    assert closed.is_set()


@pytest.mark.parametrize(
    "wrong", [{"port": 0}, {"port": "1"}, {"bound_s": 0}, {"bound_s": 1e9}, {"host": None}, {"secret": 3}]
)
def test_an_invalid_invitation_is_refused(wrong: dict[str, Any]) -> None:
    right = Invitation(library="gloo", host=HOST, port=1, secret="a", bound_s=2.5)
    assert Invitation.from_json(right.to_json()) == right
    with pytest.raises(ValueError, match="invalid channel invitation"):
        Invitation.from_json(right.to_json() | wrong)
    with pytest.raises(ValueError, match="invalid channel invitation"):
        Invitation.from_json([])


def test_nothing_is_written_any_more_once_a_receiver_has_given_up() -> None:
    received = torch.zeros(4, PIECE_BYTES, dtype=torch.uint8)

    def give_up() -> None:
        raise RequestFailed("cut off")

    with connected(Channels(HOST, CPU), CONNECTED_S) as (donor, joiner):
        with pytest.raises(RequestFailed):
            joiner.receive([row.numpy().data for row in received], give_up, lambda piece: None)
        with pytest.raises(ChannelBroken):
            donor.send([torch.ones(PIECE_BYTES, dtype=torch.uint8).numpy().data] * 9, nothing)
        assert not received.any()
        for end in (donor, joiner):
            with pytest.raises(ChannelBroken, match="closed"):
                end.send([buffer(1)], nothing)


def test_a_send_fails_if_the_receiver_closes_midway() -> None:
    channels = Channels(HOST, CPU)
    source = torch.ones(16 * PIECE_BYTES, dtype=torch.uint8)
    received = torch.zeros(4 * PIECE_BYTES, dtype=torch.uint8)
    with connected(channels, CONNECTED_S) as (donor, joiner), ThreadPoolExecutor(1) as pool:
        chunk = Chunk(section="a", start=0, stop=source.nbytes)
        sending = pool.submit(donor.send, pieces([source], chunk), nothing)
        # Four pieces and no more: the rest is never received.
        joiner.receive(
            pieces([received], Chunk(section="a", start=0, stop=received.nbytes)), nothing, lambda piece: None
        )
        joiner.close()
        with pytest.raises(ChannelBroken, match="the channel broke"):
            sending.result(TIMEOUT_S)
        assert channels.count == 0
    assert received.all()


def test_a_sender_that_is_gone_is_noticed_at_once() -> None:
    with connected(Channels(HOST, CPU), bound_s=30.0) as (donor, joiner):
        donor.close()
        with pytest.raises(ChannelBroken, match="the channel broke"):
            joiner.receive([buffer(PIECE_BYTES)], nothing, lambda piece: None)


def test_a_receive_times_out_if_an_announced_piece_never_comes() -> None:
    with connected(Channels(HOST, CPU), CONNECTED_S) as (_, joiner), pytest.raises(ChannelBroken, match="timed out"):
        joiner.receive([buffer(8)], nothing, lambda piece: None)


@pytest.mark.slow
def test_closed_channels_leave_nothing_behind() -> None:
    channels = Channels(HOST, CPU)
    with connected(channels):
        pass
    before = stable_resources()
    for _ in range(3):
        with connected(channels) as (donor, joiner), ThreadPoolExecutor(1) as pool:
            sending = pool.submit(donor.send, [buffer(100)], nothing)
            joiner.receive([buffer(100)], nothing, lambda piece: None)
            sending.result(TIMEOUT_S)
    with pytest.raises(ChannelBroken):
        channels.open(BRIEF_S, lambda invitation: None)
    wait_until(lambda: open_resources() <= before)


# -- states ------------------------------------------------------------------------------------------------------------


def outer() -> dict[str, torch.Tensor]:
    values = torch.arange(700_000, dtype=torch.int32)
    return {
        "a": values[:100_001].clone(),
        "none": torch.empty(0),
        "mask": torch.tensor([True, False, True]),
        "half": torch.arange(999, dtype=torch.bfloat16),
        "b": values[100_001:].clone().reshape(-1, 1),
    }


def inner(slot: int) -> dict[str, torch.Tensor]:
    """Each replica's own. Two steps whose checksums are as long as they are, with one behind them."""
    return {
        "moment": torch.arange(250_000, dtype=torch.float64) * (slot + 2),
        "s": torch.tensor(slot),
        "t": torch.tensor(1.0),
    }


class Flipping(Channels):
    """Every piece leaves with another first byte."""

    def open(self, bound_s: float, invite: Callable[[Invitation], None]) -> Channel:
        channel = super().open(bound_s, invite)
        send = channel.send

        def flipped(piece: memoryview) -> memoryview:
            copy = bytearray(piece)
            copy[0] ^= 4
            return memoryview(copy)

        channel.send = lambda content, sent: send(map(flipped, content), sent)  # type: ignore[method-assign]
        return channel


class Donors:
    """Replicas of one rank each, and whatever stands between them and the joiner."""

    def __init__(self) -> None:
        self.servers: dict[int, PeerServer] = {}
        self.snapshots: dict[int, Snapshot] = {}
        self.channels: dict[int, Channels] = {}
        self.proxies: list[FaultProxy] = []

    def replica(
        self, slot: int, channels: Channels | None = None, *, has_channels: bool = True, tls: Tls | None = None
    ) -> Donor:
        self.channels[slot] = channels or Channels(HOST, CPU)
        server = self.servers[slot] = PeerServer(
            HOST,
            TOKEN,
            lambda attempt, dead: {},
            part_bytes=CHUNK_BYTES,
            channels=self.channels[slot] if has_channels else None,
            tls=tls,
        )
        sections = {"outer": outer(), "inner": inner(slot)}
        self.snapshots[slot] = Snapshot({"outer_step": STEP, "slot": slot}, sections)
        server.publish(self.snapshots[slot])
        return Donor(slot=slot, incarnation=0, address=server.address)

    def behind_proxy(self, donor: Donor, fault: NetworkFault, after: int) -> tuple[Donor, FaultProxy]:
        """The same donor behind a network that disturbs its HTTP connections."""
        proxy = FaultProxy(donor.address, fault, after)
        self.proxies.append(proxy)
        return Donor(slot=donor.slot, incarnation=0, address=proxy.address), proxy

    def close(self) -> None:
        ends: list[FaultProxy | PeerServer] = [*self.proxies, *self.servers.values()]
        for end in ends:
            end.close()
        wait_until(lambda: not any(channels.count for channels in self.channels.values()))


@pytest.fixture
def replicas() -> Iterator[Donors]:
    with closing(Donors()) as donors:
        yield donors


def fetch(donors: Sequence[Donor], sections: Sequence[str] = SECTIONS, **settings: Any) -> Fetched:
    settings = {"want": STEP, "timeout_s": TIMEOUT_S, "shared": {"outer"}, **settings}
    return PeerClient(TOKEN, channel_device=CPU).fetch(donors, sections, **settings)


def total() -> int:
    return sum(tensor.nbytes for tensor in (*outer().values(), *inner(0).values()))


def is_complete(fetched: Fetched) -> bool:
    """Whether it is the state of its primary."""
    expected = {"outer": outer(), "inner": inner(fetched.primary.slot)}
    assert sum(fetched.donors.values()) == total()
    return all(
        [(name, tensor.dtype, tensor.shape) for name, tensor in tensors.items()]
        == [(name, tensor.dtype, tensor.shape) for name, tensor in expected[section].items()]
        and hash_tensors(tensors) == hash_tensors(expected[section])
        for section, tensors in fetched.snapshot.sections.items()
    )


def test_channels_work_beside_connections_with_tls(replicas: Donors) -> None:
    authority = Authority()
    client = PeerClient(TOKEN, channel_device=CPU, tls=identity(authority))
    fetched = client.fetch([replicas.replica(0, tls=identity(authority))], SECTIONS, want=STEP, timeout_s=TIMEOUT_S)
    assert is_complete(fetched)
    assert fetched.by_channel == total()


@pytest.mark.parametrize("streams", [1, 3])
def test_a_state_comes_over_channels_alone(replicas: Donors, streams: int) -> None:
    fetched = fetch([replicas.replica(0)], streams=streams)
    assert is_complete(fetched)
    assert (fetched.by_channel, fetched.refetched) == (total(), 0)
    wait_until(lambda: replicas.channels[0].count == 0)


def test_two_donors_share_the_work(replicas: Donors) -> None:
    first, hold = replicas.behind_proxy(replicas.replica(0), NetworkFault.STALL, 4000)
    second = replicas.replica(1)

    def progress(received: int, total: int, by_donor: Any) -> None:
        if hold.acted.is_set() and by_donor.get(second):
            hold.release()

    fetched = fetch([first, second], on_progress=progress)
    assert is_complete(fetched)
    assert (fetched.by_channel, set(fetched.donors)) == (total(), {first, second})


DONOR_PROGRAM = """
import sys, torch
from elastic_train.peer_ckpt.channel import Channels
from elastic_train.peer_ckpt.server import PeerServer
from elastic_train.peer_ckpt.snapshot import Snapshot
from tests.unit.peer_ckpt.test_channel import CPU, HOST, CHUNK_BYTES, STEP, TOKEN, inner, outer
channels = Channels(HOST, CPU)
server = PeerServer(HOST, TOKEN, lambda attempt, dead: {}, part_bytes=CHUNK_BYTES, channels=channels)
server.publish(Snapshot({"outer_step": STEP, "slot": 0}, {"outer": outer(), "inner": inner(0)}))
print(server.address, flush=True)
sys.stdin.read()
"""


@pytest.mark.slow
def test_a_donor_that_is_killed_in_the_middle_is_replaced(replicas: Donors) -> None:
    with running(DONOR_PROGRAM) as process:
        assert process.stdout is not None
        donor = Donor(slot=0, incarnation=0, address=process.stdout.readline().strip())
        bad, proxy = replicas.behind_proxy(donor, NetworkFault.STALL, 4000)

        def progress(received: int, total: int, by_donor: Any) -> None:
            if proxy.acted.is_set() and process.poll() is None:
                process.kill()
                process.wait()
                proxy.release()

        lost: list[Collection[Donor]] = []

        def replace(donors: Collection[Donor]) -> Sequence[Donor]:
            lost.append(donors)
            return [replicas.replica(1)]

        fetched = fetch([bad], on_progress=progress, replace=replace)
    assert is_complete(fetched)
    assert lost == [{bad}]
    assert (fetched.primary.slot, fetched.by_channel >= total()) == (1, True)


@pytest.mark.parametrize("after", [*(pytest.param(after, marks=pytest.mark.slow) for after in (0, 300, 1000)), 4000])
@pytest.mark.parametrize("fault", [NetworkFault.CUT, NetworkFault.STALL])
def test_a_cut_or_stalled_donor_is_replaced(replicas: Donors, fault: NetworkFault, after: int) -> None:
    bad, _ = replicas.behind_proxy(replicas.replica(0), fault, after)
    assert is_complete(fetch([bad], replace=lambda lost: [replicas.replica(1)], idle_s=BRIEF_S))


def test_an_overwritten_section_is_fetched_from_another_donor(replicas: Donors) -> None:
    slow, proxy = replicas.behind_proxy(replicas.replica(0), NetworkFault.STALL, 4000)

    def progress(received: int, total: int, by_donor: Any) -> None:
        if proxy.acted.is_set() and not replicas.snapshots[0].is_retired("inner"):
            replicas.snapshots[0].retire("inner")
            for tensor in replicas.snapshots[0].sections["inner"].values():
                tensor.zero_()
            proxy.release()

    fetched = fetch([slow, replicas.replica(1)], on_progress=progress)
    assert is_complete(fetched)
    assert fetched.primary.slot == 1


def test_retiring_a_section_does_not_block_and_fails_its_running_fetch(replicas: Donors) -> None:
    tensors = {"big": torch.ones(16 * PIECE_BYTES, dtype=torch.uint8)}
    server = PeerServer(HOST, TOKEN, lambda attempt, dead: {}, channels=Channels(HOST, CPU))
    snapshot = Snapshot({"outer_step": STEP}, {"outer": tensors})
    server.publish(snapshot)
    chunk = Chunk(section="outer", start=0, stop=tensors["big"].nbytes)
    received = [torch.empty_like(tensors["big"])]
    donor = Donor(slot=0, incarnation=0, address=server.address)
    begun, retired = threading.Event(), threading.Event()
    with closing(server), streaming(donor, BRIEF_S) as stream, ThreadPoolExecutor(1) as pool:
        channel = stream._channel
        assert channel is not None
        receive = channel.receive

        def slowly(into: Any, announced: Any, arrived: Any) -> None:
            def on_arrived(piece: memoryview) -> None:
                begun.set()
                assert retired.wait(TIMEOUT_S)
                arrived(piece)

            receive(into, announced, on_arrived)

        channel.receive = slowly  # type: ignore[method-assign]
        fetching = pool.submit(stream.fetch, target(chunk), received, chunk)
        assert begun.wait(TIMEOUT_S)
        snapshot.retire("outer")
        tensors["big"].zero_()
        retired.set()
        with pytest.raises(RequestFailed):
            fetching.result(TIMEOUT_S)


def target(chunk: Chunk) -> str:
    return f"/part?outer_step={STEP}&section={chunk.section}&start={chunk.start}&stop={chunk.stop}"


@contextmanager
def streaming(donor: Donor, bound_s: float = BOUND_S) -> Iterator[ChunkStream]:
    """A stream with a channel."""
    with (
        Connection(donor.address, TOKEN) as connection,
        closing(ChunkStream(connection, float("inf"), f"replica {donor.slot}")) as stream,
    ):
        stream.open_channel("/channel", CPU, bound_s)
        yield stream


def blank(tensors: dict[str, torch.Tensor]) -> list[torch.Tensor]:
    return [torch.zeros_like(tensor) for tensor in tensors.values()]


def test_a_refused_chunk_leaves_the_channel_usable(replicas: Donors) -> None:
    with streaming(replicas.replica(0)) as stream:
        replicas.snapshots[0].retire("inner")
        with pytest.raises(RequestFailed, match="410 being overwritten: inner"):
            stream.fetch(
                target(Chunk(section="inner", start=0, stop=100)),
                blank(inner(0)),
                Chunk(section="inner", start=0, stop=100),
            )
        received = blank(outer())
        chunk = Chunk(section="outer", start=0, stop=sum(tensor.nbytes for tensor in received))
        stream.fetch(target(chunk), received, chunk)
        assert stream.by_channel == chunk.size
    assert all(map(torch.equal, received, outer().values()))


def test_a_donor_whose_end_was_idle_for_long_sends_over_the_connection(
    replicas: Donors, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(http_server, "_IDLE_S", 0.05)
    caplog.set_level("INFO")
    with streaming(replicas.replica(3)) as stream:
        wait_until(lambda: replicas.channels[3].count == 0)
        received = blank(inner(3))
        chunk = Chunk(section="inner", start=0, stop=sum(tensor.nbytes for tensor in received))
        for _ in range(2):
            stream.fetch(target(chunk), received, chunk)
        assert (stream.arrived, stream.by_channel) == (2 * chunk.size, 0)
    assert all(map(torch.equal, received, inner(3).values()))
    assert [text for text in caplog.messages if "closed its end" in text] == [
        "replica 3 has closed its end of a channel: chunks come over the connection"
    ]


@pytest.mark.parametrize("channels", [None, Channels(HOST, torch.device("cuda")), Channels(HOST, CPU, limit=0)])
def test_a_donor_without_a_channel_sends_chunks_over_http(
    replicas: Donors, channels: Channels | None, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    fetched = fetch([replicas.replica(0, channels, has_channels=channels is not None)], streams=2)
    assert is_complete(fetched)
    assert fetched.by_channel == 0
    assert len([text for text in caplog.messages if "come over connections" in text]) == 1


def test_a_channel_that_cannot_connect_falls_back_to_http(replicas: Donors, monkeypatch: pytest.MonkeyPatch) -> None:
    class Elsewhere(Channels):
        """Its joiners are sent to a store prefix without a donor."""

        def open(self, bound_s: float, invite: Callable[[Invitation], None]) -> Channel:
            return super().open(
                bound_s, lambda invitation: invite(Invitation.from_json(invitation.to_json() | {"secret": "another"}))
            )

    fetched = fetch([replicas.replica(0, Elsewhere(HOST, CPU))], idle_s=2 * BRIEF_S, streams=1)
    assert is_complete(fetched)
    assert (fetched.by_channel, fetched.refetched) == (0, 0)


def test_a_fetch_succeeds_with_more_streams_than_channels(replicas: Donors) -> None:
    fetched = fetch([replicas.replica(0, Channels(HOST, CPU, limit=1))], streams=3)
    assert is_complete(fetched)


def test_a_corrupt_chunk_is_fetched_again_from_another_donor(replicas: Donors) -> None:
    bad = replicas.replica(0, Flipping(HOST, CPU))
    with pytest.raises(TransferFailed, match=r"replica 0: .* arrived damaged"):
        fetch([bad])
    fetched = fetch([bad], replace=lambda lost: [replicas.replica(1)])
    assert is_complete(fetched)
    assert (fetched.primary.slot, fetched.refetched > 0) == (1, True)


def test_an_invalid_or_second_channel_request_is_refused(replicas: Donors) -> None:
    donor = replicas.replica(0)
    with Connection(donor.address, TOKEN) as connection:
        bodies: list[object] = [[], {"library": "gloo"}, {"library": "gloo", "bound_s": 0}]
        for body in bodies:
            with (
                pytest.raises(RequestFailed, match="400"),
                connection.request("/channel", deadline=float("inf"), body=body),
            ):
                pass
    with streaming(donor) as stream, pytest.raises(RequestFailed, match="409 this connection has a channel"):
        stream.open_channel("/channel", CPU, BOUND_S)


def test_a_server_that_closes_ends_its_channels(replicas: Donors) -> None:
    slow, proxy = replicas.behind_proxy(replicas.replica(0), NetworkFault.STALL, 4000)

    def progress(received: int, total: int, by_donor: Any) -> None:
        if proxy.acted.is_set():
            replicas.servers[0].close()

    with pytest.raises(TransferFailed, match="no peer is left"):
        fetch([slow], on_progress=progress, idle_s=BRIEF_S)
    wait_until(lambda: replicas.channels[0].count == 0)


def test_transfers_leave_no_thread_and_no_socket(replicas: Donors) -> None:
    donors = [replicas.replica(0), replicas.replica(1)]
    fetch(donors)
    wait_until(lambda: not any(channels.count for channels in replicas.channels.values()))
    before = stable_resources()
    for _ in range(3):
        assert is_complete(fetch(donors))
    bad, _ = replicas.behind_proxy(donors[0], NetworkFault.CUT, 4000)
    assert is_complete(fetch([bad, donors[1]], idle_s=BRIEF_S))
    replicas.proxies.pop().close()
    wait_until(lambda: open_resources() <= before)
