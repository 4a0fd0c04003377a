"""Compiles, starts and controls the packet forwarder (`forwarder.c`) that emulates the WAN."""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import socket
import subprocess
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Self

from chaos.lab.errors import ForwarderError
from chaos.lab.topology import LinkSettings, Pair

SOURCE = Path(__file__).with_name("forwarder.c")

_COMPILE_TIMEOUT_SECONDS = 60.0
_RESPONSE_TIMEOUT_SECONDS = 10.0
_CLOSE_TIMEOUT_SECONDS = 5.0
_MAX_RESPONSE_BYTES = 32768


@dataclass(frozen=True, slots=True)
class LinkCounters:
    """The traffic counters of one link. A counter that is not measured is None.

    `packets` and `bytes` count delivered traffic. `lost` counts packets lost to random loss or to a cut link, and
    `dropped` counts packets that found the queue full.
    """

    packets: int | None = None
    bytes: int | None = None
    lost: int | None = None
    dropped: int | None = None


@dataclass(frozen=True, slots=True)
class ForwarderPort:
    """A region's attachment to the forwarder: a descriptor (TUN device or datagram socket) and an IPv4 address."""

    descriptor: int
    address: str


def compile_forwarder(directory: Path) -> Path:
    """Compile the forwarder into `directory` unless it is already there, and return the path of the executable.

    Raises:
        ForwarderError: there is no working C compiler.
    """
    compiler = shutil.which("cc")
    if compiler is None:
        raise ForwarderError(
            "cannot compile the lab's packet forwarder: `cc` was not found. Install a C compiler, or pass --loopback"
        )

    program = directory / f"forwarder-{hashlib.sha256(SOURCE.read_bytes()).hexdigest()[:12]}"
    if not program.exists():
        directory.mkdir(parents=True, exist_ok=True)
        temporary = program.with_name(f"{program.name}.{os.getpid()}")
        command = [compiler, "-std=gnu23", "-O2", "-o", str(temporary), str(SOURCE)]
        result = subprocess.run(command, check=False, capture_output=True, text=True, timeout=_COMPILE_TIMEOUT_SECONDS)
        if result.returncode != 0:
            raise ForwarderError(
                f"cannot compile the lab's packet forwarder with {compiler}. Fix the compiler, or pass --loopback.\n"
                f"{result.stderr.strip()}"
            )
        temporary.replace(program)
    return program


class PacketForwarder:
    """A context manager that runs the packet forwarder between the given ports.

    The forwarder also exits when the process that started it does. Every link is cut until it is shaped. `program` is
    the result of `compile_forwarder`.
    """

    def __init__(self, ports: Mapping[str, ForwarderPort], program: Path, *, seed: int = 1) -> None:
        self._ports = dict(ports)
        self._names = list(ports)
        self._program = program
        self._seed = seed
        self._process: subprocess.Popen[bytes] | None = None
        self._control: socket.socket | None = None

    @property
    def pid(self) -> int:
        """The pid of the forwarder process."""
        assert self._process is not None
        return self._process.pid

    def __enter__(self) -> Self:
        parent_socket, child_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        parent_socket.settimeout(_RESPONSE_TIMEOUT_SECONDS)
        ports = [f"{port.descriptor}={port.address}" for port in self._ports.values()]
        with child_socket:
            self._process = subprocess.Popen(
                [str(self._program), str(child_socket.fileno()), str(self._seed), *ports],
                pass_fds=[child_socket.fileno(), *(port.descriptor for port in self._ports.values())],
                stdin=subprocess.DEVNULL,
                start_new_session=True,  # Ctrl+C in the terminal must not stop the forwarder before the nodes.
            )
        self._control = parent_socket
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        assert self._process is not None
        assert self._control is not None
        self._control.close()
        try:
            self._process.wait(_CLOSE_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def shape(self, pairs: Iterable[Pair], link: LinkSettings) -> None:
        """Apply `link` to the packets sent on these links from now on. Packets in flight keep their arrival times.

        Raises:
            ForwarderError: the forwarder did not respond, or rejected the command.
        """
        for source, sink in pairs:
            arguments = (
                self._names.index(source),
                self._names.index(sink),
                round(link.delay_ms * 1e6),
                round(link.jitter_ms * 1e6),
                round(link.loss * 2**32),
                max(1, round(link.bytes_per_second)),
                link.queue_bytes,
                int(link.cut),
            )
            response = self._send(f"set {' '.join(map(str, arguments))}")
            if response != "ok":
                raise ForwarderError(f"the packet forwarder rejected the link settings: {response!r}")

    def counters(self) -> dict[Pair, LinkCounters]:
        """Return the traffic counters of each link since the forwarder started.

        Raises:
            ForwarderError: the forwarder did not respond.
        """
        by_link = {}
        for line in self._send("count").splitlines():
            source, sink, *numbers = map(int, line.split())
            by_link[self._names[source], self._names[sink]] = LinkCounters(*numbers)
        return by_link

    def _send(self, command: str) -> str:
        assert self._control is not None
        response = b""
        with contextlib.suppress(OSError):
            self._control.send(command.encode())
            response = self._control.recv(_MAX_RESPONSE_BYTES)
        if not response:
            raise ForwarderError("the packet forwarder is not responding")
        return response.decode()
