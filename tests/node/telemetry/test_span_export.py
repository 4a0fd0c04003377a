"""The export of request spans to a real OTLP/HTTP collector."""

from __future__ import annotations

import json
import socket
import time
from pathlib import Path

import pytest
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status

from consensus.system import clock, tracing
from consensus.version import RELEASE
from node.config.schema import Config, NodeConfig, TelemetryConfig
from node.telemetry.records import RequestRecord
from node.telemetry.requests import RequestObserver
from node.telemetry.tracing import export_spans
from tests.support.gateway.traces import PARENT_ID, TRACE_ID, TRACEPARENT, otlp_collector


def config(endpoint: str) -> Config:
    telemetry = TelemetryConfig(otlp_endpoint=endpoint, trace_ratio=1.0)
    return Config(node=NodeConfig(region="eu", name="eu-1"), telemetry=telemetry)


def request(status: int, header: str = "") -> RequestRecord:
    span = tracing.sample(header.encode(), may_start_trace=True)
    return RequestRecord("r-1", "GET", "blob", status, 1.5, 0, 1000, "team/app", "127.0.0.1", span)


def test_sampled_requests_are_exported_and_logged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.telemetry.tracing.FLUSH_SECONDS", 60.0)
    log = tmp_path / "log"
    started_ns = time.time_ns()
    with otlp_collector() as (url, received), log.open("wb") as file, export_spans("gateway-0", config(url)):
        observe = RequestObserver("gateway-0", TelemetryConfig(), descriptor=file.fileno())
        for record in (request(404), request(503, TRACEPARENT), request(200, TRACEPARENT[:-1] + "0")):
            observe(record)
        observe.close()
    root, child = received
    trace_ids = [json.loads(line).get("trace_id") for line in log.read_text().splitlines()]
    assert trace_ids == [root.span.trace_id.hex(), TRACE_ID, None]
    assert (root.span.name, root.span.kind, root.span.parent_span_id) == ("GET blob", Span.SPAN_KIND_SERVER, b"")
    assert started_ns <= root.span.start_time_unix_nano < root.span.end_time_unix_nano <= time.time_ns()
    assert (child.span.trace_id.hex(), child.span.parent_span_id.hex()) == (TRACE_ID, PARENT_ID)
    assert (root.span.status.code, child.span.status.code) == (Status.STATUS_CODE_UNSET, Status.STATUS_CODE_ERROR)
    expected = {
        "service.name": "meridian",
        "service.version": RELEASE,
        "service.instance.id": "eu-1/gateway-0",
        "cloud.region": "eu",
        "host.name": "eu-1",
        "http.response.status_code": 503,
        "error.type": "503",
        "meridian.request_id": "r-1",
    }
    assert expected.items() <= child.attributes.items()


def test_silent_collector_delays_neither_requests_nor_shutdown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.telemetry.tracing.EXPORT_SECONDS", 60.0)
    monkeypatch.setattr("node.telemetry.tracing.FLUSH_SECONDS", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        with export_spans("gateway-0", config(f"http://127.0.0.1:{silent.getsockname()[1]}")):
            started_at = clock.monotonic()
            with tracing.child_span("work", TRACEPARENT):
                pass
        assert clock.monotonic() - started_at < 20
        silent.settimeout(60)
        with silent.accept()[0] as connection:  # Let the exporter's thread finish.
            connection.recv(65536)
            connection.sendall(b"HTTP/1.0 200 OK\r\n\r\n")
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(65536):
                pass
    assert tracing.settings.tracer is None


def test_standard_variable_names_the_service(monkeypatch) -> None:
    monkeypatch.setenv("OTEL_SERVICE_NAME", "registry-prod")
    with otlp_collector() as (url, received), export_spans("gateway-0", config(url)):
        RequestObserver("gateway-0", TelemetryConfig(access_log=False))(request(404))
    assert received[0].attributes["service.name"] == "registry-prod"
