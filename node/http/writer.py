"""The write side of a connection: backpressure, stall detection and sending files.

Stall detection uses the kernel's count of bytes that the client has acknowledged. The size of the transport's buffer is
not a reliable signal. The buffer is refilled, so it can have the same size at every check, and with TLS it covers only
part of the unsent data.

A file is sent with sendfile on a plain connection. With TLS, it is read and encrypted one piece at a time, so that
little of it waits in this process when the client is slow.

The kernel would accept up to 4 MB for a client that has stopped reading. TCP_NOTSENT_LOWAT limits the bytes that wait
unsent, and not those in flight, so it does not limit the window of a distant client. A small limit does cost CPU time,
and can leave a fast link idle while the gateway is busy. A few responses at a time therefore get large buffers, once
their clients have proved to be reading.
"""

from __future__ import annotations

import asyncio
import math
import os
import struct
from contextlib import suppress
from socket import AF_UNIX, IPPROTO_TCP, MSG_MORE, SOL_SOCKET, TCP_INFO, socket

from consensus.system import linux
from node.http.batch import Batch
from node.runtime import malloc

# Smaller pieces cost more CPU time. Larger ones save none, and OpenSSL keeps their buffer until the connection closes.
TLS_PIECE_BYTES = 256 * 1024
SMALL_TLS_PIECE_BYTES = 32 * 1024
SMALL_UNSENT_BYTES = 32 * 1024  # While a body is streamed.
LARGE_UNSENT_BYTES = 2 * 1024 * 1024
MAX_LARGE_BUFFERS = 16  # Per server.
READING_AFTER_BYTES = 1024 * 1024  # A client that has taken this much of a connection's bodies is reading.
MAX_AT_ONCE_BYTES = 224 * 1024  # The kernel takes a response up to this size whether or not the client has room for it.
TLS_SHUTDOWN_SECONDS = 5.0  # How long to wait for the client's close_notify when nothing is left to send.

_ACKNOWLEDGED = struct.Struct("120xQ")  # struct tcp_info (linux/tcp.h) up to tcpi_bytes_acked.
_WINDOW = struct.Struct("228xI")  # The same up to tcpi_snd_wnd (Linux 5.4).
_SO_MEMINFO = 55
_MEMORY = struct.Struct("12xI4xI")  # SK_MEMINFO_SNDBUF and SK_MEMINFO_WMEM_QUEUED (linux/sock_diag.h).


