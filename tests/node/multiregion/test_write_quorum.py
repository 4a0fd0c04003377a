"""Tests of events that occur while a push is waiting for copies in other regions."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from typing import Any

import httpx
import pytest

from chaos.harness.images import IMAGE_MANIFEST, digest_of
from consensus.model.policy import ReplicationPolicy, ResidencyRule
from node.registry.durability.gate import DurabilityGate
from tests.support.gateway.cluster import REPOSITORY, ClusterNode, InProcessCluster
from tests.support.gateway.node import error_code, image
from tests.support.gateway.replication import (
    EMPTY,
    durable,
    push_manifest,
    put_manifest,
    set_policy,
    three_regions,
)
from tests.support.http_server import RawHttpClient, on_uvloop
from tests.support.waiting import until

pytestmark = pytest.mark.e2e


@asynccontextmanager
async def waiting_push(
    region: ClusterNode, content: bytes, reference: str = "v1"
) -> AsyncIterator[asyncio.Task[httpx.Response]]:
    """Start a manifest push, and yield its task once it is waiting for copies."""
    gate = region.services.remote.durability
    assert isinstance(gate, DurabilityGate)
    push_task = asyncio.create_task(put_manifest(region, content, reference))
    try:
        await until(lambda: gate._pushes.used)
        yield push_task
    finally:
        push_task.cancel()
        await asyncio.gather(push_task, return_exceptions=True)


@pytest.mark.e2e  # Detecting the failure takes several seconds.
@on_uvloop
async def test_region_that_fails_during_push_does_not_count(cluster: InProcessCluster) -> None:
    """The region already has part of the image, and its state does not know the other blobs yet."""
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        first, second = b"was there before", b"not recorded yet"
        for content in (EMPTY, first, second):
            await eu.push(content)
        for content in (EMPTY, first):
            await us.record_blob(content, eu.store_id)
        await set_policy((eu, us, ap), durable())
        push_task = asyncio.create_task(put_manifest(eu, image(first, second)))
        assert await us.wait_for_blob(digest_of(first))
        await us.stop_peer_api()
        for content in (EMPTY, first, second):
            await ap.record_blob(content, eu.store_id)
        assert (await push_task).status_code == 201
        assert [await ap.has_blob(digest_of(content)) for content in (EMPTY, first, second)] == [True] * 3


@on_uvloop
async def test_region_denied_during_push_does_not_count(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An operator may shut a region down right after denying it. Here that region still has the old policy."""
    async with three_regions(cluster, durable()) as (eu, us, ap):
        layer = b"where it counts in the end"
        for content in (EMPTY, layer):
            await eu.push(content)
            await us.record_blob(content, eu.store_id)
        ensure_copies, answers = eu.registry._pushes._durability.ensure_copies, list[object]()  # type: ignore[union-attr]

        async def ensure_copies_then_change_policy(*arguments: Any) -> object:
            answers.append(await ensure_copies(*arguments))
            if len(answers) == 1:
                denial = ResidencyRule(repositories=("**",), denied_regions=("us",))
                await set_policy((eu, ap), durable(residency=(denial,)))
                for content in (EMPTY, layer):
                    await ap.record_blob(content, eu.store_id)
            return answers[-1]

        monkeypatch.setattr(eu.registry._pushes._durability, "ensure_copies", ensure_copies_then_change_policy)
        await push_manifest(eu, image(layer))
        assert await ap.has_blob(digest_of(layer))


