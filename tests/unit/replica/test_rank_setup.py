"""What a rank sets before torchtitan builds it."""

import os
import resource
from types import SimpleNamespace
from unittest import mock

from elastic_train.config import RunConfig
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
