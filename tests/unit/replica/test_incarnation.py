from pathlib import Path

from elastic_train.config import OrchestratorConfig, RunConfig
from tests.support.ranks import make_incarnation


def test_an_incarnation_can_be_logged_without_its_token() -> None:
    incarnation = make_incarnation(
        run_dir=Path("run"),
        hosts=("127.0.0.1",),
        registry="http://127.0.0.1:2",
        token="0123456789abcdef",
    )
    assert "http://127.0.0.1:2" in repr(incarnation)
    assert incarnation.token not in repr(incarnation)


def test_ranks_are_spread_over_the_hosts_in_their_order() -> None:
    config = RunConfig(orchestrator=OrchestratorConfig(procs_per_replica=6, hosts_per_replica=3))
    incarnations = [
        make_incarnation(
            config=config,
            run_dir=Path("run"),
            hosts=("a", "b", "c"),
            host_index=host_index,
        )
        for host_index in range(3)
    ]
    assert [incarnation.host for incarnation in incarnations] == ["a", "b", "c"]
    assert [list(incarnation.ranks) for incarnation in incarnations] == [[0, 1], [2, 3], [4, 5]]
    assert not any(incarnation.is_single_host for incarnation in incarnations)
