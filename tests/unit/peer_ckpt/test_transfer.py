"""A state fetched from several donors, over real connections, whatever happens to the donors."""

import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest
import torch
import xxhash

from elastic_train.orchestrator.addresses import ReservedPort
from elastic_train.peer_ckpt.client import Donor, Fetched, PeerClient, TransferFailed, Unwanted
from elastic_train.peer_ckpt.layout import Layout, encode_manifest
from elastic_train.peer_ckpt.server import PeerServer
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.peer_ckpt.transfer import Transfer
from scripts.testbed.fault_proxy import FaultProxy, NetworkFault
from tests.support.canned_server import CannedServer
from tests.support.identities import TOKEN
from tests.support.waiting import wait_until

TIMEOUT_S = 30.0
STEP = 12
CHUNK_BYTES = 64 << 10
OUTER_BYTES = 2 << 20
INNER_BYTES = 1 << 20
ALL = OUTER_BYTES + INNER_BYTES
SECTIONS = ["inner", "outer"]


def outer() -> dict[str, torch.Tensor]:
    values = torch.arange(OUTER_BYTES // 4, dtype=torch.int32)
    return {"a": values[:100_001].clone(), "none": torch.empty(0), "b": values[100_001:].clone()}


def inner(slot: int) -> dict[str, torch.Tensor]:
    """Each replica's own."""
    return {"moment": torch.arange(INNER_BYTES // 4, dtype=torch.int32) * (slot + 2), "step": torch.tensor([slot])}


class Donors:
    """Replicas of one rank each, and whatever stands between them."""

    def __init__(self) -> None:
        self.servers: dict[int, PeerServer] = {}
        self.snapshots: dict[int, Snapshot] = {}
        self.proxies: list[Any] = []
        self.served: list[tuple[int, str]] = []

    def replica(
        self,
        slot: int,
        outer_step: int = STEP,
        tensors: dict[str, torch.Tensor] | None = None,
        chunk_bytes: int = CHUNK_BYTES,
    ) -> Donor:
        """A replica that has published one state."""
        server = PeerServer(
            "127.0.0.1",
            TOKEN,
            lambda attempt, dead: {},
            lambda header, joiner: self.served.append((header["slot"], joiner)),
            part_bytes=chunk_bytes,
        )
        self.servers[slot] = server
        self.publish(slot, outer_step, tensors)
        return Donor(slot=slot, incarnation=0, address=server.address)

    def publish(self, slot: int, outer_step: int, tensors: dict[str, torch.Tensor] | None = None) -> None:
        header = {"outer_step": outer_step, "slot": slot}
        sections = {"outer": outer() if tensors is None else tensors, "inner": inner(slot), "none": {}}
        self.snapshots[slot] = Snapshot(header, sections)
        self.servers[slot].publish(self.snapshots[slot])

    def behind_proxy(self, donor: Donor, fault: NetworkFault, after: int) -> tuple[Donor, FaultProxy]:
        """The same donor as seen through a bad network."""
        proxy = FaultProxy(donor.address, fault, after)
        self.proxies.append(proxy)
        return Donor(slot=donor.slot, incarnation=0, address=proxy.address), proxy

    def close(self) -> None:
        for end in (*self.proxies, *self.servers.values()):
            end.close()


@pytest.fixture
def replicas() -> Iterator[Donors]:
    with closing(Donors()) as donors:
        yield donors


def left_behind() -> list[str]:
    return [thread.name for thread in threading.enumerate() if " of replica " in thread.name]


def fetch(donors: Sequence[Donor], sections: Sequence[str] = SECTIONS, **settings: Any) -> Fetched:
    settings = {"want": STEP, "timeout_s": TIMEOUT_S, "shared": {"outer", "none"}, **settings}
    try:
        return PeerClient(TOKEN).fetch(donors, sections, **settings)
    finally:
        assert left_behind() == []


def is_complete(fetched: Fetched) -> bool:
    """Whether it is the state of its primary."""
    snapshot, slot = fetched.snapshot, fetched.primary.slot
    expected = {"outer": outer(), "inner": inner(slot), "none": {}}
    assert snapshot.header == {"outer_step": STEP, "slot": slot}
    assert sum(fetched.donors.values()) == sum(
        tensor.nbytes for section in snapshot.sections for tensor in expected[section].values()
    )
    return all(
        list(tensors) == list(expected[section])
        and all(
            tensor.dtype == expected[section][name].dtype and torch.equal(tensor, expected[section][name])
            for name, tensor in tensors.items()
        )
        for section, tensors in snapshot.sections.items()
    )


def test_a_state_arrives_as_it_was_published(replicas: Donors) -> None:
    donor = replicas.replica(0)
    reports: list[tuple[int, int]] = []
    fetched = fetch([donor], ["none", *SECTIONS], on_progress=lambda done, total, by: reports.append((done, total)))
    assert is_complete(fetched)
    assert list(fetched.snapshot.sections) == ["none", *SECTIONS]
    assert fetched.donors == {donor: ALL + 8}
    assert fetched.refetched == 0
    assert reports[-1] == (ALL + 8, ALL + 8)
    assert reports == sorted(reports)


@pytest.mark.parametrize("sections", [["outer"], ["inner"], ["outer", "inner"], ["none"]])
def test_only_the_sections_that_were_asked_for_arrive(replicas: Donors, sections: list[str]) -> None:
    fetched = fetch([replicas.replica(0)], sections)
    assert list(fetched.snapshot.sections) == sections
    assert is_complete(fetched)


@pytest.mark.parametrize("shared", [set(), {"outer", "inner", "elsewhere"}])
@pytest.mark.parametrize("streams", [1, 3])
def test_a_fetch_succeeds_with_no_or_all_sections_shared(replicas: Donors, shared: set[str], streams: int) -> None:
    assert is_complete(fetch([replicas.replica(0)], shared=shared, streams=streams))


def test_a_fetched_snapshot_can_be_published_again(replicas: Donors) -> None:
    donor = replicas.replica(0)
    first = fetch([donor])
    replicas.servers[0].publish(first.snapshot)
    assert is_complete(fetch([donor]))


def test_invalid_sections_or_streams_are_refused(replicas: Donors) -> None:
    donor = replicas.replica(0)
    for sections, settings in (([], {}), (["outer", "outer"], {}), (["outer"], {"streams": 0})):
        with pytest.raises(ValueError, match=r"cannot be fetched|nothing can be fetched"):
            fetch([donor], sections, **settings)


def test_two_donors_give_their_share_and_what_is_not_shared_comes_from_one(replicas: Donors) -> None:
    first, proxy = replicas.behind_proxy(replicas.replica(0), NetworkFault.STALL, INNER_BYTES // 2)
    second = replicas.replica(1)

    def progress(received: int, total: int, by_donor: Mapping[Donor, int]) -> None:
        if by_donor.get(second) and proxy.acted.is_set():
            proxy.release()

    fetched = fetch([first, second], on_progress=progress)
    assert is_complete(fetched)
    assert fetched.primary == first
    assert fetched.donors[first] >= INNER_BYTES
    assert fetched.donors[second] > 0
    assert fetched.refetched == 0


POINTS = [0, 1, 100, 20_000, INNER_BYTES // 2, INNER_BYTES + CHUNK_BYTES, ALL - 1]


@pytest.mark.parametrize("after", POINTS)
@pytest.mark.parametrize("is_primary", [True, False])
def test_a_donor_that_dies_is_replaced_by_another(replicas: Donors, after: int, is_primary: bool) -> None:
    bad, _ = replicas.behind_proxy(replicas.replica(0), NetworkFault.CUT, after)
    good = replicas.replica(1)
    fetched = fetch([bad, good] if is_primary else [good, bad])
    assert is_complete(fetched)
    assert fetched.primary == good or is_primary


def test_the_last_donor_is_replaced_at_whatever_moment_it_dies(
    replicas: Donors, monkeypatch: pytest.MonkeyPatch
) -> None:
    bad, proxy = replicas.behind_proxy(replicas.replica(0), NetworkFault.STALL, 0)
    good = replicas.replica(1)
    find_primary = Transfer._find_primary

    def behind_its_death(transfer: Transfer) -> None:
        if len(transfer._sessions) == 1:
            proxy.close()
            wait_until(lambda: not transfer._living())
        find_primary(transfer)

    monkeypatch.setattr(Transfer, "_find_primary", behind_its_death)
    assert is_complete(fetch([bad], replace=lambda lost: [good]))


@pytest.mark.parametrize(
    "after", [pytest.param(0, marks=pytest.mark.slow), pytest.param(20_000, marks=pytest.mark.slow), INNER_BYTES // 2]
)
def test_a_donor_that_falls_silent_is_replaced_by_another(replicas: Donors, after: int) -> None:
    bad, _ = replicas.behind_proxy(replicas.replica(0), NetworkFault.STALL, after)
    fetched = fetch([bad, replicas.replica(1)], idle_s=2.0)
    assert is_complete(fetched)


def test_only_missing_chunks_are_fetched_from_a_replacement(replicas: Donors) -> None:
    bad, _ = replicas.behind_proxy(replicas.replica(0), NetworkFault.CUT, OUTER_BYTES // 2)
    good = replicas.replica(1)
    lost_sets: list[set[Donor]] = []

    def replace(lost: Collection[Donor]) -> Sequence[Donor]:
        lost_sets.append(set(lost))
        return [bad, good]

    fetched = fetch([bad], ["outer"], replace=replace, streams=2)
    assert is_complete(fetched)
    assert lost_sets == [{bad}]
    assert fetched.donors[bad] >= OUTER_BYTES // 2 - 4 * CHUNK_BYTES
    assert fetched.refetched <= 2 * CHUNK_BYTES


def test_memory_is_used_again_when_the_primary_is_replaced(replicas: Donors) -> None:
    bad, _ = replicas.behind_proxy(replicas.replica(0), NetworkFault.CUT, INNER_BYTES // 2)
    allocated: list[int] = []

    def allocate(shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
        allocated.append(torch.Size(shape).numel() * dtype.itemsize)
        return torch.empty(shape, dtype=dtype)

    fetched = fetch([bad], ["inner"], replace=lambda lost: [replicas.replica(1)], into=allocate)
    assert is_complete(fetched)
    assert fetched.primary.slot == 1
    assert fetched.refetched >= INNER_BYTES // 4
    assert sum(allocated) == INNER_BYTES + 8


@pytest.mark.parametrize("after", [0, 30_000, INNER_BYTES + 3 * CHUNK_BYTES])
def test_a_corrupt_chunk_is_fetched_again_from_another_donor(replicas: Donors, after: int) -> None:
    bad, proxy = replicas.behind_proxy(replicas.replica(0), NetworkFault.FLIP, after)
    lost: list[Collection[Donor]] = []

    def replace(donors: Collection[Donor]) -> Sequence[Donor]:
        lost.append(donors)
        return [replicas.replica(1)]

    fetched = fetch([bad], replace=replace)
    assert proxy.acted.is_set()
    assert lost == [{bad}]
    assert is_complete(fetched)
    assert fetched.refetched > 0


def test_damage_without_another_donor_is_a_failure_that_says_so(replicas: Donors) -> None:
    bad, _ = replicas.behind_proxy(replicas.replica(3), NetworkFault.FLIP, 30_000)
    with pytest.raises(TransferFailed, match=r"no peer is left to send the state: replica 3: .* arrived damaged"):
        fetch([bad])


@pytest.mark.parametrize("after", [70, 110, 200, 300])
@pytest.mark.parametrize("section", ["inner", "outer"])
def test_a_manifest_that_arrives_damaged_does_not_count(replicas: Donors, after: int, section: str) -> None:
    bad, proxy = replicas.behind_proxy(replicas.replica(0), NetworkFault.MISLEAD, after)
    fetched = fetch([bad], [section], replace=lambda lost: [replicas.replica(1)])
    assert proxy.acted.is_set()
    assert is_complete(fetched)


@pytest.mark.parametrize("section", ["inner", "outer"])
def test_an_overwritten_section_is_fetched_from_another_donor(replicas: Donors, section: str) -> None:
    slow, proxy = replicas.behind_proxy(replicas.replica(0), NetworkFault.STALL, INNER_BYTES // 2)
    good = replicas.replica(1)

    def progress(received: int, total: int, by_donor: Mapping[Donor, int]) -> None:
        if proxy.acted.is_set() and not replicas.snapshots[0].is_retired(section):
            replicas.snapshots[0].retire(section)
            for tensor in replicas.snapshots[0].sections[section].values():
                tensor.zero_()
            proxy.release()

    fetched = fetch([slow, good], on_progress=progress)
    assert is_complete(fetched)
    assert fetched.primary == good or section == "outer"


def test_a_fetch_fails_if_the_only_donor_overwrites_its_section(replicas: Donors) -> None:
    slow, proxy = replicas.behind_proxy(replicas.replica(0), NetworkFault.STALL, INNER_BYTES // 2)

    def progress(received: int, total: int, by_donor: Mapping[Donor, int]) -> None:
        if proxy.acted.is_set():
            replicas.snapshots[0].retire("inner")
            proxy.release()

    with pytest.raises(TransferFailed, match="replica 0: "):
        fetch([slow], on_progress=progress)


def test_a_transfer_outlives_the_publication_of_the_next_states(replicas: Donors) -> None:
    slow, proxy = replicas.behind_proxy(replicas.replica(0), NetworkFault.STALL, INNER_BYTES // 2)

    def progress(received: int, total: int, by_donor: Mapping[Donor, int]) -> None:
        if proxy.acted.is_set():
            replicas.publish(0, STEP + 1)
            proxy.release()

    assert is_complete(fetch([slow], on_progress=progress))


def test_a_donor_that_no_longer_keeps_the_outer_step_is_replaced(replicas: Donors) -> None:
    hasty, good = replicas.replica(0), replicas.replica(1)

    def allocate(shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
        # This comes between the manifest and the first chunk. A server keeps two states.
        for outer_step in (STEP + 1, STEP + 2):
            replicas.publish(0, outer_step)
        return torch.empty(shape, dtype=dtype)

    fetched = fetch([hasty], ["outer"], into=allocate, replace=lambda lost: [good])
    assert is_complete(fetched)
    assert fetched.donors == {good: OUTER_BYTES}


def test_a_fetch_without_a_reachable_donor_fails(replicas: Donors) -> None:
    with pytest.raises(TransferFailed, match="no peer is left"):
        fetch([])
    gone = replicas.replica(0)
    replicas.servers[0].close()
    with (
        closing(ReservedPort("127.0.0.1", 0)) as refusing,
        pytest.raises(TransferFailed, match=r"replica 0: http://127\.0\.0\.1.*replica 1: http://127\.0\.0\.1"),
    ):
        fetch([gone, Donor(slot=1, incarnation=0, address=f"http://127.0.0.1:{refusing.number}")])


def test_a_donor_that_is_not_there_yet_is_waited_for(replicas: Donors) -> None:
    late = replicas.replica(0, STEP - 1)
    polls: list[None] = []

    def alive() -> None:
        polls.append(None)
        if len(polls) == 3:
            replicas.publish(0, STEP)

    assert is_complete(fetch([late], alive=alive))


def test_a_donor_that_stays_behind_is_given_up(replicas: Donors) -> None:
    with pytest.raises(TransferFailed, match=r"outer step 12 is not published yet|timed out") as failure:
        fetch([replicas.replica(0, STEP - 1)], idle_s=2.0)
    assert not isinstance(failure.value, Unwanted)


def test_donors_that_are_all_past_the_outer_step_raise_unwanted(replicas: Donors) -> None:
    with pytest.raises(Unwanted, match="it has outer step 13, not 12") as failure:
        fetch([replicas.replica(0, STEP + 1), replicas.replica(1, STEP + 3)])
    assert failure.value.outer_step == STEP + 3
    assert is_complete(fetch([replicas.replica(2, STEP + 1), replicas.replica(3)]))


def odd_one_is_left_out(replicas: Donors, tensors: dict[str, torch.Tensor]) -> bool:
    """Whether a donor is, that shows those tensors when another one has given almost everything."""
    first, hold = replicas.behind_proxy(replicas.replica(0), NetworkFault.STALL, ALL - 3 * CHUNK_BYTES)
    odd, late = replicas.behind_proxy(replicas.replica(1, tensors=tensors), NetworkFault.STALL, 0)
    lost: list[Collection[Donor]] = []

    def replace(donors: Collection[Donor]) -> Sequence[Donor]:
        lost.append(donors)
        hold.release()
        return []

    def progress(received: int, total: int, by_donor: Mapping[Donor, int]) -> None:
        if hold.acted.is_set():
            late.release()

    fetched = fetch([first, odd], replace=replace, on_progress=progress)
    return is_complete(fetched) and lost == [{odd}]


def test_a_donor_with_other_tensors_than_the_first_is_left_out(replicas: Donors) -> None:
    assert odd_one_is_left_out(replicas, {name: tensor for name, tensor in outer().items() if name != "none"})


def test_several_joiners_are_served_at_once(replicas: Donors) -> None:
    donors = [replicas.replica(0), replicas.replica(1)]
    fetched: list[Fetched] = []

    def join(number: int) -> None:
        order = donors if number % 2 else donors[::-1]
        client, joiner = PeerClient(TOKEN), f"{number}.0"
        result = client.fetch(order, SECTIONS, want=STEP, timeout_s=TIMEOUT_S, shared={"outer"}, joiner=joiner)
        assert client.taken(result.primary, STEP, joiner, TIMEOUT_S)
        fetched.append(result)

    threads = [threading.Thread(target=join, args=(number,)) for number in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [is_complete(result) for result in fetched] == [True] * 6
    assert sorted(joiner for _, joiner in replicas.served) == [f"{number}.0" for number in range(6)]
    assert left_behind() == []


def test_joiners_that_lose_all_donors_but_one_give_up_only_the_dead(replicas: Donors) -> None:
    doomed, proxies = zip(
        *(replicas.behind_proxy(replicas.replica(slot), NetworkFault.STALL, INNER_BYTES // 2) for slot in (0, 1)),
        strict=True,
    )
    good = replicas.replica(2)
    given_up: set[Donor] = set()

    def replace(lost: Collection[Donor]) -> Sequence[Donor]:
        given_up.update(lost)
        return [*doomed, good]

    def join(first: Sequence[Donor]) -> Fetched:
        client = PeerClient(TOKEN)
        return client.fetch(first, SECTIONS, want=STEP, timeout_s=TIMEOUT_S, shared={"outer"}, replace=replace)

    with ThreadPoolExecutor(3) as pool:
        results = pool.map(join, [doomed, doomed[::-1], [doomed[0], good]])
        wait_until(lambda: all(proxy.acted.is_set() for proxy in proxies))
        for proxy in proxies:
            proxy.close()
        assert [(is_complete(fetched), fetched.primary) for fetched in results] == [(True, good)] * 3
    assert given_up == set(doomed)
    assert left_behind() == []


class Ended(Exception):
    pass


def ends(*arguments: Any) -> Any:
    raise Ended


@pytest.mark.parametrize(
    "settings", [{"alive": ends}, {"on_progress": ends}, {"into": ends}, {"replace": ends}], ids=lambda s: next(iter(s))
)
def test_an_exception_in_a_callback_ends_the_fetch(replicas: Donors, settings: dict[str, Any]) -> None:
    donor = replicas.replica(0)
    if "replace" in settings:
        replicas.servers[0].close()
    with pytest.raises(Ended):
        fetch([donor], **settings)


def test_callbacks_run_even_when_nothing_arrives(replicas: Donors) -> None:
    silent, _ = replicas.behind_proxy(replicas.replica(0), NetworkFault.STALL, 0)
    polls: list[None] = []
    reports: list[tuple[int, int, Mapping[Donor, int]]] = []

    def alive() -> None:
        polls.append(None)
        if len(polls) > 3:
            raise Ended

    with pytest.raises(Ended):
        fetch([silent], alive=alive, on_progress=lambda *figures: reports.append(figures))
    assert reports == [(0, 0, {})] * 3


def test_a_fetch_fails_at_its_timeout(replicas: Donors) -> None:
    silent, _ = replicas.behind_proxy(replicas.replica(0), NetworkFault.STALL, INNER_BYTES)
    with pytest.raises(TransferFailed, match=r"did not arrive within 0\.2 s|timed out"):
        fetch([silent], timeout_s=0.2)


def test_a_destination_of_another_dtype_is_refused(replicas: Donors) -> None:
    with pytest.raises(ValueError, match="cannot be received into"):
        fetch([replicas.replica(0)], into=lambda shape, dtype: torch.empty(shape, dtype=torch.float64))


def test_a_client_with_another_token_gets_nothing(replicas: Donors) -> None:
    donor = replicas.replica(0)
    with pytest.raises(TransferFailed, match="401") as failure:
        PeerClient("another").fetch([donor], ["outer"], want=STEP, timeout_s=TIMEOUT_S)
    assert "another" not in str(failure.value)


def test_on_served_runs_only_after_the_joiners_confirmation(replicas: Donors) -> None:
    donor = replicas.replica(0)
    fetch([donor], joiner="7.2")
    fetch([donor])
    assert replicas.served == []
    assert PeerClient(TOKEN).taken(donor, STEP, "7.2", TIMEOUT_S)
    assert replicas.served == [(0, "7.2")]


def http_response(body: bytes, length: int | None = None) -> bytes:
    return b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body) if length is None else length, body)


def manifest_of(header: dict[str, Any], sections: list[str], tensor: torch.Tensor) -> bytes:
    return encode_manifest(Layout.of(Snapshot(header, {section: {"w": tensor} for section in sections}), sections))


NO_LAYOUT = (8).to_bytes(8, "little") + b"[1, 2]  "
MANIFEST = manifest_of({"outer_step": STEP}, ["outer"], torch.ones(4))


@pytest.mark.parametrize(
    ("answer", "message"),
    [
        (b"", "replica 0"),
        (b"nonsense\r\n\r\n", "nonsense"),
        (http_response(b""), "too early"),
        (http_response((1 << 62).to_bytes(8, "little") + bytes(100)), "a header of"),
        (http_response(NO_LAYOUT + xxhash.xxh3_64_digest(NO_LAYOUT)), "cannot be parsed"),
        (http_response(MANIFEST[:-1] + bytes(1)), "its layout arrived damaged"),
        (http_response(MANIFEST + bytes(7)), "a header of"),
        (http_response(MANIFEST, len(MANIFEST) + 16), "replica 0"),
        (http_response(manifest_of({"outer_step": STEP}, ["inner"], torch.ones(4))), "has the sections inner"),
        (http_response(manifest_of({}, ["outer"], torch.ones(4))), "it has outer step None"),
        # It answers the same to everything.
        (http_response(MANIFEST), "the chunk has"),
    ],
)
def test_an_answer_that_is_no_snapshot_is_a_failed_transfer(answer: bytes, message: str) -> None:
    with closing(CannedServer(answer)) as canned, pytest.raises(TransferFailed, match=message):
        fetch([Donor(slot=0, incarnation=0, address=canned.address)], ["outer"])
