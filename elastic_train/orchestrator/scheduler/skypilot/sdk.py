"""Makes one call to SkyPilot. Runs in SkyPilot's interpreter, so it imports nothing of elastic_train.

SkyPilot needs an older click than elastic_train, so the two cannot be installed together. The request is JSON on stdin,
and the response JSON on stdout. SkyPilot's own output goes to stderr.
"""

from __future__ import annotations

import io
import json
import os
import re
import sys
from collections.abc import Callable
from typing import Any

Answer = dict[str, Any]

_COLOURS = re.compile(r"\x1b\[[0-9;]*m")
# Launch errors that a retry cannot fix.
_REFUSALS = (
    "InvalidCloudConfigs",
    "InvalidClusterNameError",
    "InvalidSkyPilotConfigError",
    "NoCloudAccessError",
    "NotSupportedError",
    "PermissionDeniedError",
    "ResourcesMismatchError",
    "UserRequestRejectedByPolicy",
)


def check(sky: Any) -> Answer:
    """Return the version of SkyPilot's API server."""
    # Unlike api_info, this call starts the local server.
    sky.get(sky.status(cluster_names=[], refresh=sky.StatusRefreshMode.NONE))
    return {"version": str(sky.api_info().version)}


def rehearse(sky: Any, *, task: dict[str, Any]) -> Answer:
    """Ask whether any allowed cloud offers such machines. Nothing is launched."""
    dag = sky.Dag()
    dag.add(sky.Task.from_yaml_config(task))
    try:
        sky.get(sky.optimize(dag))
    except sky.exceptions.ResourcesUnavailableError as error:
        return {"refused": _one_line(error)}
    return {}


def launch(sky: Any, *, task: dict[str, Any]) -> Answer:
    """Launch machines that run a command and then shut down. Do not wait for them."""
    cluster = task["name"]
    return {"request": str(sky.launch(sky.Task.from_yaml_config(task), cluster_name=cluster))}


def look(sky: Any, *, cluster: str, request: str) -> Answer:
    """Return the status of a launch, its cluster and its command."""
    answer: Answer = {"launch": None, "said": "", "cluster": None, "reason": "", "nodes": "", "job": None}
    launches = sky.api_status(request_ids=[request]) if request else []
    if launches:
        answer["launch"] = launches[0].status
        answer["said"] = launches[0].status_msg or ""
        if launches[0].status == "FAILED":
            answer["said"] = _failure_of(sky, request)
    # AUTO queries the cloud for machines that may vanish: spot machines, and those that shut themselves down.
    clusters = sky.get(sky.status(cluster_names=[cluster], refresh=sky.StatusRefreshMode.AUTO))
    if clusters:
        answer["cluster"] = clusters[0].status.value
        answer["reason"] = clusters[0].init_status_reason or ""
        answer["nodes"] = clusters[0].node_names or ""
    if answer["cluster"] == "UP" and answer["launch"] == "SUCCEEDED":
        states = [state for state in sky.get(sky.job_status(cluster)).values() if state is not None]
        answer["job"] = states[0].value if states else None
    return answer


def read_output(sky: Any, *, cluster: str) -> Answer:
    """Return the last lines that a cluster's command has printed."""
    output = io.StringIO()
    sky.tail_logs(cluster, None, follow=False, tail=100, output_stream=output)
    return {"output": output.getvalue()}


def cancel(sky: Any, *, cluster: str, request: str) -> Answer:
    """Cancel the launch and shut its machines down, without waiting."""
    if request:
        sky.get(sky.api_cancel(request_ids=[request], silent=True))
    if sky.get(sky.status(cluster_names=[cluster], refresh=sky.StatusRefreshMode.NONE)):
        sky.down(cluster)
    return {}


HANDLERS: dict[str, Callable[..., Answer]] = {
    handler.__name__: handler for handler in (check, rehearse, launch, look, read_output, cancel)
}


def main() -> None:
    """Handle the request on stdin."""
    output = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)
    question = json.load(sys.stdin)
    output.write(json.dumps(_answer(question.pop("question"), question)))
    output.flush()


def _answer(name: str, arguments: dict[str, Any]) -> Answer:
    try:
        import sky
    except ImportError as error:
        return {"missing": str(error)}
    try:
        return HANDLERS[name](sky, **arguments)
    # Report all errors of SkyPilot, its server and the clouds in one format.
    except Exception as error:
        kind = type(error).__name__
        is_refusal = name in ("launch", "rehearse") and (kind in _REFUSALS or isinstance(error, ValueError))
        return {"refused" if is_refusal else "failed": _one_line(error)}


def _failure_of(sky: Any, request: str) -> str:
    try:
        sky.get(request)
    except Exception as error:
        return _one_line(error)
    return "the launch failed without a reason"


def _one_line(error: Exception) -> str:
    return f"{type(error).__name__}: {' '.join(_COLOURS.sub('', str(error)).split())}"


if __name__ == "__main__":
    main()
