"""Collects what a child writes to file descriptor 2: the messages of native code, and the stacks of `faulthandler`.

The child's own log goes directly to the node's standard error (`node.telemetry.logs.divert_native_output`).
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import re
from typing import NamedTuple

MAX_BYTES = 256 * 1024  # Enough for the stacks of a hundred threads.
TAIL_CHARACTERS = 4000

_STACK = re.compile(r"^((?:Current thread 0x|Thread 0x|Stack \().*\n)((?:  .*\n)*)", re.MULTILINE)


class ParsedOutput(NamedTuple):
    """The Python stacks in a child's output, and the end of the remaining text."""

    stacks: str
    stderr: str


class NativeOutput:
    """A pipe whose `writer` is passed to a child. It keeps the last MAX_BYTES, and never blocks the child."""

    def __init__(self) -> None:
        self._reader, self.writer = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        with contextlib.suppress(OSError):  # The user's limit may be reached.
            fcntl.fcntl(self._reader, fcntl.F_SETPIPE_SZ, MAX_BYTES)
        self._content = b""
        self._new_bytes = 0
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._reader, self._read)

    def take_new(self) -> ParsedOutput | None:
        """Return the output that has not been taken yet, or None if there is none."""
        self._read()
        new_bytes = self._new_bytes
        self._new_bytes = 0
        return parse_output(self._content[-new_bytes:]) if new_bytes else None

    def take_all(self) -> ParsedOutput:
        """Return the output, including what was taken earlier."""
        self.take_new()
        return parse_output(self._content)

    def close(self) -> None:
        """Close both ends of the pipe."""
        self._loop.remove_reader(self._reader)
        os.close(self._reader)
        os.close(self.writer)

    def _read(self) -> None:
        with contextlib.suppress(BlockingIOError):
            content = os.read(self._reader, MAX_BYTES)
            self._content = (self._content + content)[-MAX_BYTES:]
            self._new_bytes += len(content)


def parse_output(content: bytes) -> ParsedOutput:
    """Separate the stacks from other text.

    A log field has a limited length, so equal stacks appear once, and the most useful ones come first: that of the
    thread that got the signal, and then those of the oldest threads.
    """
    text = content.decode(errors="replace")
    threads: list[tuple[str, str]] = _STACK.findall(text)[::-1]
    threads.sort(key=lambda thread: thread[0].startswith("Thread"))

    headings: dict[str, str] = {}
    for heading, frames in threads:
        headings.setdefault(frames, heading)
    stacks = "\n".join(heading + frames for frames, heading in headings.items())

    other_lines = filter(None, _STACK.sub("", text).splitlines())
    return ParsedOutput(stacks, "\n".join(other_lines)[-TAIL_CHARACTERS:])
