"""The dashboard's token and its check of host names."""

import stat
from pathlib import Path

import pytest

from elastic_train.observe.dashboard.access import FILE, Access


@pytest.mark.parametrize(
    "host", ["127.0.0.1", "127.0.0.1:80", "[::1]:80", "[::1]", "10.1.2.3:80", "LocalHost", "node7:1"]
)
def test_ip_addresses_and_own_host_names_are_accepted(host: str) -> None:
    assert Access("", frozenset({"localhost", "node7"})).knows(host)


@pytest.mark.parametrize("host", ["", "evil.example", "127.0.0.1.evil.example", "node7.evil.example", "[evil]:80"])
def test_foreign_host_names_are_rejected(host: str) -> None:
    assert not Access("", frozenset({"localhost", "node7"})).knows(host)


def test_empty_token_allows_no_control_request() -> None:
    assert not Access("", frozenset()).allows("Bearer ")


def test_undecodable_token_is_rejected() -> None:
    assert not Access("secret", frozenset()).allows("Bearer \udcff")


def test_token_file_is_private_and_the_token_is_reused(tmp_path: Path) -> None:
    first = Access.create(tmp_path, "127.0.0.1")
    url = first.announce(tmp_path, "http://127.0.0.1:1/")
    assert url == f"http://127.0.0.1:1/#token={first.token}"
    assert stat.S_IMODE((tmp_path / FILE).stat().st_mode) == 0o600
    assert Access.create(tmp_path, "127.0.0.1").token == first.token
    assert first.token not in repr(first)
