"""The real promtool and Prometheus accept the metrics, the alert rules and the queries of the Grafana board."""

import json
import re
import shutil
import subprocess
import sys
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from tests.support.paths import ROOT
from tests.support.scraped_run import live_run
from tests.support.skipping import skip_outside_ci
from tests.support.waiting import wait_until

RULES_FILE = ROOT / "configs" / "prometheus_alerts.yml"
RULES = {
    rule["alert"].removeprefix("ElasticTrain"): rule
    for group in yaml.safe_load(RULES_FILE.read_text(encoding="utf-8"))["groups"]
    for rule in group["rules"]
}
BOARD = json.loads((ROOT / "configs" / "grafana.json").read_text(encoding="utf-8"))
QUERIES = [
    query["expr"].replace("$instance", ".*").replace("$__rate_interval", "1m")
    for query in (*BOARD["annotations"]["list"], *(target for panel in BOARD["panels"] for target in panel["targets"]))
]


class Scene(NamedTuple):
    """Series with a value for each minute, in promtool's notation, and the only alert that fires at a minute."""

    series: dict[str, str]
    minute: int
    fires: bool
    lives: str = "1x90"


ON_HOST = '{replica="0",host="a"}'
PENDING = 'replica_state{replica="0",state="PENDING"}'
BACKOFF = 'replica_state{replica="0",state="BACKOFF"}'
RUNNING = 'run{name="tiny",status="running"}'
SIGNAL, HANG, PREEMPTED = (f'failures_total{{cause="{cause}"}}' for cause in ("signal", "hang", "preempted"))
ENDED, GONE = "0x90", "1x10 stale"


def memory(kind: str, used: str) -> dict[str, str]:
    name = f"replica_{kind}_memory"
    return {f"{name}_used_bytes{ON_HOST}": used, f"{name}_limit_bytes{ON_HOST}": "100x90"}


def disk(free: str) -> dict[str, str]:
    return {f"replica_disk_free_bytes{ON_HOST}": free, f"replica_disk_size_bytes{ON_HOST}": "100x90"}


SCENES = {
    "RunFailed": [
        Scene({'run{name="tiny",status="failed"}': "1x90"}, 5, True, ENDED),
        Scene({RUNNING: "1x90"}, 5, True, ENDED),
        Scene({RUNNING: "1x90"}, 5, False),
        Scene({'run{name="tiny",status="succeeded"}': "1x90"}, 5, False, ENDED),
    ],
    "EndpointGone": [
        Scene({"time_left_seconds": "9000x10 stale"}, 25, True, GONE),
        Scene({}, 25, True, GONE),
        Scene({"time_left_seconds": "630-60x10 stale"}, 25, False, GONE),
        Scene({}, 25, False, "1x9 0 stale"),
        Scene({}, 25, False, "1x10 stale _x5 1x20"),
    ],
    "NoProgress": [
        Scene({"sync_age_seconds": "0+60x90"}, 31, True),
        Scene({"sync_age_seconds": "0+60x90"}, 29, False),
        Scene({"sync_age_seconds": "0+60x90"}, 31, False, ENDED),
    ],
    "LossNotFinite": [Scene({"loss": "3 NaN NaN NaN NaN"}, 4, True), Scene({"loss": "3 3 NaN 3 3"}, 4, False)],
    "LossSpiked": [
        Scene({"loss_spikes_total": "0x10 1x80"}, 20, True),
        Scene({"loss_spikes_total": "0x10 1x80"}, 80, False),
    ],
    "ReplicaDown": [
        Scene({PENDING: "1x15 0x30", BACKOFF: "0x15 1x30"}, 35, True),
        Scene({PENDING: "1x15 0x30", 'replica_state{replica="0",state="RUNNING"}': "0x15 1x30"}, 35, False),
        Scene({PENDING: "1x90"}, 35, False, ENDED),
    ],
    "ReplicaSlow": [
        Scene({"slowdowns_total": "0x10 1x80"}, 20, True),
        Scene({"slowdowns_total": "0x10 1x80"}, 80, False),
        Scene({"slowdowns_total": "0x10 1x80"}, 20, False, ENDED),
    ],
    "ReplicaRetired": [
        Scene({'replica_retired{replica="0"}': "0 1"}, 1, True),
        Scene({'replica_retired{replica="0"}': "0 0"}, 1, False),
    ],
    "FrequentFailures": [
        Scene({SIGNAL: "0x40 3x50", HANG: "0x50 3x40"}, 70, True),
        Scene({SIGNAL: "0x40 3x50", HANG: "0x50 2x40", PREEMPTED: "0+1x90"}, 70, False),
        Scene({SIGNAL: "0 50x90"}, 70, False),
    ],
    "CheckpointStale": [
        Scene({"unsaved_steps": "0+10x90", "checkpoint_interval_steps": "100x90"}, 35, True),
        Scene({"unsaved_steps": "0+10x11 0+10x11 0+10x11", "checkpoint_interval_steps": "100x90"}, 35, False),
        Scene({"unsaved_steps": "0+10x90"}, 35, False),
    ],
    "HostMemoryNearLimit": [Scene(memory("host", "95x90"), 20, True), Scene(memory("host", "85x90"), 20, False)],
    "AcceleratorMemoryNearLimit": [
        Scene(memory("accelerator", "99x90"), 20, True),
        Scene(memory("accelerator", "95x90"), 20, False),
    ],
    "DiskNearlyFull": [Scene(disk("4x90"), 20, True), Scene(disk("6x90"), 20, False)],
}


