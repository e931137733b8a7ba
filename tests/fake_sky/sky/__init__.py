"""SkyPilot as elastic_train calls it, without a cloud: the parameters that it takes are among those of the real one.

What happens is in the file that FAKE_SKY names, which a test writes and reads: what clusters are like, and every call.
"""

import builtins
import enum
import json
import os
from pathlib import Path
from types import SimpleNamespace

from sky import exceptions

__all__ = [
    "ClusterStatus",
    "Dag",
    "JobStatus",
    "StatusRefreshMode",
    "Task",
    "api_cancel",
    "api_info",
    "api_status",
    "down",
    "exceptions",
    "get",
    "job_status",
    "launch",
    "optimize",
    "status",
    "tail_logs",
]


class ClusterStatus(enum.Enum):
    INIT = "INIT"
    UP = "UP"
    STOPPED = "STOPPED"
    AUTOSTOPPING = "AUTOSTOPPING"
    PENDING = "PENDING"


class JobStatus(enum.Enum):
    INIT = "INIT"
    PENDING = "PENDING"
    SETTING_UP = "SETTING_UP"
    RUNNING = "RUNNING"
    FAILED_DRIVER = "FAILED_DRIVER"
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"
    FAILED_SETUP = "FAILED_SETUP"
    CANCELLED = "CANCELLED"


class StatusRefreshMode(enum.Enum):
    NONE = "NONE"
    AUTO = "AUTO"
    FORCE = "FORCE"


class Task:
    @staticmethod
    def from_yaml_config(config):
        return config


class Dag:
    def add(self, task):
        self.task = task


def optimize(dag):
    _record_call("optimize", task=dag.task)
    return ("nothing", None)


def api_info():
    _record_call("api_info")
    return SimpleNamespace(version="0.0")


def launch(task, cluster_name=None):
    _record_call("launch", task=task, cluster_name=cluster_name)
    with _State() as state:
        state.setdefault("clusters", {})[cluster_name] = {"status": None}
        state.setdefault("requests", {})["launch-1"] = {"status": "RUNNING", "status_msg": "looking for machines"}
    return "launch-1"


def api_status(request_ids=None):
    requests = _record_call("api_status").get("requests", {})
    return [SimpleNamespace(**requests[request_id]) for request_id in request_ids if request_id in requests]


def status(cluster_names=None, refresh=StatusRefreshMode.NONE):
    _record_call("status", refresh=refresh.value)
    return ("status", cluster_names)


def job_status(cluster_name):
    return ("job_status", cluster_name)


def tail_logs(cluster_name, job_id, follow, tail=0, output_stream=None):
    output_stream.write(_record_call("tail_logs", follow=follow)["clusters"][cluster_name]["output"])
    return 100


def api_cancel(request_ids=None, silent=False):
    _record_call("api_cancel", request_ids=request_ids)
    return ("nothing", None)


def down(cluster_name):
    _record_call("down", cluster_name=cluster_name)
    with _State() as state:
        del state["clusters"][cluster_name]
    return "down-1"


def get(request_id):
    state = _record_call("get")
    match request_id:
        case ("status", names):
            return [
                SimpleNamespace(
                    name=name,
                    status=ClusterStatus(cluster["status"]),
                    init_status_reason=cluster.get("reason"),
                    node_names=cluster.get("nodes"),
                )
                for name, cluster in state.get("clusters", {}).items()
                if name in names and cluster["status"]
            ]
        case ("job_status", name):
            job = state["clusters"][name].get("job")
            return {1: JobStatus(job) if job else None}
        case str():
            raise exceptions.ResourcesUnavailableError(state["requests"][request_id]["error"])
    return None


class _State:
    def __enter__(self):
        self.file = Path(os.environ["FAKE_SKY"])
        self.content = json.loads(self.file.read_text())
        return self.content

    def __exit__(self, *_):
        self.file.write_text(json.dumps(self.content))


def _record_call(name, **arguments):
    """Note a call; what there is. Raises what the test wants to be raised."""
    with _State() as state:
        state.setdefault("calls", []).append([name, arguments])
    if error := state.get("raises", {}).get(name):
        kind, text = error
        raise (getattr(exceptions, kind, None) or getattr(builtins, kind))(text)
    return state
