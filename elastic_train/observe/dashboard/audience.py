"""The browsers that look on: each gets everything once, and from then on what has changed, as server-sent events."""

from __future__ import annotations

import asyncio
import json
import logging

from elastic_train.observe.dashboard.board import Message, PageState

logger = logging.getLogger(__name__)

_LOOK_S = 0.5
_SIGN_OF_LIFE_S = 10.0
_BEHIND = 64
"""Messages that a browser may have to come before it has to begin anew."""

Messages = asyncio.Queue[bytes | None]
"""What is still to be sent to one browser; None is the last one."""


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
