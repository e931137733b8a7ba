import os
from pathlib import Path
from unittest import mock

from elastic_train import titan_fixes  # noqa: F401  # isort: skip

from torchtitan.config import CommConfig
from torchtitan.distributed.utils import init_distributed

from elastic_train.replica.titan.comm_traces import defer_traces_folder
from tests.support.disks import disk_or_skip
from tests.support.waiting import wait_until


def test_torchtitan_starts_during_a_stall_and_its_traces_keep_their_path(tmp_path: Path) -> None:
    with disk_or_skip(tmp_path) as disk, mock.patch.dict(os.environ):
        config = mock.Mock(dump_folder=str(disk.path), comm=CommConfig(save_traces_folder="traces"))
        with (
            disk.stalled(),
            mock.patch("torch.distributed.init_process_group"),
            mock.patch("torch.distributed.get_world_size"),
        ):
            init_distributed(defer_traces_folder(config).comm, base_folder=config.dump_folder)
        wait_until((disk.path / "traces").is_dir)
        assert f"/{disk.path}/traces/rank_" in os.environ.values()
