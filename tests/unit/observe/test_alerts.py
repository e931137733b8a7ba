"""Which events become alerts, and how they reach a command and a webhook."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from elastic_train.config import load_config
from elastic_train.observe import alert_hooks
from elastic_train.observe import alerts as alerts_module
from elastic_train.observe.alert_hooks import NotDelivered, post
from elastic_train.observe.alerts import REPEATS_S, Alerts, alert_notes, alerting
from tests.support import walkthrough
from tests.support.clocks import ManualClock
from tests.support.paths import CONFIGS
from tests.support.waiting import wait_until
from tests.support.walkthrough import event

SECRET = "/services/T0/B0/s3cr3t"
ALERT = {"run": "mine", "run_dir": "/runs/a&b", "text": "<!channel> *bold* <http://x|y>", "t": 1.0}
COMMIT = {"outer_step": 1, "inner_step": 20, "participants": [0], "tokens": 5}


class Watched:
    def __init__(self, no_progress_s=1e9):
        self.clock, self.sent = ManualClock(), []
        self.alerts = Alerts("night", self.sent.append, self.clock, no_progress_s)
        self.alerts.on_event(event(0, "run_started", replicas=2, steps=100, run_dir="/runs/night"))

    def fail(self, incarnation, host):
        fields = {"cause": "signal", "signal": "SIGKILL", "host": host, "step": 7, "traceback": "long"}
        self.alerts.on_event(event(1, "failure_detected", 0, incarnation, **fields))

    def after(self, seconds):
        self.clock.advance(seconds)
        self.alerts.tick()
        return self.take()

    def take(self):
        taken, self.sent[:] = [(alert["kind"], alert["text"]) for alert in self.sent], []
        return taken


@pytest.mark.parametrize(
    ("kind", "name", "fields", "words"),
    [
        ("failure", "lighthouse_lost", {"cause": "hang"}, "the sync coordinator is lost"),
        ("failure", "fenced", {"cause": "non_finite"}, "was excluded from the average"),
        ("slow", "replica_slow", {"hosts": ["n7"], "step_tps": 1, "usual_tps": 2, "than": "peers"}, "1 on n7 is slow"),
        ("retired", "replica_retired", {"cause": "hang"}, "replica 1 is given up"),
        ("spike", "loss_spiked", {"outer_step": 3, "inner_step": 60, "loss": 9.0}, "spiked at step 60"),
        ("checkpoint_missed", "checkpoint_failed", {"inner_step": 60}, "no checkpoint of step 60"),
        ("checkpoint_missed", "checkpoint_failed", {"inner_step": 60, "error": "disk full"}, "disk full"),
        (
            "went_back",
            "run_went_back",
            {"cause": "loss_spike", "inner_step": 40, "step": 90, "steps": 50, "tokens": 6400},
            "goes back to step 40, and skips the data of the next 50 steps (6.4 k tokens)",
        ),
    ],
)
def test_each_trouble_is_an_alert_of_its_kind(kind, name, fields, words):
    watched = Watched()
    watched.alerts.on_event(event(1, name, 1, **fields))
    ((sent_kind, text),) = watched.take()
    assert (sent_kind, words in text) == (kind, True), text


def test_drains_and_the_stages_of_a_recovery_are_no_alerts():
    watched = Watched()
    for each in walkthrough.resized_events():
        watched.alerts.on_event(each)
    watched.alerts.on_event(event(99, "fenced", 0, cause="behind"))
    assert watched.take() == []


def test_repeats_are_summed_up_and_none_is_lost_at_the_end():
    watched = Watched()
    watched.fail(0, "n1")
    (first,) = watched.sent
    assert (first["count"], first["run_dir"], first["event"]["host"]) == (1, "/runs/night", "n1")
    assert "traceback" not in first["event"]
    watched.take()
    for incarnation, host in enumerate(["n2", "n1", "n2"], 1):
        watched.fail(incarnation, host)
    assert watched.after(REPEATS_S - 1) == []
    last = "replica 0 on n2 failed at step 7: killed by SIGKILL"
    assert watched.after(1) == [("failure", f"3 more of this kind in 15 min 00 s (2 on n2, 1 on n1); the last: {last}")]
    assert watched.after(REPEATS_S) == []

    watched.fail(4, "n2")
    watched.fail(5, "n2")
    watched.alerts.on_end("failed", "no replica is left")
    end = "the run has failed at step 0 of 100; no replica is left"
    assert watched.take() == [("failure", last), ("failure", last), ("end", end)]


def test_a_standstill_is_told_ever_more_rarely_and_so_is_its_end():
    watched = Watched(no_progress_s=600)
    assert watched.after(599) == []
    watched.alerts.on_event(event(1, "sync_committed", 0, **COMMIT))
    watched.alerts.on_event(event(2, "note", text="the disk is full"))
    assert watched.after(599) == []
    assert watched.after(1) == [
        ("no_progress", "no sync for 10 min 00 s, since step 20; the last note: the disk is full")
    ]
    assert [len(watched.after(600)) for _ in range(7)] == [1, 0, 1, 0, 0, 0, 1]
    watched.alerts.on_event(event(3, "sync_committed", 0, **COMMIT))
    assert [kind for kind, _ in watched.take()] == ["progress"]


@contextmanager
def webhook(*answers):
    """Yield a URL and the bodies that it got. It answers with these statuses, and then with 200; None hangs."""
    bodies, answers, is_over = [], list(answers), threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            bodies.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            if (status := answers.pop(0) if answers else 200) is None:
                is_over.wait()
                return
            self.send_response(status)
            self.send_header("Location", SECRET)
            self.end_headers()

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}{SECRET}", bodies
        finally:
            is_over.set()
            server.shutdown()


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr(alert_hooks, "RETRY_S", 0.0)
    monkeypatch.setenv("no_proxy", "127.0.0.1")


def test_slack_gets_plain_text_also_after_busy_answers():
    with webhook(429, 503) as (url, bodies):
        post(url, ALERT)
    text = "a&amp;b: &lt;!channel&gt; *bold* &lt;http://x|y&gt;"
    assert bodies == [{"text": text, "mrkdwn": False, "alert": ALERT}] * 3


@pytest.mark.parametrize(("answers", "attempts"), [([404], 1), ([302], 1), ([500] * 9, 4)])
def test_a_lasting_refusal_is_named_without_the_url(answers, attempts):
    with webhook(*answers) as (url, bodies), pytest.raises(NotDelivered) as raised:
        post(url, ALERT)
    assert (str(raised.value), len(bodies)) == (f"has answered with status {answers[0]}", attempts)


def loaded_with(environ=None, **alerts):
    flags = {f"alerts.{key}": json.dumps(value) for key, value in alerts.items()}
    return load_config(CONFIGS / "llama3_tiny.toml", flags, environ or {})


def test_a_webhook_that_hangs_holds_up_neither_the_run_nor_the_command(tmp_path, monkeypatch):
    monkeypatch.setattr(alert_hooks, "POST_TIMEOUT_S", 3600)
    said, file = [], tmp_path / "alerts.jsonl"
    with (
        webhook(None) as (url, _),
        alerting(
            loaded_with(webhook=url, command=["tee", "-a", str(file)]), "x", said.append, Path("$(id) \x1b[2J")
        ) as alerts,
    ):
        alerts.on_event(event(0, "run_started", replicas=2, run_dir="/runs/night-2"))
        alerts.on_end("succeeded", None)
        wait_until(lambda: file.exists() and file.read_text().count("\n") == 2)
        monkeypatch.setattr(alerts_module, "LAST_ALERTS_S", 0.0)
    lost, end = map(json.loads, file.read_text().splitlines())
    assert (lost["kind"], "$(id)" in lost["text"], "\x1b" in lost["text"]) == ("controller_lost", True, False)
    assert lost["run_dir"] == end["run_dir"] == "/runs/night-2"
    assert (end["kind"], end["status"]) == ("end", "succeeded")
    missed = [f"warning: alerts.webhook has not taken an alert in time: {alert['text']}" for alert in (lost, end)]
    # The hook may say more once its server is gone.
    assert [line for line in said if "alerts.webhook" in line][:2] == missed


def test_a_command_that_fails_is_reported_once(caplog):
    said = []
    with alerting(loaded_with(command=["sh", "-c", "echo no route; exit 3"]), "x", said.append) as alerts:
        alerts.on_end("interrupted", None)
        alerts.on_end("succeeded", None)
    failure = "an alert was not delivered, as alerts.command has ended with exit code 3: no route; it was: the run"
    assert [line.startswith(f"warning: {failure}") for line in said] == [True]
    # The webhook of an earlier test may still be giving up.
    assert [line for line in caplog.messages if "alerts.command" in line] == [f"{failure} has succeeded"]


def test_hooks_that_cannot_work_are_warned_of_at_the_start():
    command, hook = alert_notes(loaded_with(command=["mail -s"], webhook="$HOOK"))
    assert "begins with 'mail -s', and there is no such program" in command
    assert "set the variable HOOK" in hook
    assert list(alert_notes(loaded_with({"HOOK": "https://example.org/x"}, command=["cat"], webhook="$HOOK"))) == []


def test_a_long_export_after_the_last_step_is_no_standstill():
    watched = Watched(no_progress_s=10)
    watched.alerts.on_event(event(1, "run_finished", status="succeeded", inner_step=100, outer_step=5))
    watched.clock.advance(100)
    watched.alerts.tick()
    assert watched.sent == []
