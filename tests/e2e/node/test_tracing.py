"""Traces that cross two real regions, as an OTLP collector receives them."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from dataclasses import dataclass

import httpx
import pytest

from chaos.harness.cluster import ProcessCluster
from chaos.harness.images import digest_of
from tests.support.gateway.traces import PARENT_ID, ReceivedSpan, otlp_collector
from tests.support.nodes import replication_status, running_cluster, set_policy
from tests.support.oci_client import push_blob, push_layers, retry_on_503
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


@dataclass
class TracedCluster:
    """Two regions that export spans. Only us samples requests without a `traceparent`, and it samples all of them."""

    cluster: ProcessCluster
    received: list[ReceivedSpan]

    def paths(self, trace_id: str) -> set[str]:
        """Return the chain of ancestors of each span of the trace, as far as they have arrived."""
        spans = {each.span.span_id: each for each in [*self.received] if each.span.trace_id.hex() == trace_id}

        def path(each: ReceivedSpan) -> str:
            parent, label = spans.get(each.span.parent_span_id), f"{each.attributes['cloud.region']} {each.span.name}"
            return f"{path(parent)} > {label}" if parent else label

        return {path(each) for each in spans.values()}

    def wait_for(self, trace_id: str, *paths: str) -> None:
        eventually(lambda: {*paths} <= self.paths(trace_id))


@pytest.fixture(scope="module")
def traced(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TracedCluster]:
    with otlp_collector() as (url, received), pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "50")
        settings = {"eu": {"telemetry.otlp_endpoint": url, "telemetry.trace_ratio": 0}}
        directory = tmp_path_factory.mktemp("tracing")
        with running_cluster(directory, "eu", "us", gateways=1, relayed=(), settings=settings) as cluster:
            us = cluster["us"]
            us.configure({"telemetry.otlp_endpoint": url, "telemetry.trace_ratio": 1})
            us.signal(signal.SIGHUP)  # The reload must enable tracing in the replicator too.
            us.wait_for("node_reloaded")
            us.wait_for("gateway_stopped")
            yield TracedCluster(cluster, received)


def start_trace(client: httpx.Client) -> str:
    """Make the client's requests part of a new trace, and return its id."""
    trace_id = os.urandom(16).hex()
    client.headers["traceparent"] = f"00-{trace_id}-{PARENT_ID}-01"
    return trace_id


def test_cold_pull_is_one_trace(traced: TracedCluster) -> None:
    content, us = os.urandom(100_000), traced.cluster["us"]
    with traced.cluster["eu"].client() as client:
        path = f"/v2/team/app/blobs/{push_blob(client, content)}"
    with us.client() as client:
        response = retry_on_503(lambda: client.get(path))
    assert response.content == content
    request_id = response.headers["x-request-id"]
    (line,) = eventually(lambda: [each for each in us.events("request") if each["request_id"] == request_id])
    traced.wait_for(line["trace_id"], "us GET blob > us fetch blob > eu GET peer_blob")


def test_forwarded_upload_follows_the_decision_of_the_first_member(traced: TracedCluster) -> None:
    with traced.cluster["eu"].client() as eu, traced.cluster["us"].client() as us:
        location = httpx.URL(retry_on_503(lambda: us.post("/v2/new/app/blobs/uploads/")).headers["location"]).path
        assert retry_on_503(lambda: eu.get(location, headers={"x-request-id": "unsampled"})).status_code == 204
        trace_id = start_trace(eu)
        response = retry_on_503(lambda: eu.put(location, params={"digest": digest_of(b"layer")}, content=b"layer"))
    assert response.status_code == 201
    traced.wait_for(trace_id, "eu PUT upload > us PUT upload > us commit RecordFirstBlob")
    assert "unsampled" not in [each.attributes.get("meridian.request_id") for each in traced.received]


def test_controllers_are_traced(traced: TracedCluster) -> None:
    def traced_processes() -> list[object]:
        rounds = [received for received in traced.received if received.span.name.startswith("controller ")]
        return [received.attributes["service.instance.id"] for received in rounds]

    eventually(lambda: any(str(process).endswith("/maintenance") for process in traced_processes()))


def test_durable_push_is_one_trace(traced: TracedCluster) -> None:
    eu = traced.cluster["eu"]
    set_policy(eu, durability=[{"repositories": ["durable/*"], "copies": 2, "wait_on_push": True}])
    eventually(lambda: replication_status(eu)["members"])  # eu announces uploads only to members that it knows.
    with eu.client() as client:
        trace_id = start_trace(client)
        push_layers(client, "v1", os.urandom(200_000), repository="durable/app")
    traced.wait_for(trace_id, "eu PUT upload > eu copy upload", "eu PUT manifest > eu commit PutCopiedManifest")

    with eu.client() as client:
        trace_id = start_trace(client)
        push_layers(client, "v2", os.urandom(2_000_000), repository="durable/app")
    eventually(lambda: any(path.endswith("eu copy upload > us POST keep") for path in traced.paths(trace_id)))
