import errno
import os
import signal
import subprocess
import sys
from multiprocessing.connection import wait
from types import SimpleNamespace

import pytest

from elastic_train.system_calls import memfd_create, pidfd_open, pidfd_send_signal, refused_call

# A real seccomp filter, as a container's runtime installs it: one call fails with an errno, and all others pass.
FILTERED = """
import ctypes, os, signal, struct, sys
number, code, lacking = map(int, sys.argv[1:4])
if lacking:
    for module, name in ((os, "pidfd_open"), (os, "memfd_create"), (signal, "pidfd_send_signal")):
        vars(module).pop(name, None)
rules = [(0x20, 0, 0, 0), (0x15, 0, 1, number), (0x06, 0, 0, 0x50000 | code), (0x06, 0, 0, 0x7FFF0000)]
program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
prctl = ctypes.CDLL(None).prctl
assert prctl(38, 1, 0, 0, 0) == 0
assert prctl(22, 2, struct.pack("HP", len(rules), ctypes.addressof(program)), 0, 0) == 0
"""
NUMBERS = {"pidfd_open": 434, "pidfd_send_signal": 424, "memfd_create": 319 if os.uname().machine == "x86_64" else 279}


def filtered(call, code, program, *, lacking=False):
    command = [sys.executable, "-c", FILTERED + program, *map(str, (NUMBERS[call], code, int(lacking)))]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


@pytest.fixture(params=["as built", "lacking"])
def python(request, monkeypatch):
    if request.param == "lacking":
        for name in ("os.pidfd_open", "os.memfd_create", "os.MFD_CLOEXEC", "signal.pidfd_send_signal"):
            monkeypatch.delattr(name, raising=False)


def test_a_pidfd_signals_its_process_and_shows_its_end(python):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        pidfd = pidfd_open(process.pid)
        assert not os.get_inheritable(pidfd)
        assert not wait([pidfd], 0)

        pidfd_send_signal(pidfd, signal.SIGUSR2)

        assert wait([pidfd], 60)
        assert process.wait() == -signal.SIGUSR2
    with pytest.raises(ProcessLookupError):
        pidfd_send_signal(pidfd, 0)
    with pytest.raises(ProcessLookupError):
        pidfd_open(process.pid)
    os.close(pidfd)


def test_a_file_in_memory_opens_by_its_path(python):
    with open(memfd_create("rank 0"), "wb", buffering=0) as file:
        file.write(b"state")
        path = f"/proc/self/fd/{file.fileno()}"

        assert os.readlink(path).startswith("/memfd:rank 0")
        assert not os.get_inheritable(file.fileno())
        with open(path, "rb") as other:
            assert other.read() == b"state"


def test_the_check_of_system_calls_passes_and_leaves_no_descriptor(python):
    before = os.listdir("/proc/self/fd")

    assert refused_call() == ""
    assert set(os.listdir("/proc/self/fd")) <= set(before)


def test_no_number_is_guessed_on_another_architecture(monkeypatch):
    monkeypatch.delattr("os.memfd_create", raising=False)
    monkeypatch.setattr("os.uname", lambda: SimpleNamespace(machine="s390x", release="6.1"))

    with pytest.raises(OSError, match="this Python lacks it, and its number on s390x"):
        memfd_create("trial")


@pytest.mark.parametrize(("code", "lacking"), [(errno.EPERM, False), (errno.ENOSYS, True)])
@pytest.mark.parametrize("call", ["pidfd_open", "pidfd_send_signal"])
def test_a_refused_call_is_named(call, code, lacking):
    program = "from elastic_train.system_calls import refused_call; print(refused_call())"

    output = filtered(call, code, program, lacking=lacking).stdout

    assert output.startswith(f"the system call {call} fails on this machine ({os.strerror(code)}; Linux")


@pytest.mark.parametrize(("call", "level"), [("pidfd_open", "error"), ("memfd_create", "warning")])
def test_the_doctor_reports_a_refused_call(call, level):
    program = """
from elastic_train.tools.doctor.diagnosis import checks_of, lines, run_checks
print(*lines(run_checks([check for check in checks_of(None) if check.name == "system calls"])))
"""
    assert filtered(call, errno.EPERM, program).stdout.startswith(f"{level:9}system calls  the system call {call}")


def test_without_memfd_a_run_may_start_and_only_states_have_no_memory():
    program = """
from elastic_train.orchestrator.certificates import _write_to_memory
from elastic_train.replica.memory_files import MemoryFiles
from elastic_train.system_calls import refused_call
assert not refused_call()
assert not MemoryFiles(for_states=True).paths(1)
key = _write_to_memory(b"key")
assert key.read_bytes() == b"key"
for path in (key, *MemoryFiles().paths(1)):
    print(os.readlink(path).startswith("/dev/shm/"), os.stat(path).st_nlink, os.stat(path).st_mode & 0o077)
"""
    done = filtered("memfd_create", errno.EPERM, program)

    assert done.stdout == "True 0 0\n" * 2, done.stderr


def test_a_host_with_a_refused_call_does_not_serve():
    program = """
from elastic_train.orchestrator.scheduler.host_worker import main
sys.exit(main(["--address", "127.0.0.1", "--isolation", "0"]))
"""
    done = filtered("pidfd_open", errno.EPERM, program)

    assert (done.returncode, done.stdout) == (1, "")
    assert "the system call pidfd_open fails" in done.stderr


def test_a_run_with_a_refused_call_starts_nothing(tmp_path):
    program = f"""
from elastic_train.cli import main
sys.argv[1:] = ["run", "llama3_tiny", "--run_dir", "{tmp_path}/run"]
sys.exit(main())
"""
    done = filtered("pidfd_send_signal", errno.EPERM, program)

    assert done.returncode == 2
    assert "the system call pidfd_send_signal fails" in done.stderr
    assert not (tmp_path / "run").exists()
