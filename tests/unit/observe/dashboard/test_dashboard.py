"""The dashboard shows the log to permitted clients, and only the run's owner can send control requests."""

import asyncio
import json
import math
import re
import stat
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from aiohttp.test_utils import TestClient, TestServer
from prometheus_client.parser import text_string_to_metric_families

from elastic_train.clock import ManualClock
from elastic_train.config import EnvironmentProblem
from elastic_train.event_types import CAUSES
from elastic_train.observe.dashboard import app as app_module
from elastic_train.observe.dashboard.access import FILE, Access
from elastic_train.observe.dashboard.app import make_app
from elastic_train.observe.dashboard.page_state import COMMIT_COLUMNS, PageState
from elastic_train.observe.history import RunHistory
from elastic_train.observe.logged_steps import FIGURES
from elastic_train.observe.status import as_dict, read_run_state
from elastic_train.run_state.timeline import BUCKETS
from elastic_train.storage.line_file import LineFile
from tests.support import walkthrough
from tests.support.walkthrough import START

ROOT = Path(__file__).parents[4]
INJECT = {"op": "inject", "replica": 1, "rank": 0, "kind": "kill", "point": "step"}


class Run:
    """Stands for the living run: keeps what it was asked."""

    def __init__(self, reply: dict[str, Any] | None = None) -> None:
        self.asked: list[dict[str, Any]] = []
        self._reply = reply

    def ask(self, run_dir: Path, request: dict[str, Any]) -> dict[str, Any]:
        self.asked.append(request)
        if self._reply is None:
            raise EnvironmentProblem(f"no living run in {run_dir}")
        return self._reply


def visit(run_dir: Path, look: Callable[[TestClient], Awaitable[None]], run: Run | None = None) -> None:
    async def visiting() -> None:
        access = Access.to(run_dir, "127.0.0.1")
        app = make_app(run_dir, access, (run or Run()).ask, ManualClock(START + 12.0))
        async with TestClient(TestServer(app)) as client:
            await look(client)

    asyncio.run(visiting())


def token_of(run_dir: Path) -> str:
    token = json.loads((run_dir / FILE).read_text())["token"]
    assert isinstance(token, str)
    return token


def told_lanes(lanes: dict[str, Any]) -> dict[int, dict[str, float]]:
    """Seconds by bucket, from the pieces of each lane."""
    totals = {}
    for slot, lane in lanes.items():
        spent, start = dict.fromkeys(BUCKETS, 0.0), lane["since"]
        for bucket, end in lane["pieces"]:
            spent[BUCKETS[bucket]] += end - start
            start = end
        totals[int(slot)] = spent
    return totals


@pytest.mark.parametrize("upto", [4.5, 9.0, 12.0, 99.0])
def test_its_numbers_are_those_of_the_log(run_dir: Path, upto: float) -> None:
    walkthrough.write(run_dir, upto)
    run_state, history = read_run_state(run_dir), RunHistory.of(run_dir)

    async def look(client: TestClient) -> None:
        status = await (await client.get("/api/status")).json()
        assert status.pop("next_quorum")["text"]
        assert status == json.loads(json.dumps(as_dict(run_state, None)))
        told = await (await client.get("/api/history")).json()
        for slot, spent in told_lanes(told["lanes"]).items():
            assert spent == pytest.approx(run_state.buckets(slot), abs=0.01)
        losses = {(slot, row[slot + 1]) for row in told["loss"]["rows"] for slot in range(len(row) - 1)}
        assert {(slot, loss) for slot, loss in losses if loss is not None} == {
            (slot, step.loss) for slot, steps in history.steps.items() for step in steps
        }
        column = COMMIT_COLUMNS.index("bytes") + 1
        assert [row[column] for row in told["syncs"]["rows"]] == [commit.bytes for commit in history.commits]
        assert [each["text"] for each in told["happenings"]] == [each.text for each in history.event_messages]

    visit(run_dir, look)


