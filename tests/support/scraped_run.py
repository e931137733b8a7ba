"""The folder of a live run that has every metric for Prometheus, and a scrape of it."""

import json
import os
from pathlib import Path

from elastic_train.observe.dashboard.page_state import PageState
from elastic_train.observe.dashboard.prometheus import RunCollector
from elastic_train.storage.line_file import LineFile
from tests.support import walkthrough
from tests.support.clocks import ManualClock

RESOURCES = {
    "accelerator_memory_used_bytes": 60e9,
    "accelerator_memory_limit_bytes": 80e9,
    "host_memory_used_bytes": 100e9,
    "host_memory_limit_bytes": 500e9,
    "host_load_ratio": 0.5,
    "disk_free_bytes": 1e12,
    "disk_size_bytes": 4e12,
}


def live_run(run_dir: Path) -> Path:
    """Write the walkthrough's first 12 seconds and an evaluation, with this process as its controller."""
    walkthrough.write(run_dir, upto=12.0)
    (run_dir / "controller.json").write_text(json.dumps({"pid": os.getpid()}), encoding="utf-8")
    config = "[diloco]\nsync_every = 20\n[checkpoint]\nenable = true\ninterval = 10\n"
    (run_dir / "config.toml").write_text(config, encoding="utf-8")
    lines = LineFile(run_dir / "metrics.jsonl")
    lines.append(walkthrough.metrics(11.9, 1, 41, 6.0) | {"tflops": 71.5, "mfu": 7.23, "host": "node-1", **RESOURCES})
    lines.close()
    lines = LineFile(run_dir / "events.jsonl")
    lines.append(walkthrough.event(11.9, "validated", 1, outer_step=2, inner_step=40, loss=6.5))
    lines.close()
    return run_dir


def scrape(run_dir: Path, after: float = 12.0) -> dict[str, float]:
    """Return the samples by short name and label values, the latter in the order of the labels' names."""
    collector = RunCollector(PageState(run_dir, ManualClock(walkthrough.START + after)))
    return {
        ",".join([name.removeprefix("elastic_train_"), *(labels[label] for label in sorted(labels))]): value
        for family in collector.collect()
        for name, labels, value, *_ in family.samples
    }
