"""TMPDIR and proxies as the user's shell has them."""

import urllib.request

import pytest

from elastic_train.process_setup import bypass_proxy, choose_temporary_folder


@pytest.mark.parametrize(("folder", "cause"), [("/no/such", "No such file"), ("/" + "long" * 20, "more than 48 bytes")])
def test_a_tmpdir_that_cannot_hold_sockets_is_replaced(folder, cause):
    environ = {"TMPDIR": folder}
    assert cause in choose_temporary_folder(environ)
    assert environ == {"TMPDIR": "/tmp"}


def test_a_relative_tmpdir_becomes_absolute(monkeypatch):
    monkeypatch.chdir("/var")
    environ = {"TMPDIR": "tmp"}
    assert choose_temporary_folder(environ) == ""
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
