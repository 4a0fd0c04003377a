"""Tests for the registry service below the HTTP layer, mainly with concurrent writes by other clients."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from dataclasses import replace
from itertools import cycle
from pathlib import Path

import msgspec
import pytest

from consensus.errors import LogFull
from consensus.model.manifest import OCI_MANIFEST, parse_manifest
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.policy import DurabilityRule, ReplicationPolicy, ResidencyRule
from consensus.proposer import ProposalChannel, Proposer
from consensus.state.commands.base import SYSTEM, Actor, Command, CommandResult
from consensus.state.commands.blobs import MarkBlobs, RecordBlobs, SweepBlobs
from consensus.state.commands.manifests import DeleteTag, PutManifest, StageContent
from consensus.state.read.view import StateReader
from consensus.system import clock
from node.cluster.settings import ClusterSettings
from node.config.schema import Config
from node.errors import BlobUnknown, ManifestUnknown, OutcomeUnknown, RegionDenied, StateUnconfirmed, TagConflict
from node.registry.conditions import ANYTHING, UNCONDITIONAL, Condition
from node.registry.manifest_push import ManifestPush
from node.registry.purposes import CONTINUATION
from replication.stores import BlobReader
from tests.support.content import single_chunk, typed_digest
from tests.support.gateway.controllers import watching
from tests.support.gateway.policy import replace_policy, write_grace_period
from tests.support.registries import (
    APP,
    PLAIN_MEDIA_TYPE,
    V1,
    Unconfirmed,
    make_registry,
    manifest_push,
    standalone_replica,
)


class InterferingChannel:
    """A proposal channel that can commit another client's command, chosen by a callback, before each proposal."""

    def __init__(self, channel: ProposalChannel, interfere: Callable[[Command], Command | None]) -> None:
        self._channel = channel
        self._interfere = interfere
        self._other: Proposer | None = None
        self.count = 0

    async def register(self, name: str) -> int:
        return await self._channel.register(name)

    async def propose(
        self, proposer: int, sequence: int, acknowledged: int, command: Command, actor: Actor = SYSTEM
    ) -> CommandResult:
        self._other = self._other or Proposer(self._channel, "other client")
        other_command = self._interfere(command)
        if other_command:
            self.count += 1
            await self._other.propose(other_command)
        return await self._channel.propose(proposer, sequence, acknowledged, command, actor)


class FullLogChannel:
    """A proposal channel to a log whose disk is full."""

    async def register(self, name: str) -> int:
        raise LogFull("no space left on device")

    async def propose(
        self, proposer: int, sequence: int, acknowledged: int, command: Command, actor: Actor = SYSTEM
    ) -> CommandResult:
        raise LogFull("no space left on device")


async def test_peer_request_waits_for_blob_that_is_about_to_be_recorded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a residency rule names the region, a blob may only be sent once a repository that is allowed there has it."""
    monkeypatch.setattr("node.registry.service.LINK_WAIT_SECONDS", 600.0)
    open_tasks = list[asyncio.Task[BlobReader]]()

    def open_before_commit(command: Command) -> None:
        if isinstance(command, RecordBlobs):
            open_tasks.append(asyncio.create_task(registry.open_local(command.blobs[0].digest, "us")))

    async with standalone_replica(tmp_path) as (replica, views), watching(replica, tmp_path / "state") as watch:
        registry = make_registry(InterferingChannel(replica, open_before_commit), views, watch=watch)
        policy = ReplicationPolicy(residency=(ResidencyRule(repositories=("hr/*",), denied_regions=("us",)),))
        await Proposer(replica, "operator").propose(replace_policy(views, policy))
        for content in (b"free", b"denied"):
            repository = APP if content == b"free" else RepositoryName("hr/payroll")
            await registry.uploads.push(CONTINUATION, repository, single_chunk(content), typed_digest(content))
        free, denied = open_tasks
        assert await (await free).read(0, 4) == b"free"
        with pytest.raises(RegionDenied):
            await denied
        with pytest.raises(RegionDenied, match="has no region"):
            await registry.open_local(typed_digest(b"denied"), "")
        monkeypatch.setattr("node.registry.service.LINK_WAIT_SECONDS", 0.05)
        with pytest.raises(RegionDenied):
            await registry.open_local(typed_digest(b"in no repository"), "us")


async def test_rejected_upload_does_not_count_against_limit(tmp_path: Path) -> None:
    async with standalone_replica(tmp_path) as (replica, views):
        config = msgspec.convert({"limits": {"uploads": 100}}, Config)
        registry = make_registry(replica, views, Unconfirmed(), config)
        for _ in range(config.limits.uploads + 1):
            with pytest.raises(StateUnconfirmed):
                await registry.uploads.begin(CONTINUATION, APP, "sha256")


async def test_condition_is_rechecked_when_tag_moves_concurrently(tmp_path: Path) -> None:
    """`If-Match: *` applies to the tag's value when the command is applied, not when it was proposed."""
    async with standalone_replica(tmp_path) as (replica, views):
        plain = make_registry(replica, views)
        await plain.push_manifest(APP, manifest_push(b"one"))
        others = [await plain.push_manifest(APP, manifest_push(f"other {n}".encode(), tag=Tag("o"))) for n in range(2)]
        moves = [move_tag_command(views, other.digest) for other in others]

        def interfere(command: Command) -> Command | None:
            return moves.pop() if isinstance(command, PutManifest) and moves else None

        channel = InterferingChannel(replica, interfere)
        pushed = await make_registry(channel, views).push_manifest(
            APP, manifest_push(b"mine", Condition(match=ANYTHING))
        )
        assert channel.count == 2
        assert (await plain.resolve(APP, V1)).digest == pushed.digest


