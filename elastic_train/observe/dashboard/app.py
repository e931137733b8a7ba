"""What the dashboard answers to which request.

The browsers that look on: each gets everything once, and from then on what has changed, as server-sent events.

The process that serves the dashboard: it reads the run folder, and can neither stop nor slow the run. What a person
asks for by the page goes to the run's control socket, like a command from a terminal.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

from aiohttp import ClientConnectionResetError, web
from prometheus_client.exposition import choose_encoder

from elastic_train.clock import Clock, SystemClock
from elastic_train.config import EnvironmentProblem
from elastic_train.config.fault_spec import KINDS, POINTS
from elastic_train.observe.dashboard.access import Access
from elastic_train.observe.dashboard.page_state import Message, PageState
from elastic_train.observe.dashboard.prometheus import registry_of
from elastic_train.observe.status import find_run

logger = logging.getLogger(__name__)

_LOOK_S = 0.5
_SIGN_OF_LIFE_S = 10.0
_BEHIND = 64
"""Messages that a browser may have to come before it has to begin anew."""

Messages = asyncio.Queue[bytes | None]
"""What is still to be sent to one browser; None is the last one."""

Ask = Callable[[Path, dict[str, Any]], dict[str, Any]]
"""Sends a request to the living run in a folder; answers with `ok` and a `text`, or raises EnvironmentProblem."""

_STATIC = Path(__file__).parent / "static"

_REQUESTS: Mapping[str, Mapping[str, type]] = {
    "inject": {"replica": int, "rank": int, "kind": str, "point": str},
    "drain": {"replica": int},
}
"""What may be asked for by the page, and with which fields."""

_HEADERS = {
    "Content-Security-Policy": "default-src 'self'; img-src 'self' data:; frame-ancestors 'none'; base-uri 'none'",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-cache",
}

_NEEDS_TOKEN = "this takes the run's token: open the page by the address that was printed"

_Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

_NICE = 10


class Subscribers:
    """Those who look on at one run."""

    def __init__(self, board: PageState) -> None:
        self._board = board
        self._queues: set[Messages] = set()
        self._told = 0

    def join(self) -> Messages:
        """One more."""
        self.tell_news()
        queue: Messages = asyncio.Queue(_BEHIND)
        queue.put_nowait(_event("whole", self._board.whole()))
        self._queues.add(queue)
        return queue

    def leave(self, queue: Messages) -> None:
        self._queues.discard(queue)

    def tell_news(self) -> None:
        """Says to all what has changed since the last time."""
        self._told = self._board.version
        self._tell(_event("news", self._board.news()))

    def dismiss(self) -> None:
        """Nothing follows any more."""
        for queue in self._queues:
            _end(queue)
        self._queues.clear()

    async def keep_informed(self) -> None:
        """Reads the log as it grows."""
        readable = True
        while True:
            try:
                self._board.read()
                readable = True
            except OSError as error:
                # A file system that does not answer may be back in a moment.
                if readable:
                    logger.warning("the run folder cannot be read: %s", error)
                readable = False
            if self._queues and self._told < self._board.version:
                self.tell_news()
            await asyncio.sleep(_LOOK_S)

    def _tell(self, message: bytes) -> None:
        for queue in list(self._queues):
            try:
                queue.put_nowait(message)
            except asyncio.QueueFull:
                # It comes again by itself, and gets everything.
                self.leave(queue)
                _end(queue)


async def next_message(queue: Messages) -> bytes | None:
    try:
        return await asyncio.wait_for(queue.get(), _SIGN_OF_LIFE_S)
    except TimeoutError:
        return b": still here\n\n"


def _event(name: str, message: Message) -> bytes:
    return f"event: {name}\ndata: {json.dumps(message, separators=(',', ':'), allow_nan=False)}\n\n".encode()


def _end(queue: Messages) -> None:
    if queue.full():
        queue.get_nowait()
    queue.put_nowait(None)


def make_app(run_dir: Path, access: Access, ask: Ask, clock: Clock) -> web.Application:
    """The application for the run in that folder."""
    return Dashboard(run_dir, access, ask, clock).app()


class Dashboard:
    """Everything that can be asked about one run."""

    def __init__(self, run_dir: Path, access: Access, ask: Ask, clock: Clock) -> None:
        self._run_dir = run_dir
        self._access = access
        self._ask = ask
        self._board = PageState(run_dir, clock)
        self._board.read()
        self._audience = Subscribers(self._board)
        self._registry = registry_of(self._board)

    def app(self) -> web.Application:
        """With its routes, and what goes on beside them."""
        app = web.Application(middlewares=[self._guard])
        app.on_response_prepare.append(_add_headers)
        app.on_shutdown.append(self._say_goodbye)
        app.cleanup_ctx.append(self._keep_informed)
        app.add_routes(
            [
                web.get("/", self._page),
                web.get("/healthz", self._health),
                web.get("/metrics", self._metrics),
                web.get("/api/status", self._status),
                web.get("/api/history", self._history),
                web.get("/api/window", self._window),
                web.get("/api/live", self._live),
                web.get("/api/control", self._offer),
                web.post("/api/control", self._control),
                web.static("/static", _STATIC),
            ]
        )
        return app

    @web.middleware
    async def _guard(self, request: web.Request, handler: _Handler) -> web.StreamResponse:
        if not self._access.knows(request.host):
            text = f"this is not {request.host}: use the address of this machine, or localhost\n"
            raise web.HTTPMisdirectedRequest(text=text)
        return await handler(request)

    async def _page(self, _: web.Request) -> web.StreamResponse:
        return web.FileResponse(_STATIC / "index.html")

    async def _health(self, _: web.Request) -> web.StreamResponse:
        return web.json_response({"ok": True, "run": self._board.history.run_state.status})

    async def _metrics(self, request: web.Request) -> web.StreamResponse:
        encode, content_type = choose_encoder(request.headers.get("Accept", ""))
        return web.Response(body=encode(self._registry), headers={"Content-Type": content_type})

    async def _status(self, _: web.Request) -> web.StreamResponse:
        self._board.read()
        return web.json_response(self._board.status())

    async def _history(self, _: web.Request) -> web.StreamResponse:
        self._board.read()
        self._audience.tell_news()
        return web.json_response(self._board.whole())

    async def _window(self, request: web.Request) -> web.StreamResponse:
        try:
            since, until = (float(request.query[name]) for name in ("since", "until"))
        except (KeyError, ValueError):
            return _refused(400, "a window has since and until, in seconds from the start of the run")
        return web.json_response(self._board.window(since, until))

    async def _live(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"})
        await response.prepare(request)
        messages = self._audience.join()
        try:
            while (message := await next_message(messages)) is not None:
                await response.write(message)
        except (ConnectionResetError, ClientConnectionResetError):
            logger.debug("a browser has gone")
        finally:
            self._audience.leave(messages)
        return response

    async def _offer(self, request: web.Request) -> web.StreamResponse:
        """Whether the caller may act, and what a fault can be."""
        if not self._access.allows(request.headers.get("Authorization", "")):
            return _refused(401, _NEEDS_TOKEN)
        ranks = range(self._board.history.run_state.procs_per_replica)
        return web.json_response({"rank": list(ranks), "kind": KINDS, "point": POINTS})

    async def _control(self, request: web.Request) -> web.StreamResponse:
        if not self._access.allows(request.headers.get("Authorization", "")):
            return _refused(401, _NEEDS_TOKEN)
        try:
            asked = _checked(await request.json())
        except (ValueError, LookupError, RecursionError) as error:
            return _refused(400, f"this is no request: {error}")
        try:
            reply = await asyncio.to_thread(self._ask, self._run_dir, asked)
        except EnvironmentProblem as problem:
            return _refused(503, str(problem))
        return web.json_response(reply, status=200 if reply["ok"] else 409)

    async def _keep_informed(self, _: web.Application) -> AsyncIterator[None]:
        task = asyncio.ensure_future(self._audience.keep_informed())
        yield
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task

    async def _say_goodbye(self, _: web.Application) -> None:
        """The last words of a run may have come a moment ago."""
        self._board.read()
        self._audience.tell_news()
        self._audience.dismiss()


async def _add_headers(_: web.Request, response: web.StreamResponse) -> None:
    for name, value in _HEADERS.items():
        response.headers.setdefault(name, value)


def _refused(status: int, text: str) -> web.Response:
    return web.json_response({"ok": False, "text": text}, status=status)


def _checked(asked: Any) -> dict[str, Any]:
    """A request with the fields that it must have and no others. Raises ValueError."""
    fields = _REQUESTS.get(str(asked.get("op"))) if isinstance(asked, dict) else None
    if fields is None:
        raise ValueError(f"op must be one of: {', '.join(_REQUESTS)}")
    for name, kind in fields.items():
        if type(asked.get(name)) is not kind:
            raise ValueError(f"{asked['op']} takes {name}, of type {kind.__name__}")
    return {"op": asked["op"], **{name: asked[name] for name in fields}}


def serve(
    run_dir: Path, *, host: str, port: int, ask: Ask, announce: Callable[[str], None], while_open: bool = False
) -> None:
    """Serves the dashboard of the run in `run_dir` until it is interrupted.

    Args:
        announce: is called with the address of the page once that is there.
        while_open: end with the standard input, so that it does not outlive who started it.

    Raises:
        EnvironmentProblem: there is no run, or the port cannot be used.
    """
    folder = find_run(run_dir)
    # On a machine that trains, training comes first.
    os.nice(_NICE)
    access = Access.to(folder, host)
    app = make_app(folder, access, ask, SystemClock())
    asyncio.run(_serve(app, host, port, lambda address: announce(access.announce(folder, address)), while_open))


async def _serve(app: web.Application, host: str, port: int, announce: Callable[[str], None], while_open: bool) -> None:
    end = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, end.set)
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=2.0)
    await runner.setup()
    try:
        try:
            await web.TCPSite(runner, host, port).start()
        except OSError as error:
            # A name that nobody knows has a number below 0, and asyncio puts much into the words for the others.
            why = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror
            raise EnvironmentProblem(
                f"the dashboard cannot listen at {host}:{port} ({why}): choose another address, or port 0 for any"
            ) from error
        listens = runner.addresses[0]
        shown = f"[{host}]" if ":" in host else host
        announce(f"http://{shown}:{listens[1]}/")
        if while_open:
            loop.add_reader(sys.stdin.fileno(), _end_with_input, end)
        await end.wait()
    finally:
        await runner.cleanup()


def _end_with_input(end: asyncio.Event) -> None:
    if not os.read(sys.stdin.fileno(), 1024):
        end.set()
