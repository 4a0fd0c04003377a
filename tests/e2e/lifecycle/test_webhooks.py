"""Three real regions deliver webhooks to real receivers, through failures of the leader and of the receivers."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest
from standardwebhooks import Webhook

from chaos.harness.cluster import ProcessCluster
from chaos.harness.node import NodeProcess
from tests.support.cli import fails, succeeds
from tests.support.lifecycle.receiver import SECRET, WebhookReceiver, running_receiver
from tests.support.lifecycle.webhooks import webhook
from tests.support.nodes import blobs_at, running_cluster, set_policy, wait_until_ready
from tests.support.oci_client import push_layers
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

REGIONS = ("eu", "us", "ap")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    settings = {name: {"outbound.allowed_networks": ["127.0.0.1/32"]} for name in REGIONS}
    with running_cluster(tmp_path_factory.mktemp("webhooks"), *REGIONS, gateways=1, settings=settings) as running:
        yield running


def push(node: NodeProcess, repository: str, *tags: str) -> set[str]:
    """Push an image with two layers of its own under each tag, and return the digests of the layers."""
    with node.client() as client:
        layers = {tag: [f"{repository}:{tag} {number}".encode() for number in range(2)] for tag in tags}
        return {digest for tag in tags for digest in push_layers(client, tag, *layers[tag], repository=repository)}


def status(node: NodeProcess, name: str) -> dict[str, Any]:
    return next((each for each in node.api("/webhooks").json().get("items", ()) if each["name"] == name), {})


def verified(*receivers: WebhookReceiver) -> list[dict[str, Any]]:
    """Verify every request, and return the first copy of each accepted event."""
    events: dict[str, dict[str, Any]] = {}
    for request in (each for receiver in receivers for each in list(receiver.requests)):
        event = Webhook(SECRET).verify(request.body, request.headers)
        if request.status // 100 == 2:
            assert events.setdefault(request.headers["webhook-id"], event)["source"] == event["source"]
    return [*events.values()]


def test_slow_receiver_delays_neither_pushes_nor_other_webhooks(cluster: ProcessCluster) -> None:
    node, tags = cluster["eu"], [f"v{number}" for number in range(5)]
    with running_receiver() as slow, running_receiver() as fast:
        slow.gate.clear()
        node.apply(
            webhook(slow.url, "slow", repositories=["race"], timeout="1m"),
            webhook(fast.url, "swift", repositories=["race"]),
        )
        push(node, "race", tags[0])
        eventually(lambda: slow.requests)
        push(node, "race", *tags[1:])
        eventually(lambda: len(verified(fast)) == len(tags))
        assert len(slow.requests) == 1  # All of that happened during its first request.
        slow.gate.set()
        eventually(lambda: [each["data"]["tag"] for each in verified(slow)] == tags)


def test_image_is_reported_once_per_region_after_its_blobs_arrive(cluster: ProcessCluster) -> None:
    set_policy(cluster["eu"], rules=[{"name": "ship", "repositories": ["ship"], "regions": ["us"]}])
    cluster["eu"].apply({"kind": "DurabilityRule", "name": "ship", "spec": {"repositories": ["ship"], "copies": 1}})
    stored: dict[str, set[str]] = {}

    def reports() -> list[tuple[str, str]]:
        return sorted((each["data"]["tag"], each["data"]["region"]) for each in verified(receiver))

    with running_receiver() as receiver:
        receiver.observe = lambda event: stored.setdefault(region := event["data"]["region"], blobs_at(cluster[region]))
        cluster["eu"].apply(webhook(receiver.url, "replicated", events=["image.replicated"], repositories=["ship"]))
        layers = sorted(push(cluster["eu"], "ship", "v1"))
        eventually(lambda: reports() == [("v1", "eu"), ("v1", "us")])
        assert not blobs_at(cluster["ap"]) & set(layers)
        with cluster["ap"].client() as client:
            for digest in layers:
                client.get(f"/v2/ship/blobs/{digest}").raise_for_status()
            eventually(lambda: len(reports()) >= 3)
            manifest = client.get("/v2/ship/manifests/v1")
            headers = {"content-type": manifest.headers["content-type"]}
            client.put("/v2/ship/manifests/v2", content=manifest.content, headers=headers).raise_for_status()
        eventually(lambda: len(reports()) >= 6)
        assert reports() == [(tag, region) for tag in ("v1", "v2") for region in sorted(REGIONS)]
    assert all(stored[region] >= set(layers) for region in REGIONS)


def test_receiver_gets_every_event_in_order_across_leader_kills_and_its_own_downtime(cluster: ProcessCluster) -> None:
    def kill_leader_while_pushing(round_name: str) -> None:
        leader = asyncio.run(cluster.leader())
        survivor = next(node for name, node in cluster.nodes.items() if name != leader)
        push(survivor, "ordered", *(f"{round_name}-before-{number}" for number in range(8)))
        cluster[leader].kill()
        push(survivor, "ordered", *(f"{round_name}-after-{number}" for number in range(4)))
        cluster[leader].start()
        wait_until_ready(cluster[leader])

    def attempts() -> list[dict[str, Any]]:
        return list(node.api("/webhooks/ordered/deliveries").json().get("items", ()))

    node = cluster["eu"]
    with ExitStack() as stack:
        with running_receiver() as first:
            node.apply(webhook(first.url, "ordered", events=[], max_backoff="0.1s"))
            start = status(node, "ordered")["cursor"]
            kill_leader_while_pushing("up")
            eventually(lambda: any(each.get("subject") == "ordered:up-after-3" for each in first.accepted()))
            first.status = 503  # This applies to a connection that outlives the server.
        kill_leader_while_pushing("down")
        # Ten minutes are about 15 pauses with the default settings. This waits for more than 50.
        eventually(lambda: sum("cannot connect" in each["error"] for each in attempts()) > 50)
        assert status(node, "ordered")["state"] == "failing"
        leader = cluster[asyncio.run(cluster.leader())]
        assert 'meridian_webhook_failing_seconds{webhook="ordered"}' in leader.admin("/metrics").text
        second = stack.enter_context(running_receiver(first.server_port))
        kill_leader_while_pushing("back")
        expected = [each["cursor"] for each in node.api(f"/events?after={start}&limit=1000").json()["items"]]
        eventually(lambda: len(verified(first, second)) >= len(expected))
        events = verified(first, second)
    assert [each["data"]["cursor"] for each in events][: len(expected)] == expected
    assert sum(each["type"] == "tag.set" for each in events) == 36
    assert len({each["source"] for each in events}) == 1
    reports = [(each["subject"], each["data"]["region"]) for each in events if each["type"] == "image.replicated"]
    assert len(set(reports)) == len(reports) > 0


def test_commands_show_test_and_replay_a_webhook(cluster: ProcessCluster) -> None:
    node = cluster["us"]
    with running_receiver() as receiver:
        push(node, "cli", "v1")
        node.apply(webhook(receiver.url, "cli", repositories=["cli"]))
        assert "got 204" in succeeds(node.directory, "webhook", "test", "cli")
        assert (
            json.loads(succeeds(node.directory, "webhook", "replay", "cli", "--after", "0", "--json"))["name"] == "cli"
        )
        eventually(lambda: receiver.subjects() == ["Webhook/cli", "cli:v1"] and not status(node, "cli")["pending"])
        receiver.status = 500
        assert "returned 500" in fails(node.directory, 1, "webhook", "test", "cli")
    assert "cli:v1" in succeeds(node.directory, "webhook", "history", "cli")
    assert f"127.0.0.1:{receiver.server_port}" in succeeds(node.directory, "get", "webhooks")
