"""Receivers of trace spans: a real OTLP/HTTP collector, and a list for code that runs in the test's process."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from unittest.mock import patch

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.common.v1.common_pb2 import KeyValue
from opentelemetry.proto.trace.v1 import trace_pb2
from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider

from consensus.system import tracing

TRACE_ID, PARENT_ID = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
TRACEPARENT = f"00-{TRACE_ID}-{PARENT_ID}-01"


@dataclass(frozen=True)
class ReceivedSpan:
    """An exported span. `attributes` includes those of its resource."""

    span: trace_pb2.Span
    attributes: dict[str, str | int]


@contextmanager
def otlp_collector() -> Iterator[tuple[str, list[ReceivedSpan]]]:
    """Yield the URL of a collector, and the spans that it has received."""
    received: list[ReceivedSpan] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            assert self.path == "/v1/traces"
            request = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["content-length"])))
            for batch in request.resource_spans:
                spans, resource = batch.scope_spans[0].spans, _values(batch.resource.attributes)
                received.extend([ReceivedSpan(span, resource | _values(span.attributes)) for span in spans])
            self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n")

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", received
        finally:
            server.shutdown()


def _values(attributes: Sequence[KeyValue]) -> dict[str, str | int]:
    return {each.key: each.value.int_value or each.value.string_value for each in attributes}


@dataclass(frozen=True)
class RecordedSpan:
    """A span with hexadecimal ids. `parent_id` and `error` are "" if there is none."""

    name: str
    trace_id: str
    span_id: str
    parent_id: str
    error: str
    attributes: dict[str, object]

    @classmethod
    def of(cls, span: object) -> RecordedSpan:
        """Describe a span that the SDK's tracer has created."""
        assert isinstance(span, ReadableSpan)
        assert span.context
        attributes: dict[str, object] = dict(span.attributes or {})
        return cls(
            name=span.name,
            trace_id=f"{span.context.trace_id:032x}",
            span_id=f"{span.context.span_id:016x}",
            parent_id=f"{span.parent.span_id:016x}" if span.parent else "",
            error=str(attributes.get("error.type", "")),
            attributes=attributes,
        )


@contextmanager
def recorded_spans(ratio: float = 0.0) -> Iterator[list[RecordedSpan]]:
    """Enable tracing in this process, and yield the spans that have ended."""
    spans: list[RecordedSpan] = []

    class Recorder(SpanProcessor):
        def on_end(self, span: ReadableSpan) -> None:
            spans.append(RecordedSpan.of(span))

    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(Recorder())
    with patch.object(tracing, "settings", tracing.TraceSettings(provider.get_tracer("test"), ratio)):
        yield spans