def test_a_part_of_the_run_can_be_had_alone(run_dir: Path) -> None:
    walkthrough.write(run_dir)

    async def look(client: TestClient) -> None:
        told = await (await client.get("/api/window?since=8&until=11")).json()
        # One more on each side, so that the curves reach the edges.
        assert [row[0] for row in told["syncs"]["rows"]] == [7.0, 10.0, 13.0]
        assert {row[0] for row in told["loss"]["rows"]} == {7.0, 10.0, 13.0}
        (down, *_) = [end for bucket, end in told["lanes"]["0"]["pieces"] if BUCKETS[bucket] == "down"]
        assert down == 11.0
        assert (await client.get("/api/window?since=8")).status == 400

    visit(run_dir, look)


def test_the_changes_add_up_to_what_a_new_browser_gets(run_dir: Path) -> None:
    """Event by event, also where the log says later what an earlier time was spent on."""
    run_dir.mkdir()
    records = [("events.jsonl", each) for each in walkthrough.events()]
    records += [("metrics.jsonl", each) for each in walkthrough.metrics_records()]
    page_state = PageState(run_dir, ManualClock(START))
    known: dict[str, Any] = {"happenings": [], "lanes": {}}
    for name, record in sorted(records, key=lambda each: each[1]["t"]):
        lines = LineFile(run_dir / name)
        lines.append(record)
        lines.close()
        page_state.read()
        news = json.loads(json.dumps(page_state.take_changes()))
        known["happenings"] += news.pop("happenings", [])
        for slot, lane in news.pop("lanes").items():
            known["lanes"][slot] = extended(known["lanes"].get(slot, []), lane)
        for series in (*FIGURES, "syncs"):
            if rows := news.pop(series, None):
                kept = [row for row in known.get(series, []) if row[0] < rows["since"]]
                known[series] = kept + rows["rows"]
        known |= news
    whole = json.loads(json.dumps(page_state.whole()))
    whole["lanes"] = {slot: extended([], lane) for slot, lane in whole["lanes"].items()}
    whole |= {series: whole[series]["rows"] for series in (*FIGURES, "syncs")}
    known |= {series: [padded(row, whole[series]) for row in known.get(series, [])] for series in (*FIGURES, "syncs")}
    assert known == whole


def extended(lane: list[list[float]], news: dict[str, Any]) -> list[list[float]]:
    """Pieces with their ends, as the page puts them together."""
    kept: list[list[float]] = []
    start = 0.0
    for bucket, end in lane:
        if start < news["since"]:
            kept.append([bucket, min(end, news["since"])])
        start = end
    for bucket, end in news["pieces"]:
        if kept and kept[-1][0] == bucket:
            kept.pop()
        kept.append([bucket, end])
    return kept


def padded(row: list[float], rows: list[list[float]]) -> list[float | None]:
    """Columns that came later were empty before."""
    return [*row, *[None] * (len(rows[0]) - len(row))]


def test_a_browser_gets_everything_and_then_the_news(run_dir: Path) -> None:
    walkthrough.write(run_dir, upto=12.0)

    async def message(response: Any) -> tuple[str, dict[str, Any]]:
        name = (await response.content.readline()).decode().removeprefix("event: ").strip()
        data = (await response.content.readline()).decode().removeprefix("data: ")
        assert await response.content.readline() == b"\n"
        return name, json.loads(data)

    async def look(client: TestClient) -> None:
        async with client.get("/api/live") as response:
            name, whole = await message(response)
            assert (name, whole["run"]["status"], len(whole["lanes"])) == ("whole", "running", 3)
            log = LineFile(run_dir / "events.jsonl")
            log.append(walkthrough.event(12.5, "note", text="something new"))
            log.close()
            name, news = await message(response)
            assert (name, [each["text"] for each in news["happenings"]]) == ("news", ["something new"])
            assert "loss" not in news

    visit(run_dir, look)


