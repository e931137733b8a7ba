from elastic_train.orchestrator.scheduler.failed_hosts import FailedHosts
from elastic_train.orchestrator.scheduler.host_pool import HostPool


def test_a_host_is_listed_until_it_has_cooled_down():
    hosts = FailedHosts(cool_down_s=10)
    hosts.record(["b", "a"], now=0)
    hosts.record(["c"], now=5)
    assert (hosts.names(6), hosts.names(10), hosts.names(15)) == (("a", "b", "c"), ("c",), ())
    hosts.record(["d"], now=20)
    hosts.forget()
    assert hosts.names(20) == ()


def test_each_fault_doubles_the_time_up_to_a_limit_and_a_drain_does_not():
    hosts, times = FailedHosts(cool_down_s=10), []
    for now in range(0, 9000, 1000):
        hosts.blame(["sick"], now)
        hosts.record(["sick", "drained"], now)
        times.append((hosts.avoided_until("sick", now) - now, hosts.avoided_until("drained", now) - now))
    assert times == [(seconds, 10) for seconds in (10, 20, 40, 80, 160, 320, 640, 640, 640)]


def test_the_pool_takes_the_host_that_has_failed_least_and_trusts_one_that_is_added_again():
    pool = HostPool(["often", "once"], replicas_per_host=1, cool_down_s=60.0)
    for host, now in [("often", 0), ("often", 100), ("once", 110)]:
        pool.failed.blame([host], now)
    (share,) = pool.take(120)
    assert share.host == "once"
    pool.remove("often")
    pool.add("often")
    pool.failed.blame(["often"], 130)
    assert (pool.has_failed("often", 189), pool.has_failed("often", 190)) == (True, False)
