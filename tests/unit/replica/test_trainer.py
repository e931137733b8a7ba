from unittest.mock import Mock

import pytest

from elastic_train.config import load_config
from elastic_train.replica import trainer
from tests.support.paths import CONFIGS
from tests.support.ranks import make_incarnation, only_rank


def test_a_rank_chooses_its_cpu_kernels_before_it_builds_the_model(monkeypatch, tmp_path):
    monkeypatch.setattr(trainer, "choose_cpu_kernels", choose := Mock())
    monkeypatch.setattr(trainer, "translate", Mock(side_effect=InterruptedError))
    incarnation = make_incarnation(config=load_config(CONFIGS / "llama3_tiny.toml", {}, {}).config, run_dir=tmp_path)
    parts = {name: Mock() for name in ("events", "metrics", "heartbeat", "faults", "drain_request")}

    with only_rank(), pytest.raises(InterruptedError):
        trainer.ElasticTrainer(incarnation, **parts)

    choose.assert_called_once_with()
