"""Calls and response streams between two processes of one node, multiplexed over a Unix socket.

Requests and responses are byte strings. A frame consists of a header (body length, kind, call id and deadline) and the
body. Both ends share a clock, so the deadline is an absolute time: a server that resumes after a stall drops expired
requests instead of running them for callers that have given up. All work happens on the event loop, which is the
purpose of this design (decision 27). This module never retries a call.

A stream has no deadline. The server pauses it after every STREAM_WINDOW responses until the client has consumed them,
so a slow reader neither fills memory nor delays the other calls on its connection.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import select
import socket
import struct
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import aclosing, asynccontextmanager, contextmanager, suppress
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

from consensus.system import clock

MAX_MESSAGE_BYTES = 1024 * 1024
RECONNECT_SECONDS = 0.05
STREAM_WINDOW = 16  # The maximum number of unread responses in one stream.

_HEADER = struct.Struct("<IBQd")

IpcHandler = Callable[[bytes], Awaitable[bytes]]
IpcStreamHandler = Callable[[bytes], AsyncGenerator[bytes]]

log = logging.getLogger(__name__)


class _Kind(IntEnum):
    # From the client:
    CALL = 1  # A request for one response.
    STREAM = 2  # A request for a stream of responses.
    RESUME = 3  # The client has consumed a whole window of the stream.
    CANCEL = 4  # The client has closed the stream.
    # From the server:
    RESPONSE = 5
    END = 6  # The stream is complete.
    FAILED = 7  # The call or stream failed. The body is the reason.
    STOPPING = 8  # The server is stopping, so later calls must wait for its replacement.


class IpcClient:
    """The client end, which connects and reconnects on demand. Use it from one event loop only."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._call_ids = itertools.count(1)
        self._connect_lock = asyncio.Lock()
        self._retry_lock = asyncio.Lock()  # Only one of the waiting calls polls for the server.
        self._connection: _ClientConnection | None = None
        self._reader_tasks: set[asyncio.Task[None]] = set()  # For the current connection and for closing ones.
        self._closed = False

    async def call(self, request: bytes, seconds: float, *, wait_for_server: bool = True) -> bytes:
        """Send `request` and return the response. By default, this waits for the server to come up if necessary.

        After an error, the call may have been executed or may still be.

        Raises:
            TimeoutError: there was no response within `seconds`.
            OSError: the connection or the handler failed, or a message exceeded MAX_MESSAGE_BYTES.
        """
        deadline = clock.monotonic() + seconds
        async with asyncio.timeout(seconds):
            connection = await (self._wait_for_connection() if wait_for_server else self._get_connection())
            return await connection.call(next(self._call_ids), deadline, request)

    async def stream(self, request: bytes, *, wait_for_server: bool = True) -> AsyncGenerator[bytes]:
        """Send `request` and yield the responses. Closing the generator cancels the server's handler.

        The caller must limit the time that it waits for each response.

        Raises:
            OSError: the connection or the handler failed, or a message exceeded MAX_MESSAGE_BYTES.
        """
        connection = await (self._wait_for_connection() if wait_for_server else self._get_connection())
        async with aclosing(connection.stream(next(self._call_ids), request)) as responses:
            async for response in responses:
                yield response

    async def close(self) -> None:
        """Close the client. Pending and later calls fail with ConnectionError. This is idempotent."""
        self._closed = True
        async with self._connect_lock:
            await _cancel(self._reader_tasks)

    async def _wait_for_connection(self) -> _ClientConnection:
        async with self._retry_lock:
            while True:
                try:
                    return await self._get_connection()
                except OSError:
                    if self._closed:
                        raise
                    await asyncio.sleep(RECONNECT_SECONDS)

    async def _get_connection(self) -> _ClientConnection:
        async with self._connect_lock:
            if self._closed:
                raise ConnectionError("the IPC client is closed")
            if not (self._connection and self._connection.accepts_calls()):
                self._connection = _ClientConnection(*await _connect(self._path))
                _track(self._connection.reader_task, self._reader_tasks)
            return self._connection


