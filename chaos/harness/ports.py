"""Reserves loopback ports for servers that are killed and then restarted on the same ports.

An ephemeral port chosen by bind() is not safe for this. While the server is down, the kernel may assign that port to an
outgoing connection, and the restart then fails with "Address already in use". The ports reserved here are below the
ephemeral range and are locked against other test processes.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterable
from itertools import chain
from pathlib import Path
from random import SystemRandom


def lock_name(name: str) -> socket.socket:
    """Take a machine-wide lock on `name` and return the socket that holds it.

    The lock is an abstract Unix socket. It is released when the socket is closed or the process exits.

    Raises:
        OSError: another process holds the lock (EADDRINUSE).
    """
    lock = socket.socket(socket.AF_UNIX)
    try:
        lock.bind(f"\0meridian-{name}")
    except OSError:
        lock.close()
        raise
    return lock


_MIN_PORT = 10_000
_END_PORT = 32_000  # Below the ephemeral port range of Linux, which starts at 32768.
_EPHEMERAL_RANGE_FILE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_LISTENER_OFFSETS = (0, 100, 200, 300)  # `meridian local` adds these to BASE_PORT for its four kinds of listener.
_MAX_REGIONS = 7


def free_ports(count: int) -> list[int]:
    """Reserve `count` distinct ports. Other test and benchmark runs cannot take them while this process lives."""
    return [_reserve([0]) for _ in range(count)]


def free_addresses(count: int) -> list[str]:
    """Reserve `count` loopback ports and return them as HOST:PORT."""
    return [f"127.0.0.1:{port}" for port in free_ports(count)]


def free_base_port() -> int:
    """Reserve all the ports that a local cluster of up to seven regions needs, and return its BASE_PORT."""
    return _reserve([offset + region for offset in _LISTENER_OFFSETS for region in range(1, _MAX_REGIONS + 1)])


def _reserve(offsets: list[int], candidates: Iterable[int] = ()) -> int:
    for base in candidates or _candidates():
        with contextlib.ExitStack() as stack:
            try:
                locks = [stack.enter_context(lock_name(f"port-{base + offset}")) for offset in offsets]
                for offset in offsets:
                    socket.create_server(("127.0.0.1", base + offset)).close()
            except OSError:
                continue
            stack.pop_all()
            for lock in locks:
                lock.detach()  # Hold the lock until this process exits.
            return base
    raise RuntimeError(f"no free ports from {_MIN_PORT} to {_END_PORT}")


def _candidates() -> Iterable[int]:
    first_ephemeral = int(_EPHEMERAL_RANGE_FILE.read_text().split()[0])
    end_port = min(_END_PORT, max(_MIN_PORT + 1000, first_ephemeral))
    end = end_port - max(_LISTENER_OFFSETS) - _MAX_REGIONS
    start = SystemRandom().randrange(_MIN_PORT, end)
    return chain(range(start, end), range(_MIN_PORT, start))