def test_control_requests_need_the_token(run_dir: Path) -> None:
    walkthrough.write(run_dir, upto=12.0)
    run = Run({"ok": True, "text": "it will"})

    async def look(client: TestClient) -> None:
        headers: list[dict[str, str]] = [
            {},
            {"Authorization": "Bearer "},
            {"Authorization": "Bearer guess"},
            {"Cookie": token_of(run_dir)},
        ]
        for header in headers:
            assert (await client.get("/api/control", headers=header)).status == 401
            assert (await client.post("/api/control", json=INJECT, headers=header)).status == 401
        assert run.asked == []
        mine = {"Authorization": f"Bearer {token_of(run_dir)}"}
        assert "kill" in (await (await client.get("/api/control", headers=mine)).json())["kind"]
        answer = await client.post("/api/control", json=INJECT | {"more": 1}, headers=mine)
        assert (answer.status, await answer.json()) == (200, {"ok": True, "text": "it will"})
        assert run.asked == [INJECT]
        refused: list[Any] = [
            {"op": "stop"},
            {"op": ["drain"]},
            {"op": "drain"},
            {"op": "drain", "replica": "0"},
            {"op": "drain", "replica": True},
            [],
        ]
        for wrong in refused:
            assert (await client.post("/api/control", json=wrong, headers=mine)).status == 400
        for damaged in (b"{", b"\xff", b"[" * 100_000):
            assert (await client.post("/api/control", data=damaged, headers=mine)).status == 400
        assert len(run.asked) == 1

    visit(run_dir, look, run)


@pytest.mark.parametrize(("reply", "status"), [({"ok": False, "text": "not now"}, 409), (None, 503)])
def test_a_request_that_the_run_does_not_take(run_dir: Path, reply: dict[str, Any] | None, status: int) -> None:
    walkthrough.write(run_dir)

    async def look(client: TestClient) -> None:
        mine = {"Authorization": f"Bearer {token_of(run_dir)}"}
        answer = await client.post("/api/control", json={"op": "drain", "replica": 0}, headers=mine)
        assert answer.status == status
        assert (await answer.json())["text"]

    visit(run_dir, look, Run(reply))


def test_a_foreign_name_that_points_here_is_not_answered(run_dir: Path) -> None:
    walkthrough.write(run_dir)

    async def look(client: TestClient) -> None:
        for path in ("/", "/api/status", "/metrics", "/static/app.js"):
            assert (await client.get(path, headers={"Host": "evil.example:80"})).status == 421
            assert (await client.get(path, headers={"Host": "localhost:80"})).status == 200

    visit(run_dir, look)


@pytest.mark.parametrize(
    "host", ["127.0.0.1", "127.0.0.1:80", "[::1]:80", "[::1]", "10.1.2.3:80", "LocalHost", "node7:1"]
)
def test_addresses_and_own_names_are_known(host: str) -> None:
    assert Access("", frozenset({"localhost", "node7"})).knows(host)


@pytest.mark.parametrize("host", ["", "evil.example", "127.0.0.1.evil.example", "node7.evil.example", "[evil]:80"])
def test_other_names_are_not(host: str) -> None:
    assert not Access("", frozenset({"localhost", "node7"})).knows(host)


def test_without_a_secret_no_client_may_act() -> None:
    assert not Access("", frozenset()).allows("Bearer ")


def test_what_is_no_text_is_no_token() -> None:
    assert not Access("secret", frozenset()).allows("Bearer \udcff")


def test_the_secret_is_the_owners_and_stays(tmp_path: Path) -> None:
    first = Access.to(tmp_path, "127.0.0.1")
    url = first.announce(tmp_path, "http://127.0.0.1:1/")
    assert url == f"http://127.0.0.1:1/#token={first.token}"
    assert stat.S_IMODE((tmp_path / FILE).stat().st_mode) == 0o600
    assert Access.to(tmp_path, "127.0.0.1").token == first.token
    assert first.token not in repr(first)


