"""Pushes under a write intent, while the log holds back the records of their blobs."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast
from unittest.mock import AsyncMock

import httpx
import pytest

from chaos.harness import oci
from chaos.harness.images import digest_of
from consensus.model.names import Digest, RepositoryName
from consensus.model.policy import RESIDENCY_KIND
from consensus.model.rules import QUOTA_KIND
from consensus.state.commands.blobs import DeleteBlob, MarkBlobs, RecordBlobs, SweepBlobs
from consensus.state.commands.images import PurgeImages
from consensus.state.commands.intents import RecordPendingBlobs
from consensus.state.commands.manifests import PutManifest
from consensus.state.read.intents import intents_on
from consensus.system import clock
from consensus.version import MAX_CLUSTER_VERSION
from node.features.placement.gc.erasure import BlobEraser
from node.features.placement.intents import controller
from node.features.placement.intents.controller import IntentController
from node.registry.checks import reader_of
from node.registry.intents import lookup, pending, writer
from node.registry.intents.holder import IntentHolder
from node.storage.base import NodeStore
from replication.stores import StoreUnavailable
from tests.support.consensus.images import resource
from tests.support.gateway.node import descriptor_for_digest, error_code, image
from tests.support.gateway.shared_log import SharedLogCluster, SharedLogMember, shared_log_cluster
from tests.support.waiting import until

APP = "team/app"
UNKNOWN = "sha256:" + "0" * 64


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SharedLogCluster]:
    monkeypatch.setattr(writer, "BATCH_SECONDS", 0.0)
    async with shared_log_cluster(tmp_path) as running:
        yield running


@pytest.fixture
async def ap(cluster: SharedLogCluster) -> SharedLogMember:
    """A member that holds an intent on APP, which has the empty config blob."""
    await cluster.members["ap"].upload(APP, b"{}")
    return cluster.members["ap"]


@pytest.fixture
async def layer(cluster: SharedLogCluster, ap: SharedLogMember) -> str:
    """The digest of a layer that `ap` has acknowledged, and that the log does not have."""
    digest = await ap.upload(APP, b"layer")
    await until(lambda: cluster.log.held)
    assert not is_linked(cluster, digest)
    return digest


def is_linked(cluster: SharedLogCluster, digest: str, repository: str = APP) -> bool:
    return (
        cluster.state.read_blocking(lambda txn: txn.blob(RepositoryName(repository), Digest.parse(digest))) is not None
    )


def open_intents(cluster: SharedLogCluster) -> int:
    return len(cluster.state.read_blocking(lambda txn: intents_on(txn, None)))


async def put_image(member: SharedLogMember, *layers: str, repository: str = APP) -> httpx.Response:
    return await member.send(oci.put_manifest(repository, "v1", image(*layers)))


def restarted_holder(cluster: SharedLogCluster, member: SharedLogMember) -> IntentHolder:
    """Return the holder of another process of the member, whose commands the log does not hold back."""
    holder = member.registry.intents.holder
    return IntentHolder(holder.member, holder.region, holder.records, holder.blobs, cluster.direct, holder.read_local)


@pytest.mark.e2e
async def test_push_of_40_layers_waits_for_two_writes(cluster: SharedLogCluster) -> None:
    ap = cluster.members["ap"]
    layers = []
    for content in (*(b"layer %d" % number for number in range(40)), b"{}"):
        assert await ap.head(APP, digest_of(content)) == 404
        layers.append(await ap.upload(APP, content))
        assert await ap.head(APP, layers[-1]) == 200
    assert (await put_image(ap, *layers[:40])).status_code == 201
    assert len(cluster.log.waiting_requests) == 2

    cluster.log.waiting_requests.clear()
    for digest in layers:
        assert (await ap.send(oci.mount_blob("team/copy", digest, APP))).status_code == 201
        assert await ap.head("team/copy", digest) == 200
    assert (await put_image(ap, *layers[:40], repository="team/copy")).status_code == 201
    assert len(cluster.log.waiting_requests) == 2


@pytest.mark.e2e
@pytest.mark.parametrize("name", ["ap", "us"])
@pytest.mark.parametrize("way", ["head", "get", "manifest", "mount", "mount from anywhere", "delete"])
async def test_every_member_sees_a_pending_blob(cluster: SharedLogCluster, layer: str, name: str, way: str) -> None:
    request, status = {
        "head": (oci.get_blob(APP, layer).as_head(), 200),
        "get": (oci.get_blob(APP, layer), 200),
        "manifest": (oci.put_manifest(APP, "v1", image(layer)), 201),
        "mount": (oci.mount_blob("team/copy", layer, APP), 201),
        "mount from anywhere": (oci.Request("POST", f"/v2/team/copy/blobs/uploads/?mount={layer}", 201), 201),
        "delete": (oci.delete_blob(APP, layer), 202),
    }[way]
    assert (await cluster.members[name].send(request)).status_code == status


async def test_pending_blob_is_in_no_other_repository(cluster: SharedLogCluster, layer: str) -> None:
    await cluster.members["ap"].upload("team/other", b"{}")
    assert [await member.head("team/other", layer) for member in cluster.members.values()] == [404] * 3


async def test_manifest_may_overtake_the_record_of_its_blob(
    cluster: SharedLogCluster, ap: SharedLogMember, layer: str
) -> None:
    cluster.log.overtakes = lambda command: isinstance(command, PutManifest)
    assert (await put_image(ap, layer)).status_code == 201


@pytest.mark.parametrize("pause_seconds", [0, 6], ids=["calm", "busy"])
async def test_parallel_uploads_and_their_manifest_take_two_entries(
    cluster: SharedLogCluster, monkeypatch: pytest.MonkeyPatch, pause_seconds: int
) -> None:
    """They are the first blob with the intent, and the manifest with the other blobs."""
    monkeypatch.setattr(writer, "BATCH_SECONDS", 3600.0)
    ap = cluster.members["ap"]
    await ap.upload("team/other", b"registers the member with the log")
    applied_before = cluster.state.applied()

    _, *layers = await asyncio.gather(*(ap.upload(APP, content) for content in (b"{}", b"1", b"2", b"3", b"4", b"5")))
    manifest_ms = clock.wall_ms() + 1000 * pause_seconds
    monkeypatch.setattr(clock, "wall_ms", lambda: manifest_ms)
    assert (await put_image(ap, *layers)).status_code == 201
    assert cluster.state.applied() - applied_before == 2
    holder = ap.registry.intents.holder
    assert not await holder.find(list(holder.records.intents()))


async def test_one_request_commits_the_whole_batch_except_for_a_superseded_record(
    cluster: SharedLogCluster, ap: SharedLogMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "BATCH_SECONDS", 3600.0)
    wanted, purged, other = [await ap.upload(APP, content) for content in (b"wanted", b"purged", b"other")]
    await cluster.direct.propose(PurgeImages(RepositoryName(APP), (), (Digest.parse(purged),)))

    assert await cluster.members["us"].head(APP, wanted) == 200
    assert [is_linked(cluster, digest) for digest in (purged, other)] == [False, True]


async def test_manifest_finds_a_pending_blob_whose_old_link_is_collected_during_the_push(
    cluster: SharedLogCluster, ap: SharedLogMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "BATCH_SECONDS", 3600.0)
    eu, us = cluster.members["eu"], cluster.members["us"]
    repository = RepositoryName(APP)
    config = Digest.parse(digest_of(b"{}"))
    await eu.upload(APP, b"opens an intent")
    applied = cluster.state.read_blocking(lambda txn: txn.applied)
    await cluster.direct.propose(MarkBlobs(repository, (config,), applied))
    await ap.upload(APP, b"{}")
    layer = await eu.upload(APP, b"layer")
    commit = lookup.IntentLookup.commit

    async def sweep_and_commit(*arguments: Any) -> Any:
        monkeypatch.setattr(lookup.IntentLookup, "commit", commit)
        await cluster.direct.propose(SweepBlobs(repository, (config,), before_ms=clock.wall_ms() + 60_000))
        assert not is_linked(cluster, str(config))
        return await commit(*arguments)

    monkeypatch.setattr(lookup.IntentLookup, "commit", sweep_and_commit)
    assert (await put_image(us, layer)).status_code == 201


async def test_size_of_a_pending_blob_is_checked(ap: SharedLogMember, layer: str) -> None:
    content = image(layer).replace(b'"size": 5', b'"size": 6').replace(b'"size":5', b'"size":6')
    assert error_code(await ap.send(oci.put_manifest(APP, "v1", content))) == "MANIFEST_INVALID"


@pytest.mark.parametrize("name", ["ap", "us"])
async def test_manifest_references_a_pending_blob_that_is_optional(
    cluster: SharedLogCluster, layer: str, name: str
) -> None:
    foreign = {**descriptor_for_digest(layer), "urls": ["https://example.com/layer"]}
    foreign["mediaType"] = "application/vnd.oci.image.layer.nondistributable.v1.tar"
    member = cluster.members[name]
    content = image().replace(b"[]", httpx.Request("PUT", "/", json=[foreign]).content)
    assert (await member.send(oci.put_manifest(APP, "v1", content))).status_code == 201
    assert (await member.send(oci.delete_blob(APP, layer))).status_code == 405


@pytest.mark.usefixtures("layer")
async def test_unreachable_holder_does_not_matter_for_foreign_layers(
    cluster: SharedLogCluster, ap: SharedLogMember
) -> None:
    ap.reachable = False
    eu = cluster.members["eu"]
    cluster.log.overtakes = lambda _: True
    await eu.upload(APP, b"{}")
    foreign = {**descriptor_for_digest(UNKNOWN), "urls": ["https://example.com/layer"]}
    content = image().replace(b"[]", httpx.Request("PUT", "/", json=[foreign]).content)
    assert (await eu.send(oci.put_manifest(APP, "v1", content))).status_code == 201


async def test_unreachable_holder_makes_the_client_push_again(
    cluster: SharedLogCluster, ap: SharedLogMember, layer: str
) -> None:
    ap.reachable = False
    eu = cluster.members["eu"]
    assert await eu.head(APP, layer) == 404
    for request in (oci.get_blob(APP, layer), oci.delete_blob(APP, layer), oci.put_manifest(APP, "v1", image(layer))):
        response = await eu.send(request)
        assert (response.status_code, error_code(response)) == (503, "UNAVAILABLE")
        assert "member ap" in response.text
    assert (await eu.send(oci.get_blob("team/other", layer))).status_code == 404

    cluster.log.overtakes = lambda _: True
    await eu.upload(APP, b"{}")
    await eu.upload(APP, b"layer")
    assert (await put_image(eu, layer)).status_code == 201


@pytest.mark.parametrize("way", ["get", "manifest", "mount from anywhere"])
async def test_holder_finds_its_records_while_its_state_lacks_the_intent(
    cluster: SharedLogCluster, layer: str, way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a power loss, a member answers the others before it has applied the log again."""
    monkeypatch.setattr(IntentHolder, "own_intents", lambda *_, **__: [])
    request = {
        "get": oci.get_blob(APP, layer),
        "manifest": oci.put_manifest(APP, "v1", image(layer)),
        "mount from anywhere": oci.Request("POST", f"/v2/team/copy/blobs/uploads/?mount={layer}", 201),
    }[way]
    assert (await cluster.members["us"].send(request)).status_code == request.success


