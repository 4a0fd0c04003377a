"""Warming a region of a real cluster under a bandwidth limit, from the console and the CLI, across restarts."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import pytest

from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from tests.support.cli import meridian
from tests.support.console.client import Document
from tests.support.content import noise
from tests.support.management import document
from tests.support.nodes import blobs_at, running_cluster
from tests.support.oci_client import push_layers
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def job(node: NodeProcess) -> dict[str, Any]:
    with suppress(httpx.TransportError):
        return dict(node.api("/regions/ap/warming").json())
    return {}


def submit(client: httpx.Client, page: httpx.Response, button: str, **changes: str) -> httpx.Response:
    form = next(form for form in Document(page).forms if form.button.startswith(button))
    return client.post(form.action, data=form.values | changes, follow_redirects=True)


def test_job_can_be_cancelled_and_survives_the_leader_and_its_own_region(tmp_path: Path) -> None:
    with running_cluster(tmp_path, "eu-1", "us-1", "ap-1", gateways=1, relayed=()) as cluster:
        eu, us, ap = cluster["eu-1"], cluster["us-1"], cluster["ap-1"]
        asyncio.run(cluster.move_leader("us-1"))
        eu.apply(document("BandwidthLimit", "slow", {"bytes_per_second": 256 * 1024, "classes": ["policy"]}))
        eu.api("/regions/ap/drain", {}).raise_for_status()
        layers = [noise(2_000_000, str(number)) for number in range(10)]
        with eu.client() as client:
            push_layers(client, "v1", *layers)
            client.get("/v2/team/app/manifests/v1").raise_for_status()

            form = client.get("/ui/operations/warming")
            preview = submit(client, form, "Preview", region="ap", like="eu", undrain="yes")
            assert "1 image with 19.1 MiB, of which ap lacks 19.1 MiB" in Document(preview).text
            submit(client, preview, "Warm")
            progress = eventually(lambda: (found := job(eu)["progress"]) and found["eta_seconds"] and found)
            assert progress["missing_bytes"] > 0
            assert "Cancelled" in Document(submit(client, client.get("/ui/operations/warming"), "Cancel")).text

        warm = ("region", "warm", "ap", "--like", "eu", "--undrain", "--json")
        assert json.loads(meridian(*warm, "--no-wait", cwd=eu.directory).stdout)["state"] == "running"
        started_ms = job(eu)["started_ms"]
        for name in ("us-1", "ap-1"):
            cluster[name].kill()
            asyncio.run(cluster.start(name))
        assert eu.api("/regions/ap/drain").json()["drained"]

        eventually(lambda: job(eu).get("progress"))
        eu.api("/resources/BandwidthLimit/slow", method="DELETE").raise_for_status()
        eventually(lambda: job(us).get("state") == "succeeded", 90)
        assert (job(us)["started_ms"], job(us)["undrained"]) == (started_ms, True)
        assert set(map(digest_of, layers)) <= blobs_at(ap)

        rule = {"repositories": ["**"], "regions": ["*"]}
        eu.apply(document("ReplicationRule", "everywhere", rule))
        eventually(lambda: eu.api("/regions/ap/drain", method="DELETE").json()["rules"]["is_complete"])
        assert "has everything" in meridian("region", "undrain", "ap", cwd=eu.directory).stdout
