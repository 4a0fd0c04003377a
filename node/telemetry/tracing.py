"""The export of trace spans with OTLP over HTTP, and the spans of requests. See `consensus.system.tracing`.

OpenTelemetry is slow to import, so it is imported only if tracing is enabled.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from consensus.system import tracing
from consensus.version import RELEASE
from node.config.loader import ConfigError
from node.config.schema import Config
from node.telemetry.otlp_session import otlp_session
from node.telemetry.records import RequestRecord

if TYPE_CHECKING:
    from opentelemetry.trace import Span

log = logging.getLogger(__name__)

EXPORT_SECONDS = 5.0
FLUSH_SECONDS = 1.0  # How long a process that is stopping waits for the collector.
QUEUE_SPANS = 2048


def end_request_span(span: Span, request: RequestRecord) -> str:
    """End the span of a finished request, and return its trace id."""
    span.update_name(f"{request.method} {request.route}")
    span.set_attributes(
        {
            "http.request.method": request.method,
            "http.route": request.route,
            "http.response.status_code": request.status,
            "meridian.request_id": request.request_id,
            "meridian.repository": request.repository,
        }
    )
    if request.status >= 500:
        tracing.mark_failed(span, str(request.status))
    span.end()
    return f"{span.get_span_context().trace_id:032x}"


@contextmanager
def export_spans(process: str, config: Config) -> Iterator[None]:
    """Enable tracing in this process for the duration of the block, if `telemetry.otlp_endpoint` is set.

    A thread sends the spans from a bounded queue. The oldest are dropped when the queue is full.
    """
    if not config.telemetry.otlp_endpoint:
        yield
        return

    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    from opentelemetry.sdk.resources import OTELResourceDetector, Resource
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor
    from opentelemetry.sdk.trace.sampling import ALWAYS_ON

    url = config.telemetry.otlp_endpoint.rstrip("/") + "/v1/traces"
    try:
        exporter = OTLPSpanExporter(url, timeout=EXPORT_SECONDS, session=otlp_session(url))
    except ConfigError as error:
        log.error("tracing_disabled", extra={"reason": str(error)})  # noqa: TRY400
        yield
        return

    resource = Resource.create(_resource_attributes(process, config)).merge(OTELResourceDetector().detect())
    provider = TracerProvider(ALWAYS_ON, resource, shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(exporter, max_queue_size=QUEUE_SPANS))

    tracing.settings.tracer = provider.get_tracer("meridian")
    tracing.settings.ratio = config.telemetry.trace_ratio
    try:
        yield
    finally:
        tracing.settings.tracer = None
        flush = threading.Thread(target=provider.shutdown, daemon=True)  # The library would wait for up to 30 s.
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
