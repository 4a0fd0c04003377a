"""The export of trace spans with OTLP over HTTP, and the spans of requests. See `consensus.system.tracing`.

OpenTelemetry is slow to import, so it is imported only if tracing is enabled.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from consensus.system import tracing
from consensus.version import RELEASE
from node.config.schema import Config
from node.telemetry.records import RequestRecord

EXPORT_SECONDS = 5.0
FLUSH_SECONDS = 1.0  # How long a process that is stopping waits for the collector.
QUEUE_SPANS = 2048


def end_request_span(span: tracing.Span, request: RequestRecord) -> str:
    """Export the span of a finished request, and return its trace id."""
    span.name = f"{request.method} {request.route}"
    span.is_request = True
    span.error = str(request.status) if request.status >= 500 else ""
    span.attributes = {
        "http.request.method": request.method,
        "http.route": request.route,
        "http.response.status_code": request.status,
        "meridian.request_id": request.request_id,
        "meridian.repository": request.repository,
    }
    span.end(request.seconds)
    return span.trace_id


@contextmanager
def export_spans(process: str, config: Config) -> Iterator[None]:
    """Enable tracing in this process for the duration of the block, if `telemetry.otlp_endpoint` is set.

    A thread sends the spans from a bounded queue. The oldest are dropped when the queue is full.
    """
    if not config.telemetry.otlp_endpoint:
        yield
        return
    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import ReadableSpan
    from opentelemetry.sdk.trace.export import BatchSpanProcessor
    from opentelemetry.sdk.util.instrumentation import InstrumentationScope
    from opentelemetry.trace import SpanContext, SpanKind, Status, StatusCode, TraceFlags

    exporter = OTLPSpanExporter(config.telemetry.otlp_endpoint.rstrip("/") + "/v1/traces", timeout=EXPORT_SECONDS)
    processor = BatchSpanProcessor(exporter, max_queue_size=QUEUE_SPANS)
    resource = Resource.create(_resource_attributes(process, config))
    scope = InstrumentationScope("meridian")

    def context(trace_id: str, span_id: str) -> SpanContext:
        return SpanContext(int(trace_id, 16), int(span_id, 16), False, TraceFlags(TraceFlags.SAMPLED))

    def export(span: tracing.Span) -> None:
        processor.on_end(
            ReadableSpan(
                span.name,
                context(span.trace_id, span.span_id),
                parent=context(span.trace_id, span.parent_id) if span.parent_id else None,
                resource=resource,
                attributes=span.attributes | ({"error.type": span.error} if span.error else {}),
                kind=SpanKind.SERVER if span.is_request else SpanKind.INTERNAL,
                status=Status(StatusCode.ERROR if span.error else StatusCode.UNSET),
                start_time=span.start_ns,
                end_time=span.end_ns,
                instrumentation_scope=scope,
            )
        )

    tracing.settings.export = export
    tracing.settings.ratio = config.telemetry.trace_ratio
    try:
        yield
    finally:
        tracing.settings.export = None
        flush = threading.Thread(target=processor.shutdown, daemon=True)  # The library would wait for up to 30 s.
        flush.start()
        flush.join(FLUSH_SECONDS)


def _resource_attributes(process: str, config: Config) -> dict[str, str]:
    return {
        "service.name": "meridian",
        "service.version": RELEASE,
        "service.instance.id": f"{config.node.name}/{process}",
        "cloud.region": config.node.region,
        "host.name": config.node.name,
    }
