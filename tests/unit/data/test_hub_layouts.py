"""The layout of a dataset on the hub is found before the start. A server on this machine answers as the hub does."""

import hashlib
import json
import re
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote, urlparse

import pytest

from elastic_train.config import RunConfig, SchedulerConfig
from elastic_train.data import hub
from elastic_train.data.host_cache.preparation import prepare
from elastic_train.data.run_data import RunData, to_json
from elastic_train.data.selection import EVERYTHING
from elastic_train.data.sources import Source
from elastic_train.orchestrator import run
from tests.support.conversations import WITH_TOOLS, assistant, byte_tokenizer, call, user, write_rows

REVISION = "a" * 40
FILE = "train.jsonl"
ASKED = []
DATASETS = {
    "org/calls": [
        {"prompt": [user("Q")], "completion": [answer], "system": "S", "id": 1}
        for answer in (call({"owner": None, "ticket": 7}), assistant("A"), call('{"town":1}'))
    ],
    "org/texts": [{"text": "one"}, {"text": "two"}],
    "org/pairs": [{"prompt": "Q", "chosen": "A", "rejected": "B"}],
}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        ASKED.append(self.path)
        asked = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        match = re.match(r"(/api)?/datasets/(org/\w+)(.*)", unquote(urlparse(self.path).path))
        is_api, name, rest = match.groups() if match else ("", "", "")
        content = "".join(json.dumps(row) + "\n" for row in DATASETS.get(name, ())).encode()
        entry = {"type": "file", "path": FILE, "size": len(content), "oid": hashlib.sha1(content).hexdigest()}
        if is_api and (not rest or rest.startswith("/revision")):
            self.reply(200, json.dumps({"id": name, "sha": REVISION, "siblings": [{"rfilename": FILE}]}).encode())
        elif is_api and re.fullmatch(r"/tree/\w+/?|/paths-info.*", rest):
            self.reply(200, json.dumps([entry] * ("tree" in rest or FILE in asked)).encode())
        elif rest.endswith(FILE) and not is_api:
            first, last = re.match(r"bytes=(\d+)-(\d*)", self.headers.get("Range", "bytes=0-")).groups()
            self.reply(200, content[int(first) : int(last or len(content)) + 1], ETag=entry["oid"])
        else:
            self.reply(404, b"{}", **{"X-Error-Code": "EntryNotFound"})

    do_HEAD = do_POST = do_GET  # noqa: N815

    def reply(self, status, content, **headers):
        self.send_response(status)
        for name, value in {"Content-Length": len(content), "X-Repo-Commit": REVISION, **headers}.items():
            self.send_header(name, str(value))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(content)

    def log_message(self, *_):
        pass


@pytest.fixture
def online(monkeypatch):
    """Let new processes take the server for the hub."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        monkeypatch.setenv("HF_HUB_OFFLINE", "0")
        monkeypatch.setenv("HF_UPDATE_DOWNLOAD_COUNTS", "0")
        monkeypatch.setenv("HF_HUB_DISABLE_TELEMETRY", "1")
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        yield
        server.shutdown()
        thread.join()


@pytest.fixture
def dry_run(tmp_path, online):
    tokenizer = byte_tokenizer(tmp_path / "tokenizer", WITH_TOOLS)
    command = [sys.executable, "-m", "elastic_train", "run", "--dry_run", "--show_samples", "2"]
    command += ["--model.hf_assets_path", str(tokenizer), "--training.seq_len", "256", "--training.dataset"]
    return lambda name: subprocess.run([*command, name], capture_output=True, text=True, check=False)


READER = f"""
from elastic_train.data.hub import open_stream
from elastic_train.data.selection import EVERYTHING
print(*(row["text"] for row in open_stream("org/texts", EVERYTHING, "{REVISION}")))
"""


@pytest.mark.slow
@pytest.mark.extended
def test_a_host_reads_what_the_controller_has_listed_without_a_request_to_the_api(online, tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    monkeypatch.setenv("ELASTIC_TRAIN_CACHE", str(tmp_path / "controller"))
    data = RunData(training=(Source(kind="hub", name="org/texts", key=REVISION),))
    monkeypatch.setattr(run, "pin_data", lambda *_, **__: data)
    listed, _ = run._prepare_data(RunConfig(scheduler=SchedulerConfig(kind="slurm")), None, print)
    assert (listed.without_files(), to_json(listed)) == (data, to_json(data))

    monkeypatch.setenv("ELASTIC_TRAIN_CACHE", str(tmp_path / "host"))
    monkeypatch.setenv("HF_HOME", str(tmp_path / "host"))
    ASKED.clear()
    prepare(listed, print)

    assert subprocess.check_output([sys.executable, "-c", READER], text=True) == "one two\n"
    assert [path for path in ASKED if path.startswith("/api/")] == []


@pytest.mark.slow
def test_a_dry_run_shows_the_conversations_of_a_hub_dataset_and_names_its_unused_fields(dry_run):
    ended = dry_run("org/calls")

    assert ended.returncode == 0, ended.stderr
    assert "note: training.dataset: the field id of its records is not used" in ended.stdout
    assert ended.stdout.splitlines()[-3:] == [
        f"<turn>system:S<end><turn>user:Q<end><turn>assistant:⟦{answer}<end>⟧"
        for answer in ('weather {"owner": null, "ticket": 7}', "A", 'weather {"town": 1}')
    ]


@pytest.mark.slow
def test_preferences_on_the_hub_are_refused_before_the_start(dry_run):
    ended = dry_run("org/pairs")

    assert (ended.returncode, "holds preference data" in ended.stderr) == (2, True)


@pytest.mark.parametrize(("chars", "count"), [(1, 1000), (1000, 100)])
def test_the_first_records_are_limited_in_number_and_size(tmp_path, monkeypatch, chars, count):
    monkeypatch.setattr(hub, "_FIRST_BYTES", 100_000)
    monkeypatch.setattr("datasets.disable_progress_bars", lambda: None)
    write_rows(tmp_path / FILE, [{"text": "a" * chars}] * 1100)

    assert hub.read_in_helper(None, str(tmp_path), EVERYTHING, "") == [{"text": "a" * chars}] * count
