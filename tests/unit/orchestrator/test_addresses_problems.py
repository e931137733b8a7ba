"""Every address and port of a config is tried before the start, and a problem names its key."""

import socket
from contextlib import closing

import pytest

from elastic_train.config import load_config
from elastic_train.orchestrator.addresses import ReservedPort, try_addresses, with_addresses

ELSEWHERE = "192.0.2.1"


def address_problems(config):
    problems, notes = try_addresses(config)
    assert all(note.startswith("dashboard.") for note in notes)
    assert not any(problem.startswith("dashboard.") for problem in problems)
    return problems + notes


@pytest.fixture
def config(tmp_path):
    (tmp_path / "run.toml").write_text("[orchestrator]\nreplicas = 1\n[dashboard]\nenable = true\n")
    return lambda flags: with_addresses(load_config(tmp_path / "run.toml", flags, {}).config)


@pytest.mark.parametrize("key", ["lighthouse.port", "diloco.manager_port", "dashboard.port"])
def test_port_in_use_is_reported_with_its_key(config, key):
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        (problem,) = address_problems(config({key: str(port), "diloco.engine": "torchft"}))
    assert problem.startswith(f"{key} = {port} cannot be used on 127.0.0.1 (Address already in use)")
    assert address_problems(config({key: str(port), "diloco.engine": "torchft"})) == []


def test_the_default_engine_does_not_need_the_managers_port(config):
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert address_problems(config({"diloco.manager_port": str(server.getsockname()[1])})) == []


@pytest.mark.parametrize(
    "key", ["orchestrator.advertise_host", "peer_ckpt.advertise_host", "lighthouse.host", "dashboard.host"]
)
def test_address_of_another_machine_is_reported_with_its_key(config, key):
    (problem,) = address_problems(config({key: f'"{ELSEWHERE}"'}))
    assert problem.startswith(f'{key} = "{ELSEWHERE}" cannot be used')


def test_two_keys_with_one_port_collide(config):
    with closing(ReservedPort("127.0.0.1", 0)) as free:
        (problem,) = address_problems(config(dict.fromkeys(["lighthouse.port", "dashboard.port"], str(free.number))))
    assert problem.startswith("dashboard.port")