def make_descriptor(digest: Digest, media_type: str) -> dict[str, object]:
    return {"mediaType": media_type, "digest": str(digest), "size": 7}


@pytest.mark.parametrize("media_type", [PLAIN_MEDIA_TYPE, OCI_MANIFEST])
async def test_optional_references_are_protected_from_collection_once_pushed(tmp_path: Path, media_type: str) -> None:
    """Blobs that a manifest does not require are still kept if the repository has them.

    Non-distributable layers are pushed for clients that cannot reach their URLs. For a manifest of an unknown type, the
    registry cannot determine which blobs are required.
    """
    config, layer, absent = (typed_digest(text) for text in (b"configs", b"content", b"distant"))
    foreign = "application/vnd.oci.image.layer.nondistributable.v1.tar"
    layers = [make_descriptor(layer, foreign), make_descriptor(absent, foreign)]
    manifest = {"schemaVersion": 2, "config": make_descriptor(config, "application/x"), "layers": layers}
    async with standalone_replica(tmp_path) as (replica, views):
        registry = make_registry(replica, views)
        await registry.uploads.push(CONTINUATION, APP, single_chunk(b"configs"), config)
        await registry.uploads.push(CONTINUATION, APP, single_chunk(b"content"), layer)
        pushed = ManifestPush(json.dumps(manifest).encode(), media_type, None, ())
        await registry.push_manifest(APP, pushed)
        collector = Proposer(replica, "collector")
        await collector.propose(MarkBlobs(APP, (config, layer), views.applied()))
        await registry.uploads.push(CONTINUATION, APP, single_chunk(b"distant"), absent)
        await collector.propose(MarkBlobs(APP, (absent,), views.applied()))
        await registry.push_manifest(APP, pushed)
        await collector.propose(SweepBlobs(APP, (config, layer, absent), clock.wall_ms()))
        assert not views.read_blocking(lambda txn: txn.missing(APP, (config, layer, absent), ()))


