"""Which host is given next."""

from elastic_train.orchestrator.scheduler.host_pool import HostPool
from elastic_train.orchestrator.scheduler.worker_scheduler import HostShare


def take_shares(hosts: HostPool, number: int, now: float = 0.0, count: int = 1) -> list[str]:
    taken = [hosts.take(now, count) for _ in range(number)]
    return [" ".join(f"{share.host}{share.position}" for share in shares) or "-" for shares in taken]


def test_hosts_are_shared_out_evenly_until_everything_is_taken() -> None:
    hosts = HostPool(["a", "b"], replicas_per_host=2, cool_down_s=60.0)
    assert take_shares(hosts, 5) == ["a0", "b0", "a1", "b1", "-"]


def test_a_released_share_is_allocated_again() -> None:
    hosts = HostPool(["a", "b"], replicas_per_host=1, cool_down_s=60.0)
    assert take_shares(hosts, 2) == ["a0", "b0"]
    hosts.give_back(HostShare(host="a", position=0), failed=False, now=1.0)
    assert take_shares(hosts, 2, now=1.0) == ["a0", "-"]


def test_a_failed_host_is_allocated_last() -> None:
    hosts = HostPool(["a", "b"], replicas_per_host=3, cool_down_s=60.0)
    hosts.give_back(*hosts.take(0.0), failed=True, now=5.0)
    assert take_shares(hosts, 4, now=6.0) == ["b0", "b1", "b2", "a0"]


def test_the_host_with_the_oldest_failure_is_preferred() -> None:
    hosts = HostPool(["a", "b"], replicas_per_host=1, cool_down_s=60.0)
    (first,), (second,) = hosts.take(0.0), hosts.take(0.0)
    hosts.give_back(first, failed=True, now=9.0)
    hosts.give_back(second, failed=True, now=5.0)
    assert take_shares(hosts, 2, now=10.0) == ["b0", "a0"]


def test_a_failure_is_forgotten_in_time() -> None:
    hosts = HostPool(["a", "b"], replicas_per_host=1, cool_down_s=60.0)
    hosts.give_back(*hosts.take(0.0), failed=True, now=5.0)
    assert take_shares(hosts, 1, now=65.0) == ["a0"]


def test_a_replica_of_several_hosts_gets_different_ones_or_waits() -> None:
    hosts = HostPool(["a", "b", "c"], replicas_per_host=1, cool_down_s=60.0)
    assert take_shares(hosts, 2, count=2) == ["a0 b0", "-"]
    hosts.give_back(HostShare(host="b", position=0), failed=True, now=1.0)
    assert take_shares(hosts, 2, now=2.0, count=2) == ["c0 b0", "-"]


def test_avoiding_a_failed_host_leaves_room_for_all_replicas_of_two_hosts() -> None:
    hosts = HostPool(["a", "b", "c"], replicas_per_host=2, cool_down_s=60.0)
    (share,) = hosts.take(0.0)
    hosts.give_back(share, failed=True, now=1.0)
    taken = take_shares(hosts, 4, now=2.0, count=2)
    assert taken[0] == "b0 c0"
    assert "-" not in taken[:3]
    assert taken[3] == "-"


def test_hosts_to_avoid_are_not_taken_even_if_the_others_have_failed() -> None:
    hosts = HostPool(["a", "b", "c"], replicas_per_host=2, cool_down_s=60.0)
    hosts.give_back(*hosts.take(0.0), failed=True, now=1.0)
    assert [hosts.has_room(2, avoid) for avoid in (["b"], ["b", "c"])] == [True, False]
    assert hosts.take(2.0, 2, avoid=["b", "c"]) == ()
    assert {share.host for share in hosts.take(2.0, 2, avoid=["b"])} == {"a", "c"}