class _ClientConnection:
    """One client connection and its pending calls."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writer = writer
        self._hang_up_poll = select.poll()
        self._hang_up_poll.register(writer.get_extra_info("socket").fileno(), select.POLLHUP)
        self._send_lock = asyncio.Lock()
        self._pending: dict[int, asyncio.Queue[tuple[int, bytes]]] = {}  # The unread frames of each call.
        self._server_stopping = False
        self.reader_task = asyncio.create_task(self._read_responses(reader), name="ipc-responses")
        self.reader_task.add_done_callback(self._on_closed)

    @property
    def is_open(self) -> bool:
        return not (self.reader_task.done() or self._writer.is_closing())

    def accepts_calls(self) -> bool:
        """Return whether a new call can be sent on this connection.

        The kernel detects the server's death before the event loop does. Polling the socket ensures that a call does
        not fail because of a death that happened before the call was made.
        """
        return self.is_open and not self._server_stopping and not self._hang_up_poll.poll(0)

    async def call(self, call_id: int, deadline: float, request: bytes) -> bytes:
        await self._start(_Kind.CALL, call_id, request, deadline)
        try:
            return await self._receive(call_id) or b""
        finally:
            del self._pending[call_id]

    async def stream(self, call_id: int, request: bytes) -> AsyncGenerator[bytes]:
        await self._start(_Kind.STREAM, call_id, request)
        try:
            while True:
                for _ in range(STREAM_WINDOW):
                    response = await self._receive(call_id)
                    if response is None:
                        return
                    yield response
                _send(self._writer, _Kind.RESUME, call_id)
        finally:
            del self._pending[call_id]
            _send(self._writer, _Kind.CANCEL, call_id)  # The server ignores this if the stream has ended.

    async def _start(self, kind: _Kind, call_id: int, request: bytes, deadline: float = 0.0) -> None:
        async with self._send_lock:
            await self._writer.drain()  # Drain before writing, so that requests do not pile up for a stalled server.
            if not self.is_open:
                raise ConnectionError("the IPC connection was closed")
            _send(self._writer, kind, call_id, request, deadline)
            self._pending[call_id] = asyncio.Queue()

    async def _receive(self, call_id: int) -> bytes | None:
        """Return the next response, or None at the end of a stream."""
        kind, body = await self._pending[call_id].get()
        if kind == _Kind.FAILED:
            raise ConnectionError(body.decode())
        return None if kind == _Kind.END else body

    async def _read_responses(self, reader: asyncio.StreamReader) -> None:
        while frame := await _read(reader):
            kind, call_id, _, body = frame
            self._server_stopping |= kind == _Kind.STOPPING
            if frames := self._pending.get(call_id):
                frames.put_nowait((kind, body))

    def _on_closed(self, _: object) -> None:
        self._writer.transport.abort()
        for frames in self._pending.values():
            frames.put_nowait((_Kind.FAILED, b"the IPC connection was closed"))


class _ServerStream(NamedTuple):
    task: asyncio.Task[None]
    resume: asyncio.Event


class _IpcServer:
    """The server end, which handles the calls on all of its connections."""

    def __init__(self, handler: IpcHandler, stream_handler: IpcStreamHandler | None) -> None:
        self._handler = handler
        self._stream_handler = stream_handler
        self._is_stopping = False
        self._writers: set[asyncio.StreamWriter] = set()
        self._connections: set[asyncio.Task[None]] = set()
        self._calls: set[asyncio.Task[None]] = set()

    def on_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._is_stopping:
            writer.close()
            return
        self._writers.add(writer)
        connection = asyncio.create_task(self._serve(reader, writer), name="ipc-connection")
        connection.add_done_callback(lambda _: self._disconnect(writer))
        _track(connection, self._connections)

    async def stop(self, seconds: float) -> None:
        self._is_stopping = True
        for writer in self._writers:
            _send(writer, _Kind.STOPPING, 0)
        try:
            if self._calls:
                await asyncio.wait(self._calls, timeout=seconds)
        finally:
            await _cancel(self._calls | self._connections)
            await asyncio.sleep(0)  # Let the event loop close the sockets.

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        calls: set[asyncio.Task[None]] = set()
        streams: dict[int, _ServerStream] = {}  # Each is kept until the client closes it.
        try:
            with suppress(OSError):
                while frame := await _read(reader):
                    kind, call_id, deadline, request = frame
                    if kind == _Kind.CALL and not self._is_stopping:
                        call = self._handle_call(writer, call_id, deadline, request)
                        _track(asyncio.create_task(call, name="ipc-call"), calls, self._calls)
                    elif kind == _Kind.STREAM and not self._is_stopping:
                        resume = asyncio.Event()
                        stream = self._handle_stream(writer, call_id, request, resume)
                        streams[call_id] = _ServerStream(asyncio.create_task(stream, name="ipc-stream"), resume)
                        _track(streams[call_id].task, calls, self._calls)
                    elif kind == _Kind.RESUME and call_id in streams:
                        streams[call_id].resume.set()
                    elif kind == _Kind.CANCEL and call_id in streams:
                        streams.pop(call_id).task.cancel()
                    await writer.drain()
        finally:
            await _cancel(calls)

    def _disconnect(self, writer: asyncio.StreamWriter) -> None:
        self._writers.discard(writer)
        writer.transport.abort()

    async def _handle_call(self, writer: asyncio.StreamWriter, call_id: int, deadline: float, request: bytes) -> None:
        seconds = deadline - clock.monotonic()
        if seconds > 0:
            with _report_failure(writer, call_id), suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    response = await self._handler(request)
                _send(writer, _Kind.RESPONSE, call_id, response)

    async def _handle_stream(
        self, writer: asyncio.StreamWriter, call_id: int, request: bytes, resume: asyncio.Event
    ) -> None:
        with _report_failure(writer, call_id):
            assert self._stream_handler
            sent = 0
            async with aclosing(self._stream_handler(request)) as responses:
                async for response in responses:
                    _send(writer, _Kind.RESPONSE, call_id, response)
                    sent += 1
                    if sent % STREAM_WINDOW == 0:
                        await resume.wait()
                        resume.clear()
            _send(writer, _Kind.END, call_id)


@contextmanager
def _report_failure(writer: asyncio.StreamWriter, call_id: int) -> Iterator[None]:
    """Log an exception and fail only the call that raised it."""
    try:
        yield
    except Exception as error:
        log.exception("rpc_failed")
        _send(writer, _Kind.FAILED, call_id, f"the IPC handler failed with {type(error).__name__}".encode())


@asynccontextmanager
async def serve_ipc(
    handler: IpcHandler, path: Path, *, stop_seconds: float, stream_handler: IpcStreamHandler | None = None
) -> AsyncIterator[None]:
    """Serve calls and streams on the Unix socket at `path` for the duration of the block.

    Those that are in flight when the block exits get `stop_seconds` to finish. A leftover socket file is replaced.

    The handlers must limit their own concurrency. A handler is cancelled when the call's deadline passes, the client
    closes the stream, or the client disconnects.

    Raises:
        OSError: the socket could not be bound.
    """
    ipc_server = _IpcServer(handler, stream_handler)
    path.unlink(missing_ok=True)  # noqa: ASYNC240  # This blocks only once, at start-up.
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(os.fsencode(path))
        server = await asyncio.start_unix_server(ipc_server.on_connection, sock=listener, backlog=socket.SOMAXCONN)
        try:
            yield
        finally:
            server.close()
            await ipc_server.stop(stop_seconds)


async def _connect(path: Path) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        connection.connect(os.fsencode(path))  # A Unix socket either connects or fails immediately.
        return await asyncio.open_unix_connection(sock=connection)
    except BaseException:
        connection.close()
        raise


def _send(writer: asyncio.StreamWriter, kind: _Kind, call_id: int, body: bytes = b"", deadline: float = 0.0) -> None:
    if len(body) > MAX_MESSAGE_BYTES:  # The receiver would close the connection, which other calls share.
        raise ConnectionError(f"an IPC message has {len(body)} bytes, and the limit is {MAX_MESSAGE_BYTES}")
    if not writer.is_closing():
        writer.write(_HEADER.pack(len(body), kind, call_id, deadline) + body)


async def _read(reader: asyncio.StreamReader) -> tuple[int, int, float, bytes] | None:
    """Read one frame and return its kind, call id, deadline and body, or None at EOF or if it is too large."""
    with suppress(asyncio.IncompleteReadError, OSError):
        size_bytes, kind, call_id, deadline = _HEADER.unpack(await reader.readexactly(_HEADER.size))
        if size_bytes <= MAX_MESSAGE_BYTES:
            return kind, call_id, deadline, await reader.readexactly(size_bytes)
    return None


def _track(task: asyncio.Task[None], *task_sets: set[asyncio.Task[None]]) -> None:
    for tasks in task_sets:
        tasks.add(task)
        task.add_done_callback(tasks.discard)


async def _cancel(tasks: set[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks)
