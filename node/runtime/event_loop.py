"""The event loop of every process of a node: uvloop, with a fix for a socket that it would close twice.

aiohttp and the IPC client connect a socket themselves, and pass it to the loop. If the peer has already reset the
connection, uvloop 0.23 closes the descriptor but leaves its number in the socket object. When that object is freed, it
closes the number again, which by then can belong to another connection or to a file that a thread is writing.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from typing import Any

import uvloop

from node.runtime import malloc


class EventLoop(uvloop.Loop):
    """A loop whose transports are the only owners of their descriptors. A socket that is passed to it is detached."""

    async def create_connection(self, *arguments: Any, **options: Any) -> Any:
        """See `asyncio.loop.create_connection`."""
        with _detaching(options.get("sock")):
            return await super().create_connection(*arguments, **options)

    async def create_unix_connection(self, *arguments: Any, **options: Any) -> Any:
        """See `asyncio.loop.create_unix_connection`."""
        with _detaching(options.get("sock")):
            return await super().create_unix_connection(*arguments, **options)


def run(main: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine on a new loop, like `asyncio.run`, and free unused memory meanwhile."""
    with asyncio.Runner(loop_factory=EventLoop) as runner:
        malloc.collect_periodically(runner.get_loop())
        runner.run(main)


@contextmanager
def _detaching(connection: socket.socket | None) -> Iterator[None]:
    try:
        yield
    finally:
        if connection is not None:
            connection.detach()
