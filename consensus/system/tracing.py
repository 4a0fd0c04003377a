"""Trace spans and their propagation (W3C Trace Context). `node.telemetry.tracing` exports them.

Sampling is decided once, when a client's request arrives. A request that is not sampled has no `Span`, and sends no
`traceparent` to other processes, which then record nothing for it.

A task inherits the current span of the task that created it, but a span that has ended is never a parent. A long-lived
task therefore leaves the trace when the request that started it ends. Work that should stay in the trace for longer
saves `traceparent()` and passes it to `child_span`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field

from consensus.system import clock, entropy

_TRACEPARENT = re.compile(rb"(?!ff)[0-9a-f]{2}-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})")


@dataclass(slots=True)
class Span:
    """A sampled operation. The ids are hexadecimal, and `parent_id` is "" for the root of a trace."""

    trace_id: str
    parent_id: str
    span_id: str = field(default_factory=lambda: entropy.token_bytes(8).hex())
    name: str = ""
    is_request: bool = False
    attributes: dict[str, str | int] = field(default_factory=dict)
    error: str = ""  # The type of the error, if the operation failed.
    start_ns: int = 0
    end_ns: int = 0

    def end(self, seconds: float) -> None:
        """Export the span, which started `seconds` ago."""
        self.end_ns = clock.wall_ns()
        self.start_ns = self.end_ns - int(seconds * 1e9)
        if settings.export:
            settings.export(self)


@dataclass(slots=True)
class TraceSettings:
    """The tracing of this process. It is off while `export`, which must not block, is None."""

    export: Callable[[Span], None] | None = None
    ratio: float = 0.0


settings = TraceSettings()
current_span: ContextVar[Span | None] = ContextVar("current_span", default=None)


def sample(header: bytes | None, *, may_start_trace: bool) -> Span | None:
    """Return a new span for a request with this `traceparent` header, or None if the request is not sampled.

    A valid header makes the decision. Without one, a fraction of the requests starts a trace, if `may_start_trace`.
    """
    if settings.export is None:
        return None
    if header and (parent := _TRACEPARENT.fullmatch(header)):
        return Span(parent[1].decode(), parent[2].decode()) if int(parent[3], 16) & 1 else None
    if may_start_trace and entropy.fraction() < settings.ratio:
        return Span(entropy.token_bytes(16).hex(), "")
    return None


def traceparent() -> str:
    """Return the `traceparent` header for the children of the current span, or "" if no span is in progress."""
    span = current_span.get()
    return f"00-{span.trace_id}-{span.span_id}-01" if span and not span.end_ns else ""


@contextmanager
def child_span(name: str, parent: str) -> Iterator[Span | None]:
    """Run the block in a new span under the `traceparent` value `parent`. Yield None if there is no parent."""
    span = sample(parent.encode(), may_start_trace=False)
    if span is None:
        yield None
        return
    span.name, started_at, token = name, clock.monotonic(), current_span.set(span)
    try:
        yield span
    except Exception as error:
        span.error = type(error).__name__
        raise
    finally:
        span.end(clock.monotonic() - started_at)
        current_span.reset(token)
