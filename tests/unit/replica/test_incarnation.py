from pathlib import Path

from elastic_train.config import OrchestratorConfig, RunConfig
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
from elastic_train.replica.checkpoint.storage import ROLES_BY_PLACE, Checkpoint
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


def test_only_a_run_that_began_in_an_earlier_release_keeps_its_roles_by_place() -> None:
    def resumed(origin: dict[str, bool]) -> Checkpoint:
        info = CheckpointInfo(step=1, outer_step=1, state_hash="", full=True, origin=origin)
        return Checkpoint(path=Path("step-1"), info=info)

    resumes = (None, resumed({ROLES_BY_PLACE: False}), resumed({}), resumed({ROLES_BY_PLACE: True}))

    by_place = [make_incarnation(run_dir=Path("run"), resume=resume).roles_by_place for resume in resumes]

    assert by_place == [False, False, True, True]
