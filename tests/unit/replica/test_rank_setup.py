"""What a rank sets before torchtitan builds it."""

import os
import resource
from types import SimpleNamespace
from unittest import mock

import pytest

from elastic_train.config import DilocoConfig, RunConfig
from elastic_train.replica.rank_setup import set_environment


def test_a_rank_may_open_as_many_files_as_the_hard_limit_allows():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard - 1, hard))
    try:
        with mock.patch.dict(os.environ):
            set_environment(SimpleNamespace(config=RunConfig()))
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (hard, hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.parametrize(
    ("backend", "given", "expected"),
    [("nccl", {}, "0"), ("nccl", {"NCCL_RUNTIME_CONNECT": "1"}, "1"), ("gloo", {}, None)],
)
def test_nccl_between_replicas_connects_with_its_group_unless_the_user_decides(backend, given, expected):
    with mock.patch.dict(os.environ, given, clear=True):
        set_environment(SimpleNamespace(config=RunConfig(diloco=DilocoConfig(backend=backend)), host="a", slot=0))
        assert os.environ.get("NCCL_RUNTIME_CONNECT") == expected
