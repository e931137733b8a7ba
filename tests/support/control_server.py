"""A run's control socket, without the run."""

import asyncio
import threading
from typing import Any

from elastic_train.orchestrator.control_socket import ControlServer


class Controller:
    """A control server on a loop of its own, as a run has it."""

    def __init__(self) -> None:
        self.requests: list[Any] = []
        self.server = ControlServer(self._answer)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._thread.start()
        self._run(self.server.start())

    def close(self) -> None:
        self._run(self.server.close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _answer(self, request: Any) -> dict[str, Any]:
        self.requests.append(request)
        if request["inject"] == "bad":
            raise RuntimeError("the slot is on fire")
        return {"ok": True, "text": f"{request['inject']} it is"}

    def _run(self, step: Any) -> None:
        asyncio.run_coroutine_threadsafe(step, self._loop).result(30)