def test_every_answer_forbids_what_is_not_from_here(run_dir: Path) -> None:
    walkthrough.write(run_dir)

    async def look(client: TestClient) -> None:
        for path in ("/", "/healthz", "/api/history"):
            policy = (await client.get(path)).headers["Content-Security-Policy"]
            assert policy.startswith("default-src 'self'")
        page = await (await client.get("/")).text()
        assert not re.search(r'(src|href)="(https?:)?//', page)

    visit(run_dir, look)


def samples_of(text: str) -> dict[str, float]:
    return {
        sample.name + "".join(f",{value}" for value in sample.labels.values()): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def test_prometheus_gets_the_same_figures(run_dir: Path) -> None:
    walkthrough.write(run_dir)
    run_state = read_run_state(run_dir)

    async def look(client: TestClient) -> None:
        told = samples_of(await (await client.get("/metrics")).text())
        assert told["elastic_train_run,tiny,succeeded"] == 1
        assert told["elastic_train_inner_step"] == 60
        assert told["elastic_train_efficiency_ratio"] == pytest.approx(run_state.efficiency())
        assert told["elastic_train_failures_total,signal"] == 1
        assert {told[f"elastic_train_failures_total,{cause}"] for cause in CAUSES - {"signal"}} == {0}
        assert told["elastic_train_replica_loss,1"] == 5.1
        assert told["elastic_train_replica_seconds,down,0"] == pytest.approx(run_state.buckets(0)["down"])
        assert told["elastic_train_sync_wait_seconds_count"] == 3
        assert told["elastic_train_recovery_seconds_sum"] == pytest.approx(3.8)
        assert not any(math.isnan(value) for value in told.values())

    visit(run_dir, look)


def test_what_began_with_the_last_event_shows(run_dir: Path) -> None:
    """All replicas may wait for long, and no event comes meanwhile."""
    walkthrough.write(run_dir, upto=12.95)
    page_state = PageState(run_dir, ManualClock(START + 100.0))
    page_state.read()
    page_state.take_changes()
    waits = walkthrough.event(13.1, "wait_started", 1, 0, rank=0, what="the data hub")
    LineFile(run_dir / "events.jsonl").append(waits)
    page_state.read()
    pieces = page_state.take_changes()["lanes"]["1"]["pieces"]
    assert BUCKETS[pieces[-1][0]] == "wait"


def test_grafanas_panels_and_the_docs_name_metrics_that_there_are(run_dir: Path) -> None:
    walkthrough.write(run_dir, upto=12.0)
    panels = json.loads((ROOT / "configs" / "grafana.json").read_text())["panels"]
    asked = " ".join(target["expr"] for panel in panels for target in panel.get("targets", []))
    documented = (ROOT / "docs" / "dashboard.md").read_text()

    async def look(client: TestClient) -> None:
        text = await (await client.get("/metrics")).text()
        names = {family.name for family in text_string_to_metric_families(text)}
        names |= {name.partition(",")[0] for name in samples_of(text)}
        for name in re.findall(r"elastic_train_\w+", asked):
            assert name in names
        for family in text_string_to_metric_families(text):
            assert f"`{family.name.removeprefix('elastic_train_')}" in documented, family.name

    visit(run_dir, look)


def test_a_folder_that_cannot_be_read_for_a_moment_is_read_on(
    run_dir: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(app_module, "_POLL_S", 0)
    page_state = PageState(walkthrough.write(run_dir), ManualClock(START))

    async def looking() -> None:
        read_again = asyncio.Event()
        answers = iter([OSError("stale file handle")] * 2)

        def read() -> None:
            if error := next(answers, None):
                raise error
            read_again.set()

        monkeypatch.setattr(page_state, "read", read)
        task = asyncio.ensure_future(app_module.Subscribers(page_state).poll_log())
        await asyncio.wait_for(read_again.wait(), 60)
        task.cancel()

    asyncio.run(looking())
    assert len(caplog.records) == 1
