"""The death of a controller that is a job of a batch system on this machine."""

from pathlib import Path

import psutil

from elastic_train.events import read_all


def kill_controller(folder: Path) -> None:
    """As ``kill -9``, for the job whose run folders lie in ``folder``."""
    processes = [
        process
        for process in psutil.process_iter(["cmdline", "create_time"])
        if "controller-job" in (words := process.info["cmdline"] or ())
        and any(word.startswith(f"{folder}/") for word in words)
    ]
    # Its forks have the same command line.
    min(processes, key=lambda process: process.info["create_time"]).kill()


def last_commit(run_dir: Path) -> int:
    """The highest outer step that a replica has committed, also after its controller's death."""
    logs = [run_dir / "events.jsonl", *(run_dir / "segments").rglob("*.jsonl")]
    return max(event["outer_step"] for log in logs for event in read_all(log) if event["event"] == "sync_committed")
