"""The identity of the store in a bucket, its maintenance lease, and its cached listing."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from bench.harness.s3_server import SeaweedServer
from consensus.model.policy import ReplicationPolicy, ReplicationRule
from consensus.system import clock
from node.cluster.this_member import ThisMember
from node.storage.bucket.identity import MAX_CLOCK_SKEW_SECONDS, resolve_store_id
from node.storage.bucket.lease import MaintenanceLease
from replication.stores import InvalidStore, StoreUnavailable
from tests.support.content import typed_digest
from tests.support.gateway.node import in_process_node
from tests.support.storage.buckets import RACING_WRITERS, BucketStores, connected
from tests.support.storage.faulty_s3 import faulty_s3_proxy
from tests.support.storage.suite import push, stored_digests

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]  # The timeout allows for a busy machine.

CLUSTER, OTHER = "1" * 32, "2" * 32


@pytest.fixture
def buckets(s3_server: SeaweedServer, tmp_path: Path) -> Iterator[BucketStores]:
    with BucketStores(s3_server, tmp_path / "node") as buckets:
        yield buckets


def test_concurrent_starts_agree_on_one_store_id(buckets: BucketStores, tmp_path: Path) -> None:
    record_files = [tmp_path / f"note-{number // 2}" for number in range(RACING_WRITERS)]  # Two processes per node.
    with ThreadPoolExecutor(len(record_files)) as threads:
        found = {
            *threads.map(lambda record_file: resolve_store_id(buckets.s3, record_file, CLUSTER, "eu"), record_files)
        }
    assert len(found) == 1
    assert {record_file.read_text().split()[0] for record_file in record_files} == found
    assert resolve_store_id(buckets.s3, record_files[0], CLUSTER, "eu") in found


def test_unreachable_bucket_resolves_to_the_recorded_store_id(
    s3_server: SeaweedServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.storage.bucket.s3.ATTEMPTS", 1)  # Skip the backoff between retries.
    with (
        faulty_s3_proxy(s3_server.endpoint) as proxy,
        BucketStores(s3_server, tmp_path / "node", endpoint=proxy.endpoint) as buckets,
    ):
        found = resolve_store_id(buckets.s3, tmp_path / "note", CLUSTER, "eu")
        proxy.is_down = True
        assert resolve_store_id(buckets.s3, tmp_path / "note", CLUSTER, "eu") == found
        with pytest.raises(StoreUnavailable):
            resolve_store_id(buckets.s3, tmp_path / "other-node", CLUSTER, "eu")
        with (
            BucketStores(s3_server, tmp_path / "node", endpoint=proxy.endpoint) as others,
            pytest.raises(StoreUnavailable),
        ):
            resolve_store_id(others.s3, tmp_path / "note", CLUSTER, "eu")  # The record is for a different prefix.


def test_service_without_conditional_writes_is_rejected(
    buckets: BucketStores, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = buckets.s3.call

    async def unconditional_call(operation: str, **parameters: Any) -> dict[str, Any]:
        parameters.pop("IfNoneMatch", None)
        return await call(operation, **parameters)

    monkeypatch.setattr(buckets.s3, "call", unconditional_call)
    for name in ("first", "second"):
        with pytest.raises(InvalidStore, match="does not support conditional writes"):
            resolve_store_id(buckets.s3, tmp_path / name, CLUSTER, "eu")


def test_call_on_a_closed_connection_fails_without_blocking(buckets: BucketStores) -> None:
    with connected(buckets.config) as s3:
        s3.close()
        with pytest.raises(StoreUnavailable):
            s3.wait(s3.call("list_objects_v2"))


def test_bucket_of_another_cluster_or_region_is_rejected(buckets: BucketStores, tmp_path: Path) -> None:
    resolve_store_id(buckets.s3, tmp_path / "note", CLUSTER, "eu")
    with pytest.raises(InvalidStore, match="holds the blobs of cluster 1"):
        resolve_store_id(buckets.s3, tmp_path / "other-cluster", OTHER, "eu")
    with pytest.raises(InvalidStore, match="is the store of region eu"):
        resolve_store_id(buckets.s3, tmp_path / "other-region", CLUSTER, "us")


def test_invalid_store_marker_is_rejected(buckets: BucketStores, tmp_path: Path) -> None:
    key = f"{buckets.config.prefix}STORE"
    for content in (b"notes", b""):
        buckets.s3.wait(buckets.s3.call("put_object", Key=key, Body=content))
        with pytest.raises(InvalidStore, match="not a valid Meridian store marker"):
            resolve_store_id(buckets.s3, tmp_path / "note", CLUSTER, "eu")


def test_excessive_clock_skew_is_reported(s3_server: SeaweedServer, tmp_path: Path) -> None:
    with (
        faulty_s3_proxy(s3_server.endpoint) as proxy,
        BucketStores(s3_server, tmp_path / "node", endpoint=proxy.endpoint) as buckets,
    ):
        proxy.ahead_seconds = int(MAX_CLOCK_SKEW_SECONDS) + 60
        with pytest.raises(InvalidStore, match="the clock of this machine differs from the service's clock by"):
            resolve_store_id(buckets.s3, tmp_path / "note", CLUSTER, "eu")


def test_one_node_holds_the_maintenance_lease_until_it_expires(buckets: BucketStores) -> None:
    def is_held(name: str, *, ttl_seconds: float = 300.0) -> bool:
        return buckets.s3.wait(MaintenanceLease(buckets.s3, name, ttl_seconds=ttl_seconds).is_held())

    assert [is_held("a"), is_held("b"), is_held("a")] == [True, False, True]
    assert is_held("b", ttl_seconds=-60)  # With a negative TTL, the lease of "a" has expired.
    assert [is_held("a"), is_held("b")] == [False, True]


async def test_contains_uses_the_listing_and_queries_unlisted_blobs(buckets: BucketStores) -> None:
    stores, store = buckets.stores(), buckets.store()
    listed = await push(stores, b"listed")
    assert await stored_digests(store) == {listed}
    late = await push(stores, b"late")
    for digest in (listed, late):
        assert await asyncio.to_thread(store.contains, digest)
    assert not await asyncio.to_thread(store.contains, typed_digest(b"absent"))
    await store.delete(listed)
    assert not await asyncio.to_thread(store.contains, listed)


@pytest.fixture
def list_requests(buckets: BucketStores, monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """The parameters of each list request to the bucket."""
    call, list_requests = buckets.s3.call, []

    async def counting(operation: str, **parameters: Any) -> dict[str, Any]:
        if operation == "list_objects_v2":
            list_requests.append(parameters)
        return await call(operation, **parameters)

    monkeypatch.setattr(buckets.s3, "call", counting)
    return list_requests


async def test_replication_plan_asks_only_about_unlisted_blobs(
    buckets: BucketStores, tmp_path: Path, list_requests: list[Any]
) -> None:
    async with in_process_node(tmp_path / "pushed") as rig:
        for tag in ("v1", "v2", "v3"):
            await rig.push_image("team/app", tag, tag)
    await push(buckets.stores(), b"layer v1")
    await buckets.store().renew_listing()
    await push(buckets.stores(), b"layer v2")
    list_requests.clear()

    member = ThisMember("eu-1", "eu", state=tmp_path / "pushed" / "state", blobs=buckets.store(), replicator=None)
    plan = await member.plan(
        ReplicationPolicy(rules=(ReplicationRule(name="all", repositories=("**",), regions=("eu",)),))
    )
    assert (plan.blobs, plan.complete, len(list_requests)) == (2, True, 3)


async def test_listing_of_one_process_answers_the_others_without_requests(
    buckets: BucketStores, list_requests: list[Any]
) -> None:
    digests = [await push(buckets.stores(), b"blob %d" % number) for number in range(3)]
    other = buckets.store()
    assert not other.was_listed(digests[0])
    await buckets.store().renew_listing()

    list_requests.clear()
    assert all(map(other.was_listed, digests))
    assert not other.was_listed(typed_digest(b"absent"))
    assert list_requests == []


async def test_blob_that_this_node_removes_leaves_the_listing(buckets: BucketStores) -> None:
    digest = await push(buckets.stores(), b"content")
    store = buckets.store()
    await store.renew_listing()
    store.age_margin_seconds = -60
    assert store.remove_older_than([digest], clock.wall_ms() / 1000)
    assert not buckets.store().was_listed(digest)


async def test_redirects_of_one_blob_take_one_request_in_five_seconds(
    buckets: BucketStores, monkeypatch: pytest.MonkeyPatch
) -> None:
    digest = await push(buckets.stores(), b"content")
    now = clock.monotonic()
    monotonic = Mock(return_value=now)
    monkeypatch.setattr(clock, "monotonic", monotonic)
    store = buckets.store()
    call = AsyncMock(wraps=buckets.s3.call)
    monkeypatch.setattr(buckets.s3, "call", call)

    for elapsed_seconds, requests in ((0.0, 1), (4.9, 1), (5.0, 2)):
        monotonic.return_value = now + elapsed_seconds
        await asyncio.gather(*(store.presign_url(digest) for _ in range(150)))
        assert call.call_count == requests
