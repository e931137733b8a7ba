"""The examination as a whole: every check ends in findings, whatever happens in it."""

import json
import os
import sys
import threading
from importlib.metadata import version
from pathlib import Path

import pytest
import torch

from elastic_train.clock import SystemClock
from elastic_train.config import RunConfig, load_config
from elastic_train.release import full_version
from elastic_train.tools.doctor import diagnosis
from elastic_train.tools.doctor.batch_system import ask_hosts, judge_hosts
from elastic_train.tools.doctor.diagnosis import Check, Checked, as_dict, checks_of, lines, run_checks, without_config
from elastic_train.tools.doctor.finding import Level, error, ok, warning
from elastic_train.tools.doctor.probe import NoAnswer, Probe, ProbeFailed, run_probe, run_program
from tests.support.other_code import copy_package, write_old_release
from tests.support.paths import ROOT


@pytest.fixture
def config(tmp_path):
    file = tmp_path / "run.toml"
    file.write_text(f'[model]\nflavor = "tiny"\n[job]\ndump_folder = "{tmp_path}"\n')
    return file


@pytest.fixture
def probed(monkeypatch):
    """No check asks the libraries, which takes seconds."""
    monkeypatch.setattr(diagnosis, "run_probe", lambda within_s: Probe(failures={}, torch="2.13.0+cpu"))


def test_doctor_exits_with_0_on_a_sound_machine(call, config, probed):
    code, out, err = call("doctor", config, "--json")
    result = json.loads(out)
    assert (code, err, result["errors"]) == (0, "", 0)
    assert result["config"] == str(config)
    checks = {finding["check"] for finding in result["findings"]}
    assert {"versions", "libraries", "accelerators", "host memory", "limits", "data", "run folder"} <= checks
    assert all(finding.keys() == {"check", "level", "text", "remedy"} for finding in result["findings"])


def test_doctor_exits_with_1_for_missing_data(call, config, probed):
    code, out, _ = call("doctor", config, "--training.dataset", "/no/data")
    assert code == 1
    assert "error    data" in out
    assert out.splitlines()[-1].startswith("1 error")


def test_without_a_config_nothing_is_an_error(call, monkeypatch):
    failed = Probe(failures={"torch": "ImportError: no"})
    monkeypatch.setattr(diagnosis, "run_probe", lambda within_s: failed)
    code, out, _ = call("doctor")
    assert code == 0
    assert "warning  libraries" in out
    assert "error" not in {line.split()[0] for line in out.splitlines() if line.strip()}


@pytest.mark.parametrize("arguments", [["/no/config.toml"], ["--diloco.sync_every", "5"]])
def test_doctor_exits_with_2_for_a_usage_error(call, arguments):
    code, out, err = call("doctor", *arguments)
    assert (code, out) == (2, "")
    assert len(err.splitlines()) == 1


def test_a_check_that_fails_is_an_error_line_of_that_check():
    def fails():
        raise ZeroDivisionError("by zero")

    def begins_and_fails():
        yield ok("so far")
        raise OSError("gone")

    findings = run_checks(
        [
            Check(name="a", examine=fails),
            Check(name="b", examine=begins_and_fails),
            Check(name="c", examine=lambda: [ok("fine")]),
        ]
    )
    assert [(checked.check, checked.finding.level) for checked in findings] == [
        ("a", Level.ERROR),
        ("b", Level.ERROR),
        ("c", Level.OK),
    ]
    assert findings[0].finding.text == "the check itself failed: ZeroDivisionError: by zero"


def test_a_check_that_hangs_is_an_error_line_of_that_check():
    let_go = threading.Event()

    def hangs():
        let_go.wait()
        return []

    try:
        findings = run_checks(
            [Check(name="a", examine=hangs), Check(name="b", examine=lambda: [ok("fine")])], timeout_s=1.0
        )
    finally:
        let_go.set()
    assert [(checked.check, checked.finding.level) for checked in findings] == [("a", Level.ERROR), ("b", Level.OK)]
    assert findings[0].finding.text == "did not end within 1 s"


def test_crashed_probe_runs_and_is_reported_once(monkeypatch, tmp_path):
    asked = []

    def fails(within_s: float) -> Probe:
        asked.append(within_s)
        raise ProbeFailed("a process that imports the libraries ended with signal 11: no error output")

    monkeypatch.setattr(diagnosis, "run_probe", fails)
    findings = run_checks(checks_of(None))
    crashes = [checked for checked in findings if "signal 11" in checked.finding.text]
    assert [checked.check for checked in crashes] == ["libraries"]
    assert len(asked) == 1


def test_errors_become_warnings_without_a_config():
    findings = [Checked(check="a", finding=error("x", "y")), Checked(check="b", finding=ok("z"))]
    changed = without_config(findings)
    assert [checked.finding.level for checked in changed] == [Level.WARNING, Level.OK]
    assert (changed[0].finding.text, changed[0].finding.remedy) == ("x", "y")


