import subprocess
import sys


def test_a_conversion_worker_exits_when_its_parent_stops_reading():
    command = [sys.executable, "-P", "-m", "elastic_train.data.host_cache.conversion_worker"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        worker.stdout.close()
        assert worker.wait(60) == 1