def program(name: str) -> str:
    path = shutil.which(name)
    if path is None:
        skip_outside_ci(f"{name} is missing: install the package prometheus")
    return str(path)


def promtool(*arguments: str | Path, text: str = "") -> None:
    command = [program("promtool"), *arguments]
    completed = subprocess.run(command, input=text, capture_output=True, encoding="utf-8", check=False)
    assert completed.returncode == 0, completed.stdout + completed.stderr


def get(url: str) -> str:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=30) as answer:
        return str(answer.read().decode())


@pytest.fixture
def dashboard(tmp_path: Path) -> Iterator[str]:
    """The host and port of `elastic-train dashboard` for a run whose last sync was long ago."""
    command = [sys.executable, "-m", "elastic_train", "dashboard", live_run(tmp_path / "run"), "--while_open"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, encoding="utf-8") as server:
        assert server.stdout is not None
        yield urllib.parse.urlsplit(server.stdout.readline().strip()).netloc


@pytest.fixture
def prometheus(dashboard: str, tmp_path: Path) -> Iterator[str]:
    """The address of a Prometheus with the settings of docs/operations.md."""
    page = (ROOT / "docs" / "operations.md").read_text(encoding="utf-8")
    printed = next(block for block in page.split("\n\n") if block.startswith("    rule_files:"))
    settings = yaml.safe_load(re.sub(r"localhost:\d+", dashboard, printed))
    settings["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    (tmp_path / "prometheus.yml").write_text(yaml.safe_dump(settings), encoding="utf-8")
    shutil.copy(RULES_FILE, tmp_path)
    command = [
        program("prometheus"),
        "--config.file=prometheus.yml",
        "--storage.tsdb.path=data",
        "--web.listen-address=127.0.0.1:0",
    ]
    log = tmp_path / "prometheus.log"
    with log.open("wb") as output, subprocess.Popen(command, cwd=tmp_path, stderr=output) as server:
        try:
            wait_until(lambda: b"ready to receive" in log.read_bytes() or server.poll() is not None)
            assert server.poll() is None, log.read_text(encoding="utf-8")
            yield "http://" + re.findall(r"127\.0\.0\.1:[1-9]\d*", log.read_text(encoding="utf-8"))[0]
        finally:
            server.kill()


def test_the_rules_are_valid_and_explained() -> None:
    promtool("check", "rules", RULES_FILE)
    section = (ROOT / "docs" / "operations.md").read_text(encoding="utf-8").partition("\n## Alerts\n")[2]
    assert re.findall(r"^\| `(\w+)`", section.partition("\n## ")[0], re.MULTILINE) == list(RULES)
    for rule in RULES.values():
        assert rule["annotations"]["summary"]
        assert rule["annotations"]["runbook"] == "docs/operations.md#alerts"


def test_each_alert_fires_when_it_should_and_only_then(tmp_path: Path) -> None:
    assert {name: {scene.fires for scene in scenes} for name, scenes in SCENES.items()} == {
        name: {True, False} for name in RULES
    }
    tests = [
        {
            "name": f"{alert} {number}",
            "interval": "1m",
            "input_series": [
                {"series": f"elastic_train_{name}", "values": values}
                for name, values in {"up": scene.lives, **scene.series}.items()
            ],
            "promql_expr_test": [
                {
                    "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
                    "eval_time": f"{scene.minute}m",
                    "exp_samples": [{"labels": f'{{alertname="ElasticTrain{alert}"}}', "value": 1}] * scene.fires,
                }
            ],
        }
        for alert, scenes in SCENES.items()
        for number, scene in enumerate(scenes)
    ]
    (tmp_path / "tests.yml").write_text(json.dumps({"rule_files": [str(RULES_FILE)], "tests": tests}), encoding="utf-8")
    promtool("test", "rules", tmp_path / "tests.yml")


def test_prometheus_scrapes_the_dashboard_and_answers_the_board(dashboard: str, prometheus: str) -> None:
    def ask(query: str) -> Any:
        """A query that does not parse raises HTTPError."""
        return json.loads(get(f"{prometheus}/api/v1/query?{urllib.parse.urlencode({'query': query})}"))["data"][
            "result"
        ]

    text = get(f"http://{dashboard}/metrics")
    promtool("check", "metrics", text=text)
    served = {sample.name for family in text_string_to_metric_families(text) for sample in family.samples}
    expressions = " ".join([*QUERIES, json.dumps(BOARD["templating"]), *(rule["expr"] for rule in RULES.values())])
    assert set(re.findall(r"elastic_train_\w+", expressions)) <= served

    firing = wait_until(lambda: ask('ALERTS{alertstate="firing"}'))
    assert [alert["metric"]["alertname"] for alert in firing] == ["ElasticTrainNoProgress"]
    # A rate needs two scrapes.
    wait_until(lambda: ask("count_over_time(elastic_train_up[1m]) > 1"))
    for query in QUERIES:
        # Failures are shown only when there are new ones.
        assert ask(query) or query.endswith("> 0"), query
    groups = json.loads(get(f"{prometheus}/api/v1/rules"))["data"]["groups"]
    assert [rule["name"] for group in groups for rule in group["rules"] if rule["health"] == "err"] == []
