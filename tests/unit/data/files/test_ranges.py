"""What needs no server of data on object stores. tests/clusters/test_data_on_store.py has a real one."""

import subprocess
import sys
import threading

import pytest

from elastic_train.config import RunConfig, SchedulerConfig, SourceConfig, TrainingConfig, ValidationConfig
from elastic_train.config.path_keys import resolve_paths
from elastic_train.data.files.ranges import map_in_parallel


def test_results_and_errors_come_in_the_order_of_the_items():
    second_failed = threading.Event()

    def fail(number):
        if number:
            second_failed.set()
        assert second_failed.wait(60)
        raise IndexError(number)

    assert map_in_parallel(str, range(1000), on_store=False) == list(map(str, range(1000)))
    with pytest.raises(IndexError, match="0"):
        map_in_parallel(fail, [0, 1], on_store=True)


def naming(url):
    yield RunConfig(training=TrainingConfig(dataset=url))
    yield RunConfig(training=TrainingConfig(dataset="c4", dataset_path=url))
    yield RunConfig(training=TrainingConfig(sources=(SourceConfig(dataset=url),)))
    yield RunConfig(validation=ValidationConfig(dataset=url))


@pytest.mark.parametrize("url", ["s3://key:hush@bucket/data", "gs://bucket/data?token=hush", "https://me:hush@host/a"])
def test_credentials_in_the_url_of_data_are_refused_and_not_shown(url):
    for config in naming(url):
        [problem] = resolve_paths(config)[1]
        assert ("has credentials" in str(problem), "hush" in str(problem)) == (True, False)


def test_a_config_with_data_on_a_store_holds_no_secret():
    scheduler = SchedulerConfig(environment=("AWS_SECRET_ACCESS_KEY=hush",))
    for config in naming("s3://bucket/data"):
        [problem] = resolve_paths(
            RunConfig(training=config.training, validation=config.validation, scheduler=scheduler)
        )[1]
        assert "has a value for AWS_SECRET_ACCESS_KEY" in str(problem)


def test_a_worker_ends_with_the_reader_of_its_answers():
    command = [sys.executable, "-P", "-m", "elastic_train.data.host_cache.conversion_worker"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        worker.stdout.close()
        assert worker.wait(60) == 1
