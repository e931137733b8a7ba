import re

import pytest

from elastic_train.config import ConfigError, load_config, to_toml
from elastic_train.config.scheduler.host_list import expand


@pytest.mark.parametrize(
    ("entry", "hosts"),
    [
        ("a,b", "a b"),
        (" a, me@b,", "a me@b"),
        ("node[08-10,3]", "node08 node09 node10 node3"),
        ("n[9-10],m", "n9 n10 m"),
        ("me@r[1-2]n[1-2].lan", "me@r1n1.lan me@r1n2.lan me@r2n1.lan me@r2n2.lan"),
        ("me@10.0.0.9-11", "me@10.0.0.9 me@10.0.0.10 me@10.0.0.11"),
        ("ip-10-0-0-1,gpu1-4", "ip-10-0-0-1 gpu1-4"),
        ("fd00::8,me@corp@fe80::1%eth0", "fd00::8 me@corp@fe80::1%eth0"),
    ],
)
def test_host_lists_of_other_tools_are_expanded(entry, hosts):
    assert expand([entry]) == hosts.split()


@pytest.mark.parametrize(
    ("entries", "cause"),
    [
        (["a:8"], "leave the number out"),
        (["a slots=8"], "leave the number out"),
        (["a b"], "with commas between several"),
        ([""], "is not a host"),
        (["-oX@a"], "is not a host"),
        (["n[4-1]"], "rising numbers"),
        (["n[1-4"], "is not a host"),
        (["n[[1]]"], "is not a host"),
        (["[::1]"], "an IPv6 address has none"),
        (["10.0.0.0/24"], "a range as 10.0.0.1-4"),
        (["10.0.0.254-256"], '"10.0.0.256" is not a host'),
        (["A", "a"], '"A" more than once, also as "a"'),
        (["u@a", "a."], "more than once"),
        (["::1", "0::1"], "more than once"),
        (["n[1-3]", "n2"], "more than once"),
        (["n[0-999999999]"], "more than 10,000 hosts"),
        (["n" + "[0-9]" * 50], "more than 10,000 hosts"),
        (["a[1-6000]", "b[1-6000]"], "more than 10,000 hosts"),
        (["n" * 200 + "[1-9000]"], "500,000 characters"),
    ],
)
def test_a_malformed_host_list_is_refused(entries, cause):
    with pytest.raises(ConfigError, match=re.escape(cause)):
        expand(entries)


def test_a_large_list_in_one_flag_is_stored_host_by_host(tmp_path):
    file = tmp_path / "run.toml"
    file.touch()
    config = load_config(file, {"scheduler.kind": "ssh", "scheduler.hosts": "node[0001-8000]"}, {}).config
    assert config.scheduler.hosts == tuple(f"node{number:04}" for number in range(1, 8001))
    file.write_text(to_toml(config), encoding="utf-8")
    assert load_config(file, {}, {}).config == config
