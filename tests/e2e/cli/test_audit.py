"""The audit trail of a real cluster: queries across regions, the export over OTLP, and tampering with a member."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceRequest

from chaos.harness.images import digest_of
from chaos.harness.node import Settings
from node.config.schema import Config, NodeConfig
from tests.support.cli import meridian, succeeds
from tests.support.gateway.audit import tamper
from tests.support.nodes import running_cluster
from tests.support.oci_client import push_image
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def collector() -> Iterator[tuple[str, list[str]]]:
    """The URL of an OTLP receiver, and the event names of the logs that it has received."""
    names: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            request = ExportLogsServiceRequest.FromString(self.rfile.read(int(self.headers["content-length"])))
            names.extend(log.event_name for log in request.resource_logs[0].scope_logs[0].log_records)
            self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n")

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        yield f"http://127.0.0.1:{server.server_port}", names
        server.shutdown()


def test_audit_trail_of_two_regions(tmp_path: Path, collector: tuple[str, list[str]]) -> None:
    url, exported = collector
    settings: Settings = {"audit.otlp_endpoint": url}
    with running_cluster(
        tmp_path, "eu", "us", gateways=1, relayed=(), settings={"eu": settings, "us": settings}
    ) as pair:
        eu, us = pair["eu"], pair["us"]
        with eu.client() as client:
            digest = digest_of(push_image(client, "v1"))
        with us.client() as client:
            client.get("/v2/team/app/manifests/v1").raise_for_status()
        eventually(lambda: eu.api("/audit/records?types=manifest.pulled").json().get("items"))
        listed = succeeds(eu.directory, "audit", "list", "--repository", "team/*", "--type", "manifest.*", "--json")
        assert [(each["type"], each["region"], each["digest"]) for each in map(json.loads, listed.splitlines())] == [
            ("manifest.pushed", "eu", digest),
            ("manifest.pulled", "us", digest),
        ]
        eventually(lambda: "image.replicated" in exported)  # An event after the checkpoint would cause a warning.
        cursor = json.loads(succeeds(us.directory, "audit", "checkpoint"))["cursor"]
        eventually(lambda: {"manifest.pulled", "blob.pushed", "tag.set", "checkpoint.signed"} <= {*exported})

        tamper(Config(node=NodeConfig(data_dir=str(us.data_dir))), "UPDATE events SET actor = 'x' WHERE cursor = 2")
        result = meridian("audit", "verify", cwd=eu.directory)
        assert result.returncode == 1
        assert f"signed up to event {cursor}" in result.stdout
        assert result.stderr.startswith("meridian: us: event 2 was altered")
