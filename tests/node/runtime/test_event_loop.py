"""A socket that is passed to the event loop is closed exactly once, and a quiet process frees its garbage."""

import asyncio
import gc
import os
import re
import socket
import ssl
import struct
import weakref
from pathlib import Path

import pytest

import node
from node import pace
from node.runtime import event_loop, malloc
from tests.support.http_server import on_uvloop
from tests.support.waiting import until


def reset_connection(family: socket.AddressFamily) -> socket.socket:
    """Return a connected socket whose peer has gone away."""
    if family == socket.AF_UNIX:
        client, server = socket.socketpair()
    else:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            client = socket.create_connection(listener.getsockname())
            server, _ = listener.accept()
    server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    server.close()
    return client


@pytest.mark.parametrize("hostname", ["peer", ".invalid"])
@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_UNIX])
@on_uvloop
async def test_failed_handshake_leaves_no_descriptor_to_close_again(
    family: socket.AddressFamily, hostname: str
) -> None:
    connection = reset_connection(family)
    descriptor = f"/proc/self/fd/{connection.fileno()}"
    target = await asyncio.to_thread(os.path.realpath, descriptor)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    connect = asyncio.open_unix_connection if family == socket.AF_UNIX else asyncio.open_connection

    with pytest.raises((ConnectionError, ValueError)):
        await connect(sock=connection, ssl=tls, server_hostname=hostname)

    await until(lambda: os.path.realpath(descriptor) != target)
    assert connection.detach() == -1


def test_reference_cycles_are_freed_without_further_allocations(monkeypatch: pytest.MonkeyPatch) -> None:
    class Cycle:
        def __init__(self) -> None:
            self.itself = self

    async def main() -> None:
        alive = weakref.WeakSet[Cycle]()
        for _ in range(2):
            alive.add(Cycle())
            await until(lambda: not alive)

    monkeypatch.setattr(malloc, "COLLECT_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr(pace, "CYCLE_COLLECTION", pace.Pace(1))
    gc.disable()
    try:
        event_loop.run(main())
    finally:
        gc.enable()


def test_no_other_module_creates_a_uvloop() -> None:
    modules = Path(node.__file__).parent.rglob("*.py")
    importers = [module.name for module in modules if re.search(r"(import|from) uvloop", module.read_text())]
    assert importers == ["event_loop.py"]
