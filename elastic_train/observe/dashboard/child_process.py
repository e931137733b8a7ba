"""The dashboard as a child process of a run. It starts once the run folder exists and never outlives the run."""

from __future__ import annotations

import subprocess
import sys
import threading

from elastic_train.events import Record
from elastic_train.observe.cache_keeper import CacheKeepingView
from elastic_train.observe.dashboard.access import FILE

_END_S = 5.0


class WithDashboard(CacheKeepingView):
    """A console that also starts the dashboard and prints its address."""

    def __init__(self, *, host: str, port: int, verbose: bool = False) -> None:
        super().__init__(verbose=verbose)
        self._address_flags = ("--host", host, "--port", str(port))
        self._server: subprocess.Popen[str] | None = None

    def on_event(self, event: Record) -> None:
        super().on_event(event)
        if event["event"] == "run_started":
            self._call_guarded(lambda: self._open(event["run_dir"]))

    def stop(self) -> None:
        self._call_guarded(self._close)
        super().stop()

    def _open(self, run_dir: str) -> None:
        # Use a new session: Ctrl-C is meant for the run, which takes a while to end.
        self._server = server = subprocess.Popen(
            [sys.executable, "-P", "-m", "elastic_train", "dashboard", run_dir, *self._address_flags, "--while_open"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            errors="replace",
            start_new_session=True,
        )
        threading.Thread(target=self._print_address, args=(server,), name="dashboard", daemon=True).start()

    def _print_address(self, server: subprocess.Popen[str]) -> None:
        assert server.stdout is not None
        for line in server.stdout:
            address, _, token = line.strip().partition("#")
            if token and not self.console.is_interactive:
                # The output goes to a file that other users may read, so omit the token.
                self.say(f"dashboard: {address} (to act, open the address in {FILE} of the run folder)")
            else:
                self.say(f"dashboard: {line.strip()}")

    def _close(self) -> None:
        server, self._server = self._server, None
        if server is None:
            return
        assert server.stdin is not None
        server.stdin.close()
        try:
            server.wait(_END_S)
        except subprocess.TimeoutExpired:
            server.kill()
            server.wait()
