"""Structured logging: one JSON object per line on standard error.

Each line has `time`, `level`, `process`, `event` and the fields of the event. Code logs through the standard library,
for example `log.info("process_started", extra={"child": "metadata"})`. A message that is not an event name is logged as
the event "message". `request_id` is added while a request is being served.
"""

from __future__ import annotations

import asyncio
import atexit
import json
import logging
import os
import re
import sys
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from datetime import UTC, datetime
from functools import lru_cache
from traceback import walk_tb
from typing import Any

import msgspec

from node.config.schema import TelemetryConfig

MAX_FIELD_CHARACTERS = 16384
FLUSH_SECONDS = 0.1
FLUSH_BYTES = 65536

request_id: ContextVar[str] = ContextVar("request_id", default="")

_log_descriptor = 2

_EVENT = re.compile(r"[a-z][a-z0-9]*(_[a-z0-9]+)+")
_STANDARD_ATTRIBUTES = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName", "color_message"}


class JsonFormatter(logging.Formatter):
    """A formatter that writes each record as one line of JSON, escaping newlines and truncating long fields."""

    def __init__(self, process: str) -> None:
        super().__init__()
        self._process = process

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as JSON. Field values that JSON cannot represent are converted to strings."""
        message = record.getMessage()
        is_event = _EVENT.fullmatch(message) is not None
        line: dict[str, Any] = {
            "time": timestamp(int(record.created * 1000)),
            "level": record.levelname.lower(),
            "process": self._process,
            "event": message if is_event else "message",
            "logger": record.name,
        }

        if not is_event:
            line["message"] = _truncate(message)
        if current_request_id := request_id.get():
            line["request_id"] = current_request_id
        for key, value in vars(record).items():
            if key not in _STANDARD_ATTRIBUTES and key not in line:
                line[key] = _truncate(value)
        if record.exc_info:
            line["exception"] = _truncate(self.formatException(record.exc_info))
        return json.dumps(line, default=str)


def _truncate(value: object) -> object:
    """Convert a field to a JSON value of bounded size. A list or dict that is too long becomes truncated JSON text."""
    if value is None or isinstance(value, int | float):
        return value

    converted: object
    if isinstance(value, Mapping):
        converted = {str(key): _truncate(nested) for key, nested in value.items()}
    elif isinstance(value, list | tuple | set | frozenset):
        converted = [_truncate(nested) for nested in value]
    else:
        return str(value)[:MAX_FIELD_CHARACTERS]

    text = json.dumps(converted)
    return converted if len(text) <= MAX_FIELD_CHARACTERS else text[:MAX_FIELD_CHARACTERS]


@lru_cache(maxsize=1)
def timestamp(milliseconds: int) -> str:
    """Format a Unix time in milliseconds as an RFC 3339 timestamp in UTC."""
    return f"{_format_second(milliseconds // 1000)}.{milliseconds % 1000:03d}Z"


@lru_cache(maxsize=4)
def _format_second(seconds: int) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%S")


def configure_logging(process: str, telemetry: TelemetryConfig) -> None:
    """Send all of this process's logs and warnings to standard error as JSON lines.

    It is safe to call this again.
    """
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter(process))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(telemetry.log_level.upper())
    logging.captureWarnings(True)
    logging.getLogger("asyncio").addFilter(_is_worth_logging)


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Return false for the two cases in which uvloop reports the loss of a TLS connection as an error of the program.

    TLS can have bytes to send on a connection that is already closed. A handshake can also fail just as the task that
    connects is cancelled, so that nothing retrieves its error.
    """
    error = record.exc_info[1] if record.exc_info else None
    message = record.getMessage()
    if isinstance(error, RuntimeError) and message.startswith("Fatal error on SSL protocol"):
        return not str(error).endswith("the handler is closed")
    if isinstance(error, ConnectionError) and message.startswith("Future exception was never retrieved"):
        files = {frame.f_code.co_filename for frame, _ in walk_tb(error.__traceback__)}
        return files != {"uvloop/sslproto.pyx"}
    return True


def divert_native_output(descriptor: int) -> None:
    """Make `descriptor` the standard error of native code and of subprocesses, and close it.

    `sys.stderr` and the access log keep writing to the original. Call this before `configure_logging`.
    """
    global _log_descriptor  # noqa: PLW0603
    _log_descriptor = os.dup(2)
    sys.stderr = os.fdopen(_log_descriptor, "w", buffering=1, encoding="utf-8", errors="backslashreplace")
    os.dup2(descriptor, 2)
    os.close(descriptor)


class Debounce:
    """A timer that merges all triggers within `seconds` into a single call of `callback`.

    Outside an event loop, each trigger calls `callback` immediately.
    """

    def __init__(self, callback: Callable[[], None], seconds: float = FLUSH_SECONDS) -> None:
        self._callback = callback
        self._seconds = seconds
        self._timer: asyncio.TimerHandle | None = None

    def trigger(self) -> None:
        """Schedule the callback, unless it is already scheduled. Call this from one event loop's thread only."""
        if self._timer is None:
            try:
                self._timer = asyncio.get_running_loop().call_later(self._seconds, self.flush)
            except RuntimeError:
                self._callback()

    def flush(self) -> None:
        """Cancel the pending timer and run the callback now."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._callback()


class AccessLog:
    """An access log that buffers lines for up to 100 ms or 64 KiB. Use it from one event loop's thread only."""

    def __init__(self, descriptor: int | None = None) -> None:
        self._descriptor = _log_descriptor if descriptor is None else descriptor
        self._encoder = msgspec.json.Encoder()
        self._buffer = bytearray()
        self._debounce = Debounce(self._write_out)
        atexit.register(self.flush)

    def write(self, fields: dict[str, object]) -> None:
        """Add one line to the buffer. Outside an event loop, the line is written immediately."""
        try:
            self._buffer += self._encoder.encode(fields)
        except UnicodeEncodeError:
            self._buffer += json.dumps(fields).encode()
        self._buffer += b"\n"
        if len(self._buffer) >= FLUSH_BYTES:
            self.flush()
        else:
            self._debounce.trigger()

    def flush(self) -> None:
        """Write the buffered lines. If the write fails, the lines are dropped so that requests are unaffected."""
        self._debounce.flush()

    def _write_out(self) -> None:
        buffer = self._buffer
        self._buffer = bytearray()
        try:
            with memoryview(buffer) as view:
                written = 0
                while written < len(view):
                    written += os.write(self._descriptor, view[written:])
        except OSError:
            return
