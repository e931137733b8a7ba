"""Which of the hub's answers a host keeps, by the real client over a transport in memory."""

import httpx
import pytest
from huggingface_hub import HfApi, set_client_factory
from huggingface_hub.errors import EntryNotFoundError, HfHubHTTPError
from huggingface_hub.utils import _http

from elastic_train.data.host_cache import hub_answers
from elastic_train.data.host_cache.preparation import prepare
from elastic_train.data.run_data import RunData
from elastic_train.data.sources import Source

COMMIT = "a" * 40


@pytest.fixture
def asked(tmp_path, monkeypatch):
    asked = []

    def answer(request):
        asked.append(request)
        if request.url.path.endswith("/none"):
            return httpx.Response(404, headers={"X-Error-Code": "EntryNotFound"})
        if request.url.path.endswith("/busy"):
            return httpx.Response(503)
        name = request.url.params.get("cursor", "first")
        link = {"Link": f'<{request.url.copy_merge_params({"cursor": "second"})}>; rel="next"'}
        files = [{"type": "file", "path": name, "size": 1, "oid": COMMIT}]
        return httpx.Response(200, json=files, headers=link if name == "first" else {})

    monkeypatch.setenv("ELASTIC_TRAIN_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(hub_answers, "used", {})
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY", True)
    before = _http._GLOBAL_CLIENT_FACTORY
    set_client_factory(lambda: httpx.Client(transport=httpx.MockTransport(answer), timeout=None))
    hub_answers.install.__wrapped__()
    yield asked
    set_client_factory(before)


def listed(folder=None, revision=COMMIT):
    api = HfApi("http://hub.invalid", token=False)
    return [file.path for file in api.list_repo_tree("org/web", folder, revision=revision, repo_type="dataset")]


@pytest.mark.parametrize(("revision", "requests"), [(COMMIT, 2), ("main", 4)])
def test_only_a_commit_is_listed_once_and_each_request_has_a_timeout(asked, revision, requests):
    assert listed(revision=revision) == listed(revision=revision) == ["first", "second"]
    assert [set(request.extensions["timeout"].values()) for request in asked] == [{60.0}] * requests


@pytest.mark.parametrize(
    ("folder", "error", "requests"), [("none", EntryNotFoundError, 1), ("busy", HfHubHTTPError, 2)]
)
def test_a_missing_folder_is_kept_and_an_outage_is_not(asked, folder, error, requests):
    for _ in range(2):
        with pytest.raises(error):
            listed(folder)
    assert len(asked) == requests


def test_a_prepared_host_asks_nothing(asked, tmp_path, monkeypatch):
    listed()
    source = Source(kind="hub", name="org/web", key=COMMIT, listing=tuple(hub_answers.used.items()))
    monkeypatch.setenv("ELASTIC_TRAIN_CACHE", str(tmp_path / "another host"))
    prepare(RunData(training=(source,)), print)

    assert (listed(), len(asked)) == (["first", "second"], 2)


def test_a_damaged_or_unwritable_cache_only_costs_requests(asked, tmp_path, monkeypatch):
    listed()
    for name, stored in hub_answers.used.items():
        (tmp_path / "cache" / "hub" / name).write_bytes(stored[:-9])
    assert (listed(), listed(), len(asked)) == (["first", "second"], ["first", "second"], 4)

    (tmp_path / "file").touch()
    monkeypatch.setenv("ELASTIC_TRAIN_CACHE", str(tmp_path / "file"))
    assert (listed(), len(asked)) == (["first", "second"], 6)


@pytest.mark.parametrize(
    ("name", "path", "on_hub"),
    [("c4", "", "allenai/c4"), ("c4_validation", "org/c4", "org/c4"), ("c4", "/data", None), ("c4_test", "", None)],
)
def test_the_datasets_of_torchtitan_are_listed_if_they_are_on_the_hub(name, path, on_hub):
    assert (Source(kind="torchtitan", name=name, path=path).on_hub or [None])[0] == on_hub
