import re
from datetime import timedelta
from typing import Any

import pytest

from elastic_train.orchestrator.monarch_env import (
    POLL,
    SETTINGS,
    configure,
    trainer_environment,
)


def duration(text: str) -> timedelta:
    number, unit = re.fullmatch(r"(\d+)(ms|s)", text).groups()  # type: ignore[union-attr]
    return timedelta(milliseconds=int(number)) if unit == "ms" else timedelta(seconds=int(number))


def test_variables_of_the_user_are_kept() -> None:
    environ = {"HYPERACTOR_CLEANUP_TIMEOUT": "9s", "RES_OPTIONS": "timeout:3", "RUST_LOG": "info"}

    configure(environ)

    assert environ == {**SETTINGS, "HYPERACTOR_CLEANUP_TIMEOUT": "9s", "RES_OPTIONS": "timeout:3", "RUST_LOG": "info"}


def test_a_name_server_that_does_not_answer_is_not_waited_for_long() -> None:
    environ: dict[str, str] = {}
    configure(environ)
    assert environ["RES_OPTIONS"] == "timeout:1 attempts:2"


@pytest.mark.parametrize("timeout", ["SUPERVISION_WATCHDOG_TIMEOUT", "ORPHAN_TIMEOUT"])
def test_timeouts_that_only_a_poll_resets_exceed_a_poll(timeout: str) -> None:
    at = {name.removeprefix("HYPERACTOR_MESH_"): duration(text) for name, text in SETTINGS.items()}

    watched = ("SUPERVISION_POLL_FREQUENCY", "GET_ACTOR_STATE_MAX_IDLE", "GET_PROC_STATE_MAX_IDLE")
    assert at[timeout] >= sum((at[name] for name in watched), timedelta())


def test_the_polls_of_a_month_on_32_hosts_leak_less_than_10_megabytes() -> None:
    environ: dict[str, str] = {}
    configure(environ)

    polls = timedelta(days=30) / duration(environ[POLL])
    # The Lighthouse's process is polled as a host is.
    assert polls * (32 + 1) * 3000 < 10e6


def environment(*, replicas: int = 3, procs: int = 2, **settings: Any) -> dict[str, str]:
    settings = {"cores": 12, "interface": "lo", "environ": {}, **settings}
    return trainer_environment(replicas=replicas, procs=procs, **settings)


@pytest.mark.parametrize(
    ("replicas", "procs", "cores", "threads"),
    [(3, 1, 2, "1"), (2, 1, 8, "4"), (2, 4, 16, "2"), (1, 4, 16, "4"), (1, 8, 4, "1")],
)
def test_ranks_on_a_host_share_its_cores(replicas: int, procs: int, cores: int, threads: str) -> None:
    variables = environment(replicas=replicas, procs=procs, cores=cores)

    assert variables["OMP_NUM_THREADS"] == threads


def test_threads_that_the_user_has_set_hold() -> None:
    assert environment(environ={"OMP_NUM_THREADS": "7"})["OMP_NUM_THREADS"] == "7"


def test_gloo_takes_the_interface_that_is_known() -> None:
    assert environment()["GLOO_SOCKET_IFNAME"] == "lo"
    assert "GLOO_SOCKET_IFNAME" not in environment(interface="")