@on_uvloop
async def test_late_push_does_not_overwrite_newer_tag(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client may have given up and pushed another manifest to the same tag."""
    monkeypatch.setattr("node.registry.manifest_push._LATE_SECONDS", 0.0)
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        for content in (EMPTY, b"slow"):
            await eu.push(content)
        await set_policy((eu, us, ap), durable())
        slow, quick = image(b"slow"), image()
        push_task = asyncio.create_task(put_manifest(eu, slow))
        gate = eu.services.remote.durability
        assert isinstance(gate, DurabilityGate)
        await until(lambda: gate._pushes.used)
        await us.record_blob(EMPTY, eu.store_id)
        await push_manifest(eu, quick)
        await us.record_blob(b"slow", eu.store_id)
        assert (await push_task).status_code == 503
        assert (await eu.client.get(f"/v2/{REPOSITORY}/manifests/v1")).content == quick
        await push_manifest(eu, slow)
        assert (await eu.client.get(f"/v2/{REPOSITORY}/manifests/v1")).content == slow


@on_uvloop
async def test_late_push_with_several_tags_changes_none_on_conflict(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.registry.manifest_push._LATE_SECONDS", 0.0)
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        for content in (EMPTY, b"old", b"one", b"two"):
            await eu.push(content)
        old, quick = image(b"old"), image()
        await push_manifest(eu, old, "old")
        await set_policy((eu, us, ap), durable())
        await us.record_blob(EMPTY, eu.store_id)
        for layer, one, other, before in ((b"one", "old", "new", 200), (b"two", "a", "b", 404)):
            slow = image(layer)
            async with waiting_push(eu, slow, f"{digest_of(slow)}?tag={one}&tag={other}") as push_task:
                await push_manifest(eu, quick, other)
                await us.record_blob(layer, eu.store_id)
                assert (await push_task).status_code == 503
            assert (await eu.client.get(f"/v2/{REPOSITORY}/manifests/{other}")).content == quick
            assert (await eu.client.get(f"/v2/{REPOSITORY}/manifests/{one}")).status_code == before


@on_uvloop
async def test_half_closed_client_receives_response(cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """To the server, a half-closed connection looks like one whose client has disconnected."""
    monkeypatch.setattr("node.http.server.MAX_SWEEP_SECONDS", 0.1)
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        for content in (EMPTY, b"there in the end"):
            await eu.push(content)
        await us.record_blob(EMPTY, eu.store_id)
        await set_policy((eu, us, ap), durable())
        manifest = image(b"there in the end")
        lines = [f"PUT /v2/{REPOSITORY}/manifests/v1 HTTP/1.1", "Host: here", f"Content-Type: {IMAGE_MANIFEST}"]
        with closing(RawHttpClient(*await asyncio.open_connection("127.0.0.1", eu.port))) as client:
            await client.send("\r\n".join([*lines, f"Content-Length: {len(manifest)}", "", ""]).encode(), manifest)
            client.writer.write_eof()
            # Two interim responses are enough for the server to detect a client that has disconnected.
            answers = [(await client.read_response()).status for _ in range(2)]
            await us.record_blob(b"there in the end", eu.store_id)
            while answers[-1] == 100:
                answers.append((await client.read_response()).status)
        assert {*answers} == {100, 201}


@pytest.mark.usefixtures("short_hold")
@on_uvloop
async def test_client_disconnect_cancels_waiting_push(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    monkeypatch.setattr("node.http.server.MAX_SWEEP_SECONDS", 0.1)
    monkeypatch.setattr("node.registry.durability.gate.MAX_WAITING", 1)
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        for content in (EMPTY, b"not there yet"):
            await eu.push(content)
        await us.record_blob(EMPTY, eu.store_id)
        await set_policy((eu, us, ap), durable(deadline_seconds=600))
        async with waiting_push(eu, image(b"not there yet")) as push_task:
            rejected = await put_manifest(eu, image(), "v2")
            assert (rejected.status_code, error_code(rejected)) == (429, "TOOMANYREQUESTS")
            push_task.cancel()

            async def is_slot_free() -> bool:
                return (await put_manifest(eu, image(), "v2")).status_code == 201

            await until(is_slot_free)
        assert "request_refused" not in caplog.messages  # The server must not send a 500 to a client that has left.
        assert (await eu.client.get(f"/v2/{REPOSITORY}/manifests/v1")).status_code == 404


@on_uvloop
async def test_push_waits_for_a_slot_until_an_earlier_one_ends(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.http.server.MAX_SWEEP_SECONDS", 0.1)
    monkeypatch.setattr("node.registry.durability.gate.MAX_WAITING", 1)
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        for content in (EMPTY, b"not there yet"):
            await eu.push(content)
        await us.record_blob(EMPTY, eu.store_id)
        await set_policy((eu, us, ap), durable(deadline_seconds=600))
        gate = eu.services.remote.durability
        assert isinstance(gate, DurabilityGate)
        async with waiting_push(eu, image(b"not there yet")) as first:
            second = asyncio.create_task(put_manifest(eu, image(), "v2"))
            await until(lambda: gate._pushes.waiting("127.0.0.1") == 1)
            first.cancel()
            assert (await second).status_code == 201


@on_uvloop
async def test_waiting_manifests_do_not_block_other_pushes(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.registry.durability.gate.MAX_WAITING_BYTES", 40_000)
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        for content in (EMPTY, b"not there yet"):
            await eu.push(content)
        await eu.push(EMPTY, "tools")
        await set_policy((eu, us, ap), durable(deadline_seconds=600))
        large = image(b"not there yet", annotations={"long": "x" * 6000})
        async with waiting_push(eu, large):
            rejected = await put_manifest(eu, large, "v2")
            assert (rejected.status_code, error_code(rejected)) == (429, "TOOMANYREQUESTS")
            url, headers = "/v2/tools/manifests/v1", {"content-type": IMAGE_MANIFEST}
            assert (await eu.client.put(url, content=image(), headers=headers)).status_code == 201


@on_uvloop
async def test_blob_deleted_during_push_is_not_relinked(cluster: InProcessCluster) -> None:
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        for content in (EMPTY, b"deleted", b"pending"):
            await eu.push(content)
        for content in (EMPTY, b"deleted"):
            await us.record_blob(content, eu.store_id)
        await set_policy((eu, us, ap), durable())
        async with waiting_push(eu, image(b"deleted", b"pending")) as push_task:
            assert await us.wait_for_blob(digest_of(b"deleted"))
            url = f"/v2/{REPOSITORY}/blobs/{digest_of(b'deleted')}"
            assert (await eu.client.delete(url)).status_code == 202
            await us.record_blob(b"pending", eu.store_id)
            rejected = await push_task
            assert (rejected.status_code, error_code(rejected)) == (400, "MANIFEST_BLOB_UNKNOWN")
            assert (await eu.client.get(url)).status_code == 404
