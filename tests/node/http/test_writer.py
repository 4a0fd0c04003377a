"""Tests for `SocketWriter` on real sockets: stall detection and sending files."""

from __future__ import annotations

import asyncio
import socket
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from node.http.batch import Batch
from node.http.writer import SocketWriter
from tests.support.content import noise


class BackloggedTransport(asyncio.Transport):
    """A transport whose write buffer is never empty."""

    def get_write_buffer_size(self) -> int:
        return 1


def test_client_that_has_acknowledged_nothing_gets_full_stall_timeout() -> None:
    """On a new connection, a distant client acknowledges nothing for one round trip."""
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as client:
        accepted, _ = listener.accept()
        with accepted:
            socket_writer = SocketWriter(BackloggedTransport(), accepted, Batch(), set())
            assert not socket_writer.is_stalled(1000.0, 3.0)
            assert not socket_writer.is_stalled(1002.0, 3.0)
            assert socket_writer.is_stalled(1004.0, 3.0)
            accepted.sendall(b"taken")
            assert client.recv(5) == b"taken"
            assert not socket_writer.is_stalled(1005.0, 3.0)


@pytest.mark.parametrize("missing_bytes", [0, 1])
async def test_file_larger_than_socket_buffer_is_sent_whole_or_fails(tmp_path: Path, missing_bytes: int) -> None:
    content = noise(500_000, 1)
    (tmp_path / "blob").write_bytes(content)
    ours, theirs = socket.socketpair()
    ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 8192)
    transport, _ = await asyncio.get_running_loop().connect_accepted_socket(asyncio.Protocol, ours)
    socket_writer = SocketWriter(transport, ours, Batch(), set())
    assert socket_writer.has_buffer_space(1000)
    assert not socket_writer.has_buffer_space(len(content))
    failing = pytest.raises(RuntimeError, match="truncated while it was being sent") if missing_bytes else nullcontext()
    with (tmp_path / "blob").open("rb") as file, failing:
        socket_writer.write_with_file(b"head", file.fileno(), 7, len(content) - 7 + missing_bytes)
    transport.close()
    reader, writer = await asyncio.open_connection(sock=theirs)
    assert await reader.read() == b"head" + content[7:]
    writer.close()


def test_stall_is_detected_on_a_unix_socket() -> None:
    transport = Mock()
    transport.get_write_buffer_size.return_value = 2000
    with socket.socket(socket.AF_UNIX) as unix_socket:
        writer = SocketWriter(transport, unix_socket, Batch(), set())
        assert not writer.is_stalled(now=0, seconds=5)

        transport.get_write_buffer_size.return_value = 1000
        assert not writer.is_stalled(now=10, seconds=5)
        assert writer.is_stalled(now=20, seconds=5)