async def test_frozen_holder_delays_only_one_check_for_a_blob(
    cluster: SharedLogCluster, ap: SharedLogMember, layer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    us = cluster.members["us"]
    ap.frozen = True
    monkeypatch.setattr(lookup, "OPTIONAL_SECONDS", 0.01)
    assert await us.head(APP, UNKNOWN) == 404
    monkeypatch.setattr(lookup, "OPTIONAL_SECONDS", 3600.0)
    async with asyncio.timeout(3):
        assert await us.head(APP, UNKNOWN) == 404

    ap.frozen = False
    await until(lambda: not us.registry.intents.lookup._probes)
    assert await us.head(APP, layer) == 200


@pytest.mark.parametrize("by_purge", [False, True])
async def test_late_record_does_not_undo_a_deletion(
    cluster: SharedLogCluster, ap: SharedLogMember, layer: str, by_purge: bool
) -> None:
    holder = restarted_holder(cluster, ap)
    (record,) = await holder.find(list(holder.records.intents()))
    await holder.proposer.propose(RecordPendingBlobs((record.pending,)))  # The file stays, as after a crash.
    digest = Digest.parse(layer)
    repository = RepositoryName(APP)
    await cluster.direct.propose(PurgeImages(repository, (), (digest,)) if by_purge else DeleteBlob(repository, digest))

    assert await ap.head(APP, layer) == 404
    assert (await ap.send(oci.get_blob(APP, layer))).status_code == 404
    assert not await holder.find(list(holder.records.intents()))
    assert not is_linked(cluster, layer)

    await ap.upload(APP, b"layer")
    assert (await put_image(ap, layer)).status_code == 201


async def test_intent_is_used_for_a_deleted_blob_only_once_its_deletion_is_stable(
    cluster: SharedLogCluster, ap: SharedLogMember, layer: str
) -> None:
    holder = restarted_holder(cluster, ap)
    (record,) = await holder.find(list(holder.records.intents()))
    blob = record.pending.blob
    repository = RepositoryName(APP)
    await cluster.direct.propose(RecordPendingBlobs((record.pending,)))
    await cluster.direct.propose(RecordBlobs(RepositoryName("team/other"), record.pending.store, (blob,)))
    deletion = await cluster.direct.propose(DeleteBlob(repository, Digest.parse(layer)))
    observed = []

    async def confirm(query: Any) -> Any:
        return await holder.read_local(lambda txn: (query(txn), observed.append(txn.mod_index))[0])

    intents = writer.IntentWriter(holder, cast("Any", None), confirm, lambda _: None, lambda: False)
    assert await intents.stable_intent(repository, blob.digest)
    assert observed == [deletion.index]


@pytest.mark.parametrize("name", ["ap", "us"])
async def test_manifest_fails_with_the_reason_for_a_refused_record(
    cluster: SharedLogCluster, layer: str, name: str
) -> None:
    await cluster.direct.propose(resource(QUOTA_KIND, "team", max_metadata_bytes=1))
    response = await put_image(cluster.members[name], layer)
    assert (response.status_code, error_code(response)) == (403, "DENIED")
    assert "quota of project team exceeded" in response.text
    assert not is_linked(cluster, layer)


@pytest.mark.parametrize("regions", [{"denied_regions": ["eu"]}, {"allowed_regions": ["ap", "eu", "us"]}])
async def test_pending_mount_does_not_escape_a_new_residency_rule(
    cluster: SharedLogCluster, ap: SharedLogMember, regions: dict[str, list[str]]
) -> None:
    await ap.upload("hr/payroll", b"{}")
    secret = await ap.upload("hr/payroll", b"secret")
    assert (await put_image(ap, secret, repository="hr/payroll")).status_code == 201
    assert (await ap.send(oci.mount_blob(APP, secret, "hr/payroll"))).status_code == 201
    await cluster.direct.propose(resource(RESIDENCY_KIND, "hr", repositories=["hr/**"], **regions))

    response = await put_image(ap, secret)
    assert response.status_code == 403
    assert "ResidencyRule hr" in response.text
    assert not is_linked(cluster, secret)


async def test_mount_is_proposed_without_waiting_for_a_manifest(
    cluster: SharedLogCluster, ap: SharedLogMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    await ap.upload("team/base", b"{}")
    base = await ap.upload("team/base", b"base")
    assert (await put_image(ap, base, repository="team/base")).status_code == 201

    monkeypatch.setattr(writer, "BATCH_SECONDS", 3600.0)
    assert (await ap.send(oci.mount_blob(APP, base, "team/base"))).status_code == 201

    def is_mounted() -> bool:
        cluster.log.release()
        return is_linked(cluster, base)

    await until(is_mounted)


async def test_mount_of_an_unreferenced_blob_waits_for_the_log(cluster: SharedLogCluster, ap: SharedLogMember) -> None:
    unreferenced = await ap.upload("team/other", b"unreferenced")
    assert (await ap.send(oci.mount_blob(APP, unreferenced, "team/other"))).status_code == 201
    assert is_linked(cluster, unreferenced)


async def test_blobs_beyond_the_limit_wait_for_the_log(
    cluster: SharedLogCluster, ap: SharedLogMember, layer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "MAX_PENDING_PER_SHARE", 1)
    assert is_linked(cluster, await ap.upload(APP, b"second"))


async def test_pending_blobs_use_quota(cluster: SharedLogCluster, ap: SharedLogMember) -> None:
    await cluster.direct.propose(resource(QUOTA_KIND, "team", max_bytes=100))
    statuses = [(await ap.send(oci.post_blob(APP, bytes([number]) * 90))).status_code for number in range(3)]
    assert statuses == [201, 201, 403]


async def test_blobs_wait_for_the_log_until_the_cluster_version_is_raised(
    cluster: SharedLogCluster, ap: SharedLogMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "FIRST_BLOB_VERSION", MAX_CLUSTER_VERSION + 1)
    assert is_linked(cluster, await ap.upload(APP, b"layer"))


async def test_store_keeps_a_blob_that_is_pending_at_another_member(
    cluster: SharedLogCluster, ap: SharedLogMember, layer: str, tmp_path: Path
) -> None:
    us = cluster.members["us"]
    eraser = BlobEraser(
        tmp_path, cast(NodeStore, us.blobs), cluster.direct, reader_of(cluster.state), us.registry.intents.lookup
    )
    ap.reachable = False
    with pytest.raises(StoreUnavailable, match="member ap"):
        await eraser.release([Digest.parse(layer)])

    ap.reachable = True
    releasing = asyncio.create_task(eraser.release([Digest.parse(layer), Digest.parse(UNKNOWN)]))
    await until(lambda: len(cluster.log.held) == 2)
    cluster.log.release()
    assert await releasing == [Digest.parse(UNKNOWN)]


async def test_restarted_member_commits_its_records_and_then_ends_its_intent(
    cluster: SharedLogCluster, ap: SharedLogMember, layer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    holder = restarted_holder(cluster, ap)
    await holder.end(list(holder.records.intents()))
    assert open_intents(cluster) == 1

    intents_controller = IntentController(holder)
    assert await intents_controller.run_round()
    assert is_linked(cluster, layer)
    assert open_intents(cluster) == 1

    monkeypatch.setattr(controller, "IDLE_SECONDS", 0.0)
    await intents_controller.run_round()
    assert open_intents(cluster) == 0
    assert not await intents_controller.run_round()


async def test_record_of_a_lost_upload_is_dropped(
    cluster: SharedLogCluster, ap: SharedLogMember, layer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pending, "_NEW_MS", 0)
    await ap.blobs.delete(Digest.parse(layer))
    await IntentController(restarted_holder(cluster, ap)).run_round()
    assert not is_linked(cluster, layer)


async def test_no_blob_is_acknowledged_early_while_its_intent_is_ending(
    cluster: SharedLogCluster, ap: SharedLogMember
) -> None:
    holder = restarted_holder(cluster, ap)
    holder.records.close_intents(list(holder.records.intents()))
    assert is_linked(cluster, await ap.upload(APP, b"layer"))
    await IntentController(holder).run_round()
    assert open_intents(cluster) == 0


async def test_leaving_member_ends_its_intents_at_once(cluster: SharedLogCluster, ap: SharedLogMember) -> None:
    await cluster.set_membership(leaving="ap")
    assert is_linked(cluster, await ap.upload(APP, b"layer"))
    await IntentController(restarted_holder(cluster, ap)).run_round()
    assert open_intents(cluster) == 0


async def test_file_of_a_removed_record_is_reused_and_never_stands_for_its_old_blob(
    cluster: SharedLogCluster, ap: SharedLogMember, layer: str
) -> None:
    records = ap.registry.intents.holder.records
    (old,) = records.find(records.intents())
    inode = os.stat(old.path).st_ino
    records.remove([old])
    await ap.upload(APP, b"next")
    (new,) = records.find(records.intents())
    assert os.stat(new.path).st_ino == inode

    os.link(new.path, old.path)  # A power loss brings the old name back.
    assert records.find(records.intents(), [Digest.parse(layer)]) == []
    assert records.find(records.intents()) == [new]


@pytest.mark.parametrize(
    "rule",
    [
        resource(RESIDENCY_KIND, repositories=["team/**"], allowed_regions=["eu"]),
        resource(QUOTA_KIND, "team", max_bytes=1),
        resource(QUOTA_KIND, "team", max_metadata_bytes=1),
    ],
    ids=["residency", "bytes", "metadata"],
)
async def test_new_rule_applies_to_the_next_request_of_an_upload(
    cluster: SharedLogCluster, ap: SharedLogMember, rule: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.registry.unrestricted.KEEP_SECONDS", 3600.0)
    await cluster.direct.propose(resource(QUOTA_KIND, "other", max_bytes=1))
    started = await ap.send(oci.start_upload(APP))
    await cluster.direct.propose(rule)
    finished = await ap.send(oci.finish_upload(started.headers["location"], digest_of(b"layer"), b"layer"))
    assert finished.status_code == 403


@pytest.mark.parametrize("name", ["ap", "us"])
async def test_records_of_a_repository_are_committed_before_its_rename(
    cluster: SharedLogCluster, ap: SharedLogMember, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "BATCH_SECONDS", 3600.0)
    digest = await ap.upload(APP, b"layer")
    committing = asyncio.create_task(
        cluster.members[name].registry.intents.lookup.commit_repository(RepositoryName(APP))
    )
    await until(lambda: cluster.log.held)
    cluster.log.release()
    await committing
    assert is_linked(cluster, digest)


async def test_lookups_of_a_busy_member_share_one_request_and_miss_nothing(
    cluster: SharedLogCluster, ap: SharedLogMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "BATCH_SECONDS", 600.0)
    digest = await ap.upload(APP, b"layer")
    eu = cluster.members["eu"]
    lookups = eu.registry.intents.lookup
    monkeypatch.setattr(lookup, "OPTIONAL_BATCH_SECONDS", 0.05)
    monkeypatch.setattr(lookups, "_is_busy", lambda _: True)
    monkeypatch.setattr(lookups, "_ask", ask := AsyncMock(side_effect=lookups._ask))

    heads = asyncio.gather(*(eu.head(APP, name) for name in (UNKNOWN, digest, UNKNOWN)))
    await until(lambda: cluster.log.held)
    cluster.log.release()
    assert await heads == [404, 200, 404]
    assert ask.await_count == 1


async def test_many_pulls_of_missing_blobs_share_their_requests_and_miss_nothing(
    cluster: SharedLogCluster, ap: SharedLogMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "BATCH_SECONDS", 600.0)
    pending = Digest.parse(await ap.upload(APP, b"layer"))
    lookups = cluster.members["eu"].registry.intents.lookup
    repository = RepositoryName(APP)
    monkeypatch.setattr(lookup, "BATCH_SECONDS", 0.01)
    monkeypatch.setattr(lookup, "MAX_SINGLE_LOOKUPS", 0)
    monkeypatch.setattr(lookups, "_confirm", AsyncMock(side_effect=cluster.state.read_blocking))
    monkeypatch.setattr(lookups, "_ask", ask := AsyncMock(side_effect=lookups._ask))

    def read(digest: Digest) -> Any:
        return lookups.read(lambda txn: txn.blob(repository, digest), [repository], digest)

    reads = asyncio.gather(*(read(digest) for digest in [Digest.parse(UNKNOWN)] * 299 + [pending]))
    await until(lambda: cluster.log.held)
    cluster.log.release()
    assert [view is not None for view in await reads] == [False] * 299 + [True]
    assert ask.await_count == 1
