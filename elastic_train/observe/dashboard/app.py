"""What the dashboard answers to which request."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

from aiohttp import ClientConnectionResetError, web
from prometheus_client.exposition import choose_encoder

from elastic_train.clock import Clock
from elastic_train.config import EnvironmentProblem
from elastic_train.config.faults import KINDS, POINTS
from elastic_train.observe.dashboard.access import Access
from elastic_train.observe.dashboard.audience import Subscribers, next_message
from elastic_train.observe.dashboard.board import PageState
from elastic_train.observe.dashboard.exposition import registry_of

logger = logging.getLogger(__name__)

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
        return web.json_response({"ok": True, "run": self._board.history.fold.status})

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
        ranks = range(self._board.history.fold.procs_per_replica)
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
