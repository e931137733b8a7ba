"""The Python interface, in a real Jupyter kernel."""

import ast
import re
import signal
import tempfile
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from jupyter_client import KernelManager
from jupyter_client.kernelspec import KernelSpecManager

from elastic_train.observe.status import read_run_state
from elastic_train.orchestrator.control_socket import wait_for_exit
from elastic_train.run_state.controller import read_controller
from tests.process.conftest import server_prefix

SETUP = """
import asyncio, sys
from pathlib import Path
import elastic_train

asyncio.get_running_loop()
config = {
    "model": {"flavor": "tiny"},
    "training": {"steps": 4, "seq_len": 64, "local_batch_size": 2},
    "validation": {"holdout": 0.01, "steps": 2},
    "job.dump_folder": Path("my runs"),
    "metrics.log_freq": 1,
    "diloco.sync_every": 2,
    "orchestrator": {"replicas": 1, "procs_per_replica": 1},
    "recovery.standby": False,
}

def await_commit(handle):
    next(event for event in handle.events(follow=True) if event["event"] == "sync_committed")
"""


class Notebook:
    """Runs cells as Jupyter does."""

    def __init__(self, manager: KernelManager) -> None:
        self.manager = manager
        self.client = manager.blocking_client()

    def run(self, code: str, *, raises: str | None = None, on_output: Callable[[str], None] = lambda _: None) -> str:
        """Return what the cell has printed."""
        texts: list[str] = []

        def on_message(message: dict[str, Any]) -> None:
            if message["msg_type"] == "stream":
                texts.append(message["content"]["text"])
                on_output(texts[-1])

        reply = self.client.execute_interactive(
            textwrap.dedent(code), output_hook=on_message, stop_on_error=False, timeout=120
        )["content"]
        assert reply.get("ename") == raises, "\n".join([*texts, *reply.get("traceback", ())])
        return "".join(texts)

    def value(self, expression: str) -> Any:
        return ast.literal_eval(self.run(f"print(repr(({expression})))"))


@pytest.fixture
def notebook(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fork_server: psutil.Process) -> Iterator[Notebook]:
    monkeypatch.setenv(*server_prefix(fork_server)[1].split("=", 1))
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path / "ipython"))
    # A Unix socket's path must be short. Without folders of kernels, it is this interpreter's own.
    with tempfile.TemporaryDirectory() as folder:
        manager = KernelManager(
            transport="ipc",
            ip=f"{folder}/kernel",
            connection_file=f"{folder}/kernel.json",
            kernel_spec_manager=KernelSpecManager(kernel_dirs=[]),
        )
        manager.start_kernel(cwd=str(tmp_path))
        notebook = Notebook(manager)
        try:
            notebook.client.start_channels()
            notebook.client.wait_for_ready(timeout=120)
            notebook.run(SETUP)
            yield notebook
        finally:
            notebook.client.stop_channels()
            manager.shutdown_kernel(now=True)


@pytest.mark.slow
@pytest.mark.extended
def test_a_notebook_trains_interrupts_resumes_stops_and_exports(notebook: Notebook, tmp_path: Path) -> None:
    output = notebook.run("result = elastic_train.run(config)")
    assert "step 4/4" in output
    assert "\x1b" not in output
    assert notebook.value("result.status, result.step, result.steps, result.failures") == ("succeeded", 4, 4, ())
    assert notebook.value("result.last_held_out_loss < result.first_held_out_loss")
    assert notebook.value("str(result.run_dir)") == str((tmp_path / "my runs/latest").resolve())

    interrupts = [notebook.manager.interrupt_kernel]
    notebook.run(
        'elastic_train.run(config, {"training.steps": 100_000, "debug.min_step_s": 0.1}, run_dir="long")',
        raises="KeyboardInterrupt",
        on_output=lambda text: interrupts and re.search(r"step \d+/", text) and interrupts.pop()(),
    )
    interrupted = read_run_state(tmp_path / "long")
    assert (interrupted.status, interrupted.checkpoint.resumable) == ("interrupted", True)

    # The thread that starts the run ends long before it.
    code = """
        from concurrent.futures import ThreadPoolExecutor
        with ThreadPoolExecutor() as pool:
            handle = pool.submit(elastic_train.start, resume="long", quiet=True).result()
        await_commit(handle)
    """
    assert notebook.run(code) == ""
    notebook.run("handle.wait(timeout_s=0.1)", raises="TimeoutError")
    assert notebook.value("handle.status().status") == "running"
    assert notebook.run("stopped = handle.stop(); model = handle.export('model')") == ""
    status, step, checkpoint = notebook.value("stopped.status, stopped.step, stopped.checkpoint")
    assert (status, Path(checkpoint).name) == ("interrupted", f"step-{step}")
    assert step >= notebook.value("next(handle.metrics())['step']") == interrupted.checkpoint.inner_step + 1
    assert notebook.value("list(handle.events(follow=True))[-1]['event']") == "run_finished"
    assert notebook.value("str(model)") == str(tmp_path / "model")
    assert list((tmp_path / "model").glob("*.safetensors"))
    assert notebook.value("[name for name in ('torch', 'monarch') if name in sys.modules]") == []

    notebook.run("await_commit(elastic_train.start(resume=stopped.run_dir, run_dir='orphan'))")
    controller = psutil.Process(read_controller(tmp_path / "orphan").pid)
    notebook.manager.signal_kernel(signal.SIGKILL)
    wait_for_exit(controller)
    orphan = read_run_state(tmp_path / "orphan")
    assert orphan.status == "interrupted"
    assert orphan.checkpoint.inner_step > step
