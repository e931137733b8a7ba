"""Cores, TMPDIR and proxies as the user's shell has them."""

import os
import urllib.request

import pytest

from elastic_train.machine_limits import cpu_quotas, usable_cores
from elastic_train.process_setup import bypass_proxy, settle_temporary_folder


@pytest.mark.parametrize(
    ("membership", "files", "quotas"),
    [
        ("0::/job/step", {"job/step/cpu.max": "max 100000", "job/cpu.max": "250000 100000"}, [3]),
        ("0::/of/the/host", {"cpu.max": "50000 100000"}, [1]),
        ("4:cpu,cpuacct:/a", {"cpu,cpuacct/a/cpu.cfs_quota_us": "8", "cpu,cpuacct/a/cpu.cfs_period_us": "2"}, [4]),
        ("4:cpu:/\n3:cpuset:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, []),
    ],
)
def test_quotas_of_cgroups(tmp_path, membership, files, quotas):
    for name, content in {**files, "membership": membership}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{content}\n")
    assert cpu_quotas(tmp_path / "membership", tmp_path) == quotas


def test_only_allowed_cores_count():
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(allowed)})
    try:
        assert usable_cores() == 1
    finally:
        os.sched_setaffinity(0, allowed)


@pytest.mark.parametrize(("folder", "why"), [("/no/such", "No such file"), ("/" + "long" * 20, "more than 48 bytes")])
def test_a_tmpdir_that_cannot_hold_sockets_is_replaced(folder, why):
    environ = {"TMPDIR": folder}
    assert why in settle_temporary_folder(environ)
    assert environ == {"TMPDIR": "/tmp"}


def test_a_relative_tmpdir_becomes_absolute(monkeypatch):
    monkeypatch.chdir("/var")
    environ = {"TMPDIR": "tmp"}
    assert settle_temporary_folder(environ) == ""
    assert environ == {"TMPDIR": "/var/tmp"}


def test_the_hosts_of_a_run_are_added_to_the_exceptions_of_a_proxy():
    environ = {"HTTP_PROXY": "http://proxy:3128", "NO_PROXY": "intranet, wiki"}
    bypass_proxy(["node1"], environ)
    assert environ["no_proxy"] == environ["NO_PROXY"] == "intranet,wiki,localhost,127.0.0.1,node1"
    assert urllib.request.proxy_bypass_environment("node1:4000", {"no": environ["no_proxy"]})


@pytest.mark.parametrize("environ", [{}, {"http_proxy": "x", "no_proxy": "*", "NO_PROXY": "*"}])
def test_nothing_is_added_where_no_proxy_applies(environ):
    before = dict(environ)
    bypass_proxy(["node1"], environ)
    assert environ == before