class SocketWriter:
    """The writer of one connection. `unsent_bytes` is the transport's buffer size at the last `is_stalled` call."""

    __slots__ = (
        "_acknowledged",
        "_batch",
        "_drain_waiter",
        "_large_buffers",
        "_pending",
        "_progress_at",
        "_socket",
        "_streamed_bytes",
        "_transport",
        "_unsent_limit",
        "has_tls",
        "is_full",
        "unsent_bytes",
    )

    def __init__(
        self,
        transport: asyncio.Transport,
        transport_socket: socket,
        batch: Batch,
        large_buffers: set[SocketWriter] | None,
    ) -> None:
        """Create the writer. `large_buffers` has the server's writers that have them. None means that all may."""
        self._batch = batch
        self._large_buffers = large_buffers
        self._streamed_bytes = 0
        self._pending = b""
        self._socket = transport_socket
        self.has_tls = transport.get_extra_info("ssl_object") is not None
        self._transport = transport
        # Not sampled yet. Zero would look like a stall: a distant client acknowledges nothing for a round trip.
        self._acknowledged = -1
        self._progress_at = 0.0
        self._drain_waiter: asyncio.Future[None] | None = None
        self.is_full = False  # Set when the transport pauses writing.
        self.unsent_bytes = 0
        self._unsent_limit = math.inf
        self._limit_unsent(MAX_AT_ONCE_BYTES)

    @property
    def is_idle(self) -> bool:
        """Whether the transport is writable and its buffer is empty."""
        transport = self._transport
        return not (self._pending or self.is_full or transport.get_write_buffer_size() or transport.is_closing())

    def release_tls_buffer(self) -> None:
        """Free the memory of a connection that is about to wait, without closing it.

        uvloop gives each TLS connection 256 KiB to receive into, which hold nothing between two reads. On a busy
        gateway those are pages that uploads have used, so they are resident.
        """
        if protocol := self.has_tls and self._transport.get_extra_info("uvloop.sslproto"):
            malloc.discard_pages(protocol.get_buffer(0))

    def write(self, content: bytes) -> None:
        """Write a response with the next batch. The caller must first check `is_idle`.

        A task that is created afterwards runs after the write. Any other use of the transport must call `flush` first.
        """
        self._pending = content
        self._batch.add(self.flush)

    def flush(self) -> None:
        """Pass the data of `write` to the transport, which buffers what the socket does not accept immediately."""
        content = self._pending
        self._pending = b""
        if content and not self._transport.is_closing():
            self._transport.write(content)

    def has_buffer_space(self, count: int) -> bool:
        """Return whether the send buffer has space for twice `count` bytes, and few of them would wait for the client.

        Raises:
            OSError: the socket cannot be queried.
        """
        capacity, queued = self._send_buffer()
        if queued + 2 * count > capacity:
            return False
        return queued + count <= MAX_AT_ONCE_BYTES or queued + count <= self._window_bytes()

    def on_streaming(self, size_bytes: int) -> None:
        """Choose the buffers for a body that is sent in parts. Call this before writing each part."""
        if not self._try_large_buffers():
            self._limit_unsent(SMALL_UNSENT_BYTES)
        self._streamed_bytes += size_bytes

    def end_response(self) -> None:
        """Return to the buffers for short responses."""
        self._limit_unsent(MAX_AT_ONCE_BYTES)
        if self._large_buffers:
            self._large_buffers.discard(self)

    def write_with_file(self, head: bytes, file: int, offset: int, count: int) -> None:
        """Write a response head followed by part of a file, without blocking.

        The caller must first check `is_idle` and `has_buffer_space`. Data that the socket still does not accept is
        buffered in the transport.

        Raises:
            RuntimeError: the file cannot be read.
        """
        stop = offset + count
        if not self.has_tls:
            with suppress(OSError):  # The transport detects a broken connection on the write below.
                sent_bytes = self._socket.send(head, MSG_MORE)
                head = head[sent_bytes:]
                if not head:
                    offset += os.sendfile(self._socket.fileno(), file, offset, count)

        while offset < stop and not self._transport.is_closing():
            piece = read_file(file, min(TLS_PIECE_BYTES, stop - offset), offset)
            self._transport.writelines((head, piece) if head else (piece,))
            head = b""
            offset += len(piece)

    def close(self) -> None:
        """Close the connection after sending all buffered data. `is_stalled` limits how long that may take."""
        self.flush()
        self._transport.close()

    def on_connection_lost(self) -> None:
        """Wake waiting writers, and give up the connection's buffers."""
        self.resume()
        if self._large_buffers:
            self._large_buffers.discard(self)
        if self.has_tls:  # uvloop keeps methods of the protocol, which makes a cycle with half a megabyte of buffers.
            self._transport.set_protocol(asyncio.BufferedProtocol())

    def resume(self) -> None:
        """Wake waiting writers, because the transport has space again or the client has disconnected."""
        self.is_full = False
        waiter = self._drain_waiter
        self._drain_waiter = None
        if waiter is not None and not waiter.done():
            waiter.set_result(None)

    async def wait_drained(self) -> None:
        """Wait until the client has read most of the buffered data, or has disconnected."""
        if self.is_full:
            self._drain_waiter = self._drain_waiter or asyncio.get_running_loop().create_future()
            await asyncio.shield(self._drain_waiter)

    def is_stalled(self, now: float, seconds: float) -> bool:
        """Return whether the connection waits for a client that, judging by earlier calls, took no data for `seconds`.

        Call this periodically. A closing TLS connection also waits for the client's close_notify, for at most
        TLS_SHUTDOWN_SECONDS without progress.
        """
        self.unsent_bytes = self._transport.get_write_buffer_size()
        is_ending_tls = self.has_tls and self._transport.is_closing()
        if not self.unsent_bytes and not is_ending_tls:
            self._progress_at = now
            return False

        try:
            # A TLS transport does not report the data that it has already passed to the transport below it. The
            # socket's queue is sampled first, so that a client that has just emptied it counts as making progress.
            if not self.unsent_bytes and self._is_congested():
                self.unsent_bytes = TLS_PIECE_BYTES
            acknowledged = self._sample_progress()
        except OSError:  # The transport has just closed the socket.
            return False

        if acknowledged != self._acknowledged:
            self._acknowledged = acknowledged
            self._progress_at = now
        allowed_seconds = seconds if self.unsent_bytes else TLS_SHUTDOWN_SECONDS
        return now - self._progress_at > allowed_seconds

    def send_file(self, file: int, offset: int, count: int) -> int:
        """Send up to `count` bytes of a file without blocking, and return the number of bytes sent.

        The result is 0 if the transport has buffered data, the socket buffer is full, or sendfile fails.

        Raises:
            RuntimeError: the file cannot be read.
        """
        if self._transport.get_write_buffer_size():
            return 0
        has_large_buffers = self._try_large_buffers()
        if self.has_tls:
            piece = read_file(file, min(count, TLS_PIECE_BYTES if has_large_buffers else SMALL_TLS_PIECE_BYTES), offset)
            self._transport.write(piece)
            sent_bytes = len(piece)
        else:
            try:
                sent_bytes = os.sendfile(self._socket.fileno(), file, offset, count)
            except OSError:
                return 0  # The fallback to an ordinary write will report any real error.
        self._streamed_bytes += sent_bytes
        return sent_bytes

    def _try_large_buffers(self) -> bool:
        if self._large_buffers is None or self in self._large_buffers:
            return True
        if self._streamed_bytes < READING_AFTER_BYTES or len(self._large_buffers) >= MAX_LARGE_BUFFERS:
            return False
        self._large_buffers.add(self)
        self._limit_unsent(LARGE_UNSENT_BYTES)
        return True

    def _limit_unsent(self, size_bytes: int) -> None:
        if self._large_buffers is None or size_bytes == self._unsent_limit:
            return
        self._unsent_limit = size_bytes
        with suppress(OSError):  # It is a Unix socket, or has been closed.
            self._socket.setsockopt(IPPROTO_TCP, linux.TCP_NOTSENT_LOWAT, size_bytes)

    def _window_bytes(self) -> int:
        """Return the client's receive window, or 0 if it is unknown."""
        with suppress(OSError, struct.error):
            return int(_WINDOW.unpack(self._socket.getsockopt(IPPROTO_TCP, TCP_INFO, _WINDOW.size))[0])
        return 0

    def _send_buffer(self) -> tuple[int, int]:
        """Return the capacity of the socket's send buffer and the part of it that is in use, in bytes."""
        return _MEMORY.unpack(self._socket.getsockopt(SOL_SOCKET, _SO_MEMINFO, _MEMORY.size))

    def _is_congested(self) -> bool:
        """Return whether data may be waiting for the socket. Linux asks for more below half of the limit."""
        capacity, queued = self._send_buffer()
        return 2 * queued > min(capacity, self._unsent_limit)

    def _sample_progress(self) -> int:
        """Return a number that changes when the client takes data. A Unix socket has no acknowledgements to count."""
        if self._socket.family == AF_UNIX:
            return self.unsent_bytes

        tcp_info = self._socket.getsockopt(IPPROTO_TCP, TCP_INFO, _ACKNOWLEDGED.size)
        return int(_ACKNOWLEDGED.unpack(tcp_info)[0])


def read_file(file: int, count: int, offset: int) -> bytes:
    """Read between 1 and `count` bytes at `offset`.

    Raises:
        RuntimeError: the read failed or hit the end of the file. An OSError would be mistaken for a client disconnect.
    """
    try:
        piece = os.pread(file, count, offset)
    except OSError as error:
        raise RuntimeError(f"cannot read the file being sent: {error}") from error
    if not piece:
        raise RuntimeError("the file was truncated while it was being sent")
    return piece
