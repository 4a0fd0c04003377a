"""Trace spans and their propagation (W3C Trace Context). `node.telemetry.tracing` provides the tracer.

Sampling is decided once, when a client's request arrives or a background job wakes up. Work that is not sampled never
calls OpenTelemetry, has no span, and sends no `traceparent` to other processes, which then record nothing for it.
OpenTelemetry is slow to import, so it is imported only if tracing is enabled.

A task inherits the current span of the task that created it, but a span that has ended is never a parent. A long-lived
task therefore leaves the trace when the request that started it ends. Work that should stay in the trace for longer
saves `traceparent()` and passes it to `child_span`.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from consensus.system import entropy

if TYPE_CHECKING:
    from opentelemetry.trace import Span, Tracer

MAX_ROUND_SECONDS = 300.0  # Limits the size of the trace of a job that does not wait again.

_TRACEPARENT = re.compile(rb"(?!ff)[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-(?P<flags>[0-9a-f]{2})")
_SAMPLED_FLAG = 1


@dataclass(slots=True)
class TraceSettings:
    """The tracing of this process. It is off while `tracer`, which must record every span, is None."""

    tracer: Tracer | None = None
    ratio: float = 0.0


settings = TraceSettings()
current_span: ContextVar[Span | None] = ContextVar("current_span", default=None)

_current_job: ContextVar[str] = ContextVar("current_job", default="")
_rounds: dict[asyncio.Task[Any], tuple[Span, asyncio.TimerHandle]] = {}


def sample(header: bytes | None, *, may_start_trace: bool, name: str = "") -> Span | None:
    """Start a span for work with this `traceparent` header, or return None if the work is not sampled.

    A valid header makes the decision. Without one, a fraction of the work starts a trace, if `may_start_trace`. A span
    without a `name` is that of a request, which is named when it ends.
    """
    if settings.tracer is None:
        return None

    parent = _TRACEPARENT.fullmatch(header or b"")
    if parent:
        is_sampled = bool(int(parent["flags"], 16) & _SAMPLED_FLAG)
    else:
        is_sampled = may_start_trace and entropy.fraction() < settings.ratio
    if not is_sampled:
        return None

    from opentelemetry.trace import SpanKind
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    headers = {"traceparent": parent[0].decode()} if parent else {}
    context = TraceContextTextMapPropagator().extract(headers)
    return settings.tracer.start_span(name, context, SpanKind.INTERNAL if name else SpanKind.SERVER)


def traceparent() -> str:
    """Return the `traceparent` header for the children of the current span, or "" if no span is in progress."""
    span = current_span.get()
    if span is None or not span.is_recording():
        return ""
    context = span.get_span_context()
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-01"


def mark_failed(span: Span, error_type: str) -> None:
    """Mark a span as failed. Only the type of an error is recorded, because its message may be confidential."""
    from opentelemetry.trace import StatusCode

    span.set_status(StatusCode.ERROR)
    span.set_attribute("error.type", error_type)


@contextmanager
def child_span(name: str, parent: str) -> Iterator[Span | None]:
    """Run the block in a new span under the `traceparent` value `parent`. Yield None if there is no parent."""
    span = sample(parent.encode(), may_start_trace=False, name=name)
    if span is None:
        yield None
        return

    token = current_span.set(span)
    try:
        yield span
    except Exception as error:
        mark_failed(span, type(error).__name__)
        raise
    finally:
        span.end()
        current_span.reset(token)


@contextmanager
def background_job(name: str) -> Iterator[None]:
    """Trace the rounds of the block, and of the tasks that it starts, as `controller <name>`. See `between_rounds`."""
    token = _current_job.set(name)
    error = None
    try:
        yield
    except Exception as raised:
        error = raised
        raise
    finally:
        _end_round(asyncio.current_task(), error)
        _current_job.reset(token)


@contextmanager
def between_rounds() -> Iterator[None]:
    """Mark the block as a background job's wait for work. It has no effect outside a `background_job`.

    A round is the work of one task from the end of one wait to the start of the next. Each is sampled like a request.
    """
    job = _current_job.get()
    task = asyncio.current_task()
    _end_round(task)
    yield
    if not job or task is None:
        return

    span = sample(None, may_start_trace=True, name=f"controller {job}")
    current_span.set(span)
    if span:
        timer = task.get_loop().call_later(MAX_ROUND_SECONDS, _end_round, task)
        _rounds[task] = (span, timer)
        task.add_done_callback(_end_last_round)


def _end_last_round(task: asyncio.Task[Any]) -> None:
    _end_round(task, None if task.cancelled() else task.exception())


def _end_round(task: asyncio.Task[Any] | None, error: BaseException | None = None) -> None:
    if task is None or task not in _rounds:
        return

    span, timer = _rounds.pop(task)
    timer.cancel()
    task.remove_done_callback(_end_last_round)
    if error:
        mark_failed(span, type(error).__name__)
    span.end()