async def test_marked_blob_is_available_for_half_of_grace_period(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    digest, now_ms = typed_digest(b"content"), clock.wall_ms()
    monkeypatch.setattr(clock, "wall_ms", lambda: now_ms)
    async with standalone_replica(tmp_path) as (replica, views):
        registry = make_registry(replica, views)
        await registry.uploads.push(CONTINUATION, APP, single_chunk(b"content"), digest)
        await Proposer(replica, "collector").propose(MarkBlobs(APP, (digest,), views.applied()))
        half_ms = int(500 * ClusterSettings().gc_grace_seconds)
        monkeypatch.setattr(clock, "wall_ms", lambda: now_ms + half_ms - 1)
        await registry.require_available(APP, digest, 7)
        monkeypatch.setattr(clock, "wall_ms", lambda: now_ms + half_ms)
        with pytest.raises(BlobUnknown):
            await registry.require_available(APP, digest, 7)


async def test_marked_blob_is_unavailable_if_durability_wait_could_outlast_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    digest, now_ms = typed_digest(b"content"), clock.wall_ms()
    monkeypatch.setattr(clock, "wall_ms", lambda: now_ms)
    durable_policy = ReplicationPolicy(
        durability=(DurabilityRule(repositories=("**",), copies=2, wait_on_push=True, deadline_seconds=600),)
    )
    async with standalone_replica(tmp_path) as (replica, views):
        registry = make_registry(replica, views)
        await Proposer(replica, "operator").propose(write_grace_period(1000))
        await registry.uploads.push(CONTINUATION, APP, single_chunk(b"content"), digest)
        collector = Proposer(replica, "collector")
        await collector.propose(MarkBlobs(APP, (digest,), views.applied()))
        await collector.propose(replace_policy(views, durable_policy))
        monkeypatch.setattr(clock, "wall_ms", lambda: now_ms + 339_999)
        await registry.require_available(APP, digest, 7)
        monkeypatch.setattr(clock, "wall_ms", lambda: now_ms + 340_000)  # The blob can be swept 660 s later.
        with pytest.raises(BlobUnknown):
            await registry.require_available(APP, digest, 7)


def move_tag_command(views: StateReader, digest: Digest) -> PutManifest:
    """Return a command that points the tag V1 at an existing manifest."""
    found = views.read_blocking(lambda txn: txn.manifest(APP, digest))
    assert found
    facts = parse_manifest(found[1], PLAIN_MEDIA_TYPE).facts
    return PutManifest(APP, digest, len(found[1]), found[1], facts, (V1,), None, False)


async def test_retry_uses_tag_value_reported_by_log(tmp_path: Path) -> None:
    """The local state may be older than the conflict, so reading it again could return the same value forever."""
    async with standalone_replica(tmp_path) as (replica, views):
        plain = make_registry(replica, views)
        one, two = [(await plain.push_manifest(APP, manifest_push(text))).digest for text in (b"one", b"two")]
        moves: list[Command] = [DeleteTag(APP, V1, None), move_tag_command(views, one)]
        channel = InterferingChannel(
            replica, lambda command: moves.pop() if isinstance(command, PutManifest) and moves else None
        )
        with pytest.raises(TagConflict) as caught:
            await make_registry(channel, views).push_manifest(APP, manifest_push(b"mine", Condition(match=ANYTHING)))
        assert (caught.value.current, channel.count) == (None, 2)
        moves = [move_tag_command(views, one)]
        await plain.push_manifest(APP, manifest_push(b"two"))
        either = Condition(match=frozenset({two, Digest("sha256", "0" * 64)}))
        with pytest.raises(TagConflict) as caught:
            await make_registry(channel, views).push_manifest(APP, manifest_push(b"mine", either))
        assert caught.value.current == one


async def test_conditional_push_gives_up_if_tag_keeps_moving(tmp_path: Path) -> None:
    async with standalone_replica(tmp_path) as (replica, views):
        plain = make_registry(replica, views)
        digests = [(await plain.push_manifest(APP, manifest_push(text))).digest for text in (b"one", b"two")]
        one_and_two = cycle([move_tag_command(views, digest) for digest in digests])

        def interfere(command: Command) -> Command | None:
            return next(one_and_two) if isinstance(command, PutManifest) else None

        channel = InterferingChannel(replica, interfere)
        with pytest.raises(OutcomeUnknown):
            await make_registry(channel, views).push_manifest(APP, manifest_push(b"mine", Condition(match=ANYTHING)))
        assert (await plain.resolve(APP, V1)).digest in digests


async def test_static_condition_fails_without_retry(tmp_path: Path) -> None:
    async with standalone_replica(tmp_path) as (replica, views):
        plain = make_registry(replica, views)
        one = (await plain.push_manifest(APP, manifest_push(b"one"))).digest
        two = (await plain.push_manifest(APP, manifest_push(b"two"))).digest
        with pytest.raises(TagConflict) as caught:
            await plain.push_manifest(APP, manifest_push(b"mine", Condition(match=frozenset({one}))))
        assert caught.value.current == two
        with pytest.raises(TagConflict):
            await plain.delete_tag(APP, V1, Condition(match=frozenset({one})))
        await plain.delete_tag(APP, V1, Condition(match=frozenset({two})))
        with pytest.raises(ManifestUnknown):
            await plain.resolve(APP, V1)


LARGE = b"x" * 300_000


async def test_manifest_larger_than_command_is_staged_in_parts(tmp_path: Path) -> None:
    async with standalone_replica(tmp_path) as (replica, views):
        registry = make_registry(replica, views)
        pushes = [manifest_push(bytes([number]) + LARGE, tag=Tag(f"v{number}")) for number in range(5)]
        pushed = await asyncio.gather(*(registry.push_manifest(APP, item) for item in pushes))
        for each, item in zip(pushes, pushed, strict=True):
            assert (await registry.manifest(APP, item.digest))[1] == each.content


async def test_at_most_two_large_manifests_are_staged_at_once(tmp_path: Path) -> None:
    """The state has room for few staged manifests. Sixteen at once would evict each other, and none would finish."""
    async with standalone_replica(tmp_path) as (replica, views):
        staging: set[Digest] = set()
        staging_counts = []

        def watch(command: Command) -> None:
            if isinstance(command, StageContent):
                staging.add(command.digest)
            elif isinstance(command, PutManifest):
                staging.remove(command.digest)
            staging_counts.append(len(staging))

        registry = make_registry(InterferingChannel(replica, watch), views)
        pushes = [manifest_push(bytes([number]) + LARGE, tag=Tag(f"v{number}")) for number in range(8)]
        await asyncio.gather(*(registry.push_manifest(APP, item) for item in pushes))
        assert max(staging_counts) == 2


@pytest.mark.parametrize(("times", "succeeds"), [(1, True), (4, True), (99, False)])
async def test_evicted_parts_are_staged_again(tmp_path: Path, times: int, succeeds: bool) -> None:
    async with standalone_replica(tmp_path) as (replica, views):
        left = [times]

        def interfere(command: Command) -> Command | None:
            if not isinstance(command, PutManifest) or not left[0]:
                return None
            left[0] -= 1
            return StageContent(APP, command.digest, 0, 2, b"the first part of something else")

        registry = make_registry(InterferingChannel(replica, interfere), views)
        if succeeds:
            digest = (await registry.push_manifest(APP, manifest_push(LARGE))).digest
            assert (await registry.manifest(APP, digest))[1] == LARGE
        else:
            with pytest.raises(OutcomeUnknown):
                await registry.push_manifest(APP, manifest_push(LARGE))
            with pytest.raises(ManifestUnknown):
                await registry.resolve(APP, V1)


@pytest.mark.parametrize("content", [b"small", LARGE], ids=["small", "large"])
async def test_full_log_rejects_writes_but_serves_reads(tmp_path: Path, content: bytes) -> None:
    async with standalone_replica(tmp_path) as (replica, views):
        await make_registry(replica, views).push_manifest(APP, manifest_push(b"kept"))
        full = make_registry(FullLogChannel(), views)
        with pytest.raises(LogFull):
            await full.push_manifest(APP, manifest_push(content, tag=Tag("v2")))
        with pytest.raises(LogFull):
            await full.delete_tag(APP, V1, UNCONDITIONAL)
        assert (await full.manifest(APP, V1))[1] == b"kept"


async def test_missing_manifest_raises_manifest_unknown(tmp_path: Path) -> None:
    async with standalone_replica(tmp_path) as (replica, views):
        registry = make_registry(replica, views)
        for reference in (Digest("sha256", "0" * 64), V1):
            with pytest.raises(ManifestUnknown):
                await registry.manifest(APP, reference)


async def test_deleted_manifest_is_not_served_from_cache(tmp_path: Path) -> None:
    """The cache stores only content. Whether a repository has the manifest is always read from the state."""
    async with standalone_replica(tmp_path) as (replica, views):
        registry = make_registry(replica, views)
        digest = (await registry.push_manifest(APP, manifest_push(b"one"))).digest
        assert (await registry.manifest(APP, V1))[1] == b"one"
        await registry.delete_manifest(APP, digest)
        for reference in (V1, digest):
            with pytest.raises(ManifestUnknown):
                await registry.manifest(APP, reference)


async def test_media_type_is_stored_per_repository(tmp_path: Path) -> None:
    """The same bytes may be pushed to two repositories with different media types."""
    async with standalone_replica(tmp_path) as (replica, views):
        registry = make_registry(replica, views)
        other = RepositoryName("other")
        digest = (await registry.push_manifest(APP, manifest_push(b"{}"))).digest
        await registry.push_manifest(other, replace(manifest_push(b"{}"), media_type="application/vnd.example.other"))
        assert (await registry.resolve(APP, digest)).media_type == PLAIN_MEDIA_TYPE
        assert (await registry.resolve(other, digest)).media_type == "application/vnd.example.other"