def test_findings_are_lines_with_what_to_do_below():
    findings = [
        Checked(check="ports", finding=ok("enough")),
        Checked(check="clock", finding=warning("runs", "stop it")),
    ]
    assert list(lines(findings)) == [
        "ok       ports  enough",
        "warning  clock  runs",
        "                -> stop it",
        "1 warning",
    ]
    assert list(lines(findings[:1]))[-1] == "nothing is wrong"
    assert as_dict(findings, None)["warnings"] == 1


def test_probe_imports_the_installed_libraries():
    result = run_probe(within_s=120.0)
    assert result.failures == {}
    assert result.torch.startswith(version("torch"))
    assert (result.cuda or None, result.rocm or None) == (torch.version.cuda, torch.version.hip)
    assert len(result.accelerators) == torch.cuda.device_count()


def use_torch(folder: Path, monkeypatch: pytest.MonkeyPatch, code: str) -> None:
    for name in ("torchft", "monarch"):
        (folder / f"{name}.py").touch()
    (folder / "torch.py").write_text(code)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(folder), str(ROOT)]))


def test_a_probe_that_hangs_is_ended(tmp_path, monkeypatch):
    use_torch(tmp_path, monkeypatch, "import signal; signal.pause()")
    with pytest.raises(ProbeFailed, match=r"no answer within 0\.5 s"):
        run_probe(within_s=0.5)


def test_what_a_library_prints_does_not_spoil_the_probe(tmp_path, monkeypatch):
    use_torch(tmp_path, monkeypatch, "print('a warning', end=''); raise OSError('no driver')")
    assert run_probe(within_s=60.0).failures["torch"] == "OSError: no driver"


def test_a_program_that_does_not_end_is_ended_with_all_it_has_started():
    # The grandchild holds the output open, and would outlive a program that is ended alone.
    with pytest.raises(NoAnswer, match=r"no answer within 0\.5 s"):
        run_program(["sh", "-c", "sleep 600 & sleep 600"], within_s=0.5)


def test_a_program_that_is_not_there_gives_no_answer():
    with pytest.raises(NoAnswer, match="cannot be started"):
        run_program(["/no/such/program"], within_s=5.0)


def test_program_result_has_exit_code_and_last_error_line():
    reply = run_program(["sh", "-c", "echo out; echo first >&2; echo last >&2; exit 3"], within_s=20.0)
    assert (reply.code, reply.output, reply.end) == (3, "out\n", "code 3: last")


class TestHosts:
    def shell(self, folder: Path, script: str) -> str:
        file = folder / "shell"
        file.write_text(f"#!/bin/sh\n{script}\n")
        file.chmod(0o755)
        return str(file)

    def config(self, folder: Path, script: str) -> RunConfig:
        file = folder / "run.toml"
        file.write_text(
            '[orchestrator]\nreplicas = 2\n[scheduler]\nkind = "ssh"\nhosts = ["one", "two"]\n'
            f'ssh_command = "{self.shell(folder, script)} -q"\npython = "{sys.executable}"\n'
        )
        return load_config(file, {}, {}).config

    def test_each_host_reports_its_time_and_code(self, tmp_path: Path) -> None:
        # As ssh does: the host, then one command for the shell there.
        config = self.config(tmp_path, 'test "$2" = two && exit 255; exec sh -c "$3"')
        first, second = ask_hosts(config, SystemClock(), within_s=60.0)
        assert (first.host, first.other_version, first.failure) == ("one", "", "")
        assert abs(first.skew_s) < 1.0
        assert (second.host, second.failure) == ("two", "code 255: no error output")

    def test_a_host_with_one_changed_line_is_an_error_and_a_copy_is_none(self, tmp_path: Path) -> None:
        copy_package(tmp_path / "one", version="0.4.0+elsewhere")
        copy_package(tmp_path / "two", version=full_version(), changed=True)
        config = self.config(tmp_path, f'PYTHONPATH={tmp_path}/$2 exec sh -c "$3"')

        refusal, _ = judge_hosts(ask_hosts(config, SystemClock(), within_s=60.0))

        assert refusal.level is Level.ERROR
        assert refusal.text == f"two has elastic_train {full_version()} as the controller does, but their files differ"

    def test_a_release_without_a_digest_is_an_error_though_the_login_folder_has_this_code(self, tmp_path: Path) -> None:
        write_old_release(tmp_path / "old")
        copy_package(tmp_path / "home", version=full_version())
        config = self.config(tmp_path, f'cd {tmp_path}/home && PYTHONPATH={tmp_path}/old exec sh -c "$3"')

        *refusals, _ = judge_hosts(ask_hosts(config, SystemClock(), within_s=60.0))

        assert [(refusal.level, refusal.text) for refusal in refusals] == [
            (Level.ERROR, f"{host} has elastic_train 0.3 or older, but the controller has {full_version()}")
            for host in ("one", "two")
        ]

    def test_hanging_host_times_out(self, tmp_path: Path) -> None:
        answers = ask_hosts(self.config(tmp_path, "sleep 600"), SystemClock(), within_s=0.5)
        assert [answer.failure for answer in answers] == ["no answer within 0.5 s"] * 2
