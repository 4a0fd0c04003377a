"""The registry's operations, independent of HTTP. `node.api.oci` translates requests into these calls.

Reads run on the event loop against this node's state, each in one sufficiently fresh read transaction
(`node.metadata.consistency`). Writes go through the log and return once they are durable and visible. Callers must
authorize the request (`node.registry.checks`).
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from consensus.model.names import Digest, Reference, RepositoryName, Tag
from consensus.proposer import Proposer, current_actor
from consensus.state.commands.blobs import DeleteBlob
from consensus.state.commands.manifests import DeleteManifest, DeleteTag, MoveTags, TagMove
from consensus.state.read import reachability
from consensus.state.read.gc_queries import grace_seconds, is_marked
from consensus.state.read.view import BlobView, ManifestView, ReadTxn, Referrer, StateReader
from consensus.system import clock
from consensus.system.fair_queue import FairQueue
from node.access import ReadGrant
from node.cluster.client import ClusterClient
from node.cluster.copy_records import CopyRecorder
from node.cluster.members import is_leaving
from node.cluster.settings import current_settings
from node.config.schema import Config
from node.errors import (
    BlobUnknown,
    ConditionFailed,
    ManifestInUse,
    ManifestUnknown,
    OperationDisabled,
    RegionDenied,
    RepositoryUnknown,
    RuleViolated,
    StateUnconfirmed,
    TagConflict,
    TooManyReferences,
)
from node.health.table import HealthTable
from node.http.errors import Overloaded
from node.load.gateway import GatewayQueue
from node.metadata.consistency import Consistency, LinearizableReader, StandaloneConsistency
from node.metadata.lease_reads import LeaseReader, read_options
from node.metadata.outcomes import propose_or_raise
from node.metadata.watch import StateWatch
from node.registry import queries
from node.registry.admission import AdmissionCheck
from node.registry.artifacts import ArtifactWriter
from node.registry.backlogs import UploadBacklogs
from node.registry.blob_access import BlobAccess, RemoteBlobSource
from node.registry.checks import ContentChecks, reader_of
from node.registry.conditions import ANYTHING, UNCONDITIONAL, Condition
from node.registry.fast_pull import FastPulls
from node.registry.images.queries import children
from node.registry.integrity.verifier import PullVerifier
from node.registry.intents.parts import create_intents
from node.registry.manifest_cache import ManifestCache
from node.registry.manifest_push import CopyWaiter, ManifestPush, ManifestPusher, ManifestPushResult
from node.registry.mounts import BlobMounts
from node.registry.reachable import ReachableBlobs
from node.registry.rules import check_tags_deletable
from node.registry.unrestricted import UnrestrictedRepositories
from node.registry.upload_ids import UploadIds
from node.registry.uploads import UploadLimits, UploadListener, UploadService
from node.registry.upstreams import NO_UPSTREAMS, UpstreamAccess
from replication.copies.uploads import UploadCopier
from replication.fetch.sources import BlobRequest
from replication.peers.messages import TransferCause, TransferReason
from replication.placement.rules import denied_regions
from replication.placement.scan import build_blob_request, is_allowed, is_denied
from replication.stores import BlobReader, BlobStore, StoreUnavailable, UploadStore

LINK_WAIT_SECONDS = 2.0  # How long to wait for a newly uploaded blob to be linked to its repository.
LONG_CHECK_PAUSE_SECONDS = 0.25  # Before each check that may block the event loop for tens of milliseconds.
MAX_TAGS_PER_DELETE = 1000  # A manifest with more tags than this is not deleted atomically with all of them.

_MAX_CHECKED_BLOBS = 512
_CONCURRENT_CHECKS = 32
_MAX_SIBLING_LAYERS = 64  # Blobs of the same image that are prefetched when one of them is pulled.


@dataclass(frozen=True, slots=True)
class UnrecordedBlob:
    """A blob that this member has acknowledged under a write intent, and that the log may not have yet."""

    size_bytes: int


@dataclass(frozen=True, slots=True)
class RemoteRegions:
    """The registry's access to other regions: remote blobs, and the copies of manifests and of uploads."""

    blobs: RemoteBlobSource
    durability: CopyWaiter
    upload_copier: UploadCopier


class Registry:
    """The registry operations of one node.

    Besides the errors that each method lists, reads can raise StateUnconfirmed, writes can raise RuleViolated,
    LogFull and LogUnavailable, and blob access can raise StoreError. Any method can raise sqlite.Error if the disk
    that holds the state database fails.

    Reads see every write that was acknowledged in any region before the call. If that cannot be confirmed, blobs are
    still looked up in the local state so that pulls keep working. This is safe because the content behind a digest
    never changes.
    """

    def __init__(  # noqa: PLR0913
        self,
        *,
        views: StateReader,
        watch: StateWatch,
        proposer: Proposer,
        blobs: BlobStore,
        uploads: UploadStore,
        upload_ids: UploadIds,
        config: Config,
        health: HealthTable,
        admission: AdmissionCheck,
        cluster: ClusterClient,
        upstreams: UpstreamAccess = NO_UPSTREAMS,
        consistency: Consistency | None = None,
        remote: RemoteRegions | None = None,
        verifier: PullVerifier | None = None,
    ) -> None:
        # While this returns a reason, the API refuses all clients.
        self.halt_reason = consistency.halt_reason if isinstance(consistency, LeaseReader) else lambda: ""
        self._watch = watch
        self._views = views
        self._consistency = consistency or StandaloneConsistency(views)
        self._proposer = proposer
        self._long_checks = FairQueue(1)
        self.backlogs = UploadBacklogs(remote.upload_copier if remote else None)
        self.upload_queue = GatewayQueue(self.backlogs.full, config.limits)
        self._blobs = blobs
        self._remote_blobs = remote.blobs if remote else None
        self._remote = remote
        self._access = BlobAccess(views, blobs, self._remote_blobs, health, config.node, verifier=verifier)
        self.redirect_url = self._access.redirect_url
        self.note_download = self._access.note_download
        self.require_fetchable = self._access.require_fetchable
        self._config = config.registry
        self._name = config.node.name
        self._region = config.node.region
        self._manifest_cache = ManifestCache(config.limits.manifest_cache_bytes)

        unrestricted = UnrestrictedRepositories(views, self._consistency, self._region)
        confirm = LinearizableReader(self._consistency)
        self.checks = ContentChecks(self._region, reader_of(views), confirm, admission, unrestricted)
        self.intents = create_intents(config, blobs, proposer, cluster, self.checks, is_busy=self.upload_queue.is_busy)
        mounts = BlobMounts(views, self.intents, self.checks, self._access.is_available)
        self.mount_blob = mounts.mount
        reachable = ReachableBlobs(views, blobs, self._access.is_available, is_on_disk=config.bucket is None)
        self._pushes = ManifestPusher(
            views,
            self._consistency,
            proposer,
            checks=self.checks,
            intents=self.intents.lookup,
            sparse=config.registry.sparse_indexes,
            durability=remote.durability if remote else None,
            reachable=reachable,
            writes=self.backlogs.writes,
            recorder=CopyRecorder(proposer),
        )
        self.ensure_copies = self._pushes.ensure_copies
        self.find_unreachable = reachable.find_unreachable
        self.close = self._pushes.close
        self.admission = admission
        self.upstreams = upstreams
        self.fast_pulls = self._create_fast_pulls(verifier)
        self.artifacts = ArtifactWriter(uploads, blobs, proposer, self.checks)
        self.uploads = self._create_upload_service(uploads, upload_ids, config)

    def _create_fast_pulls(self, verifier: PullVerifier | None) -> FastPulls:
        return FastPulls(
            self.checks,
            self._views,
            self._consistency,
            self._manifest_cache,
            self._blobs,
            verifier=verifier,
            valid_until=self._valid_until,
            is_cached=self.upstreams.is_cached,
        )

    def _create_upload_service(self, uploads: UploadStore, upload_ids: UploadIds, config: Config) -> UploadService:
        limits = UploadLimits(config.limits.uploads, config.limits.uploads_per_client, config.limits.blob_bytes)
        return UploadService(
            uploads,
            self._blobs,
            intents=self.intents.writer,
            mount=self.mount_blob,
            upload_ids=upload_ids,
            limits=limits,
            checks=self.checks,
            writes=self.backlogs.writes,
            listener_for=self._upload_listener,
            check_accepting=self._check_accepting,
            check_store=self._access.require_writable,
        )

    async def default_repository(self, repository: RepositoryName) -> RepositoryName:
        """Return the result of `UpstreamAccess.by_default`. Only another name than the given one is confirmed."""
        if not self.may_use_default_upstream(repository):
            return repository
        return await self._consistency.read(partial(self.upstreams.by_default, repository=repository))

    def may_use_default_upstream(self, repository: RepositoryName) -> bool:
        """Return whether the local state, which may be stale, maps the name to a repository of the default upstream."""
        if not self.upstreams.has_default():
            return False
        return self._views.read_blocking(partial(self.upstreams.by_default, repository=repository)) != repository

    # Manifests

    async def resolve(self, repository: RepositoryName, reference: Reference) -> ManifestView:
        """Resolve a tag or digest to a manifest.

        Raises:
            ManifestUnknown: the repository has no such tag or manifest.
        """
        view = await self._consistency.read(lambda txn: txn.resolve(repository, reference))
        if view is None:
            raise ManifestUnknown(repository, reference)
        return view

    async def manifest(
        self, repository: RepositoryName, reference: Reference, *, with_content: bool = True
    ) -> tuple[ManifestView, bytes, bool]:
        """Resolve a tag or digest. Return the manifest, its content, and whether a pull may be refused.

        Raises:
            ManifestUnknown: the repository has no such tag or manifest.
        """

        def read(txn: ReadTxn) -> tuple[ManifestView, bytes, bool] | None:
            view = txn.resolve(repository, reference)
            if view is None:
                return None
            until_ms = self.checks.pullable_until(txn, repository, view.digest)
            content = self._content(txn, repository, view.digest) if with_content else b""
            return view, content, until_ms == 0

        found = await self._consistency.read(read)
        if found is None:
            raise ManifestUnknown(repository, reference)
        return found

    async def push_manifest(self, repository: RepositoryName, push: ManifestPush) -> ManifestPushResult:
        """Store a manifest and make it visible under its digest and tags.

        Raises:
            InvalidManifest: the manifest is malformed or declares a wrong size.
            ManifestDigestMismatch: the content does not match the given digest.
            ManifestIncomplete: a referenced blob or manifest is not in the repository, at any depth.
            MediaTypeConflict, TooManyReferences: another tag would break, or that cannot be checked.
            WriteQuorumNotMet: the blobs are not in as many regions as the policy requires.
            TagConflict: a tag does not satisfy the push's condition.
            OutcomeUnknown: the push could not be completed and should be retried.
        """
        return await self._pushes.push(repository, push)

    async def delete_tag(self, repository: RepositoryName, tag: Tag, condition: Condition) -> None:
        """Delete a tag and keep its manifest.

        Raises:
            OperationDisabled: `registry.delete_tags` is false.
            ManifestUnknown: the tag does not exist.
            TagConflict: the tag does not satisfy `condition`.
        """
        if not self._config.delete_tags:
            raise OperationDisabled("deleting tags is disabled on this registry (registry.delete_tags is false)")
        current = (await self.resolve(repository, tag)).digest
        if not condition.holds(current):
            raise TagConflict(current)
        needs_compare = condition.none_match is not None or condition.match not in (None, ANYTHING)
        await propose_or_raise(self._proposer, DeleteTag(repository, tag, current if needs_compare else None))

    async def delete_manifest(
        self, repository: RepositoryName, digest: Digest, condition: Condition = UNCONDITIONAL
    ) -> None:
        """Delete a manifest and every tag that points to it.

        Raises:
            OperationDisabled: `registry.delete_manifests` is false.
            ManifestUnknown: the manifest does not exist.
            ConditionFailed: the digest does not satisfy `condition`.
            ManifestInUse, TooManyReferences: a tagged index contains the manifest, or that cannot be checked.
        """
        if not self._config.delete_manifests:
            raise OperationDisabled(
                "deleting manifests is disabled on this registry (registry.delete_manifests is false)"
            )
        await self._consistency.read(partial(_check_deletable, repository, digest, condition))
        await self._delete_excess_tags(repository, digest)
        await propose_or_raise(self._proposer, DeleteManifest(repository, digest))

    async def _delete_excess_tags(self, repository: RepositoryName, digest: Digest) -> None:
        """Delete a manifest's tags in batches until few remain, so that no single command delays all other writes."""
        batch = MAX_TAGS_PER_DELETE
        if len(self._views.read_blocking(lambda txn: txn.manifest_tags(repository, digest, batch + 1))) <= batch:
            return

        async with self._long_checks.turn(current_actor.get().share):
            await asyncio.sleep(LONG_CHECK_PAUSE_SECONDS)
            await self._consistency.read(partial(_check_not_in_use, repository, digest, cheap_only=False))
            await check_tags_deletable(self._views, repository, digest, batch)
        while True:
            tags = self._views.read_blocking(lambda txn: txn.manifest_tags(repository, digest, batch + 1))
            if len(tags) <= batch:
                return

            moves = tuple(TagMove(repository, Tag(name), digest, None) for name in tags[:batch])
            result = await self._proposer.propose(MoveTags(moves, "manifest deletion"))
            if result.violation:  # Any other failure means that a tag moved.
                raise RuleViolated(result.violation)

    # Blobs

    async def blob(
        self, repository: RepositoryName, digest: Digest, *, will_read: bool = False
    ) -> BlobView | UnrecordedBlob:
        """Look up a blob in the repository.

        Set `will_read` if the blob is about to be read. The log then has its record on return. If the blob is not
        local, this starts fetching it and the other blobs of its image.

        Raises:
            BlobUnknown: the repository has no such blob.
            IntentHolderUnreachable: with `will_read`, a member that cannot be asked may have the blob.
        """
        lookup = self.intents.lookup
        own_intents = [] if will_read else await lookup.own_intents(repository)
        size_bytes = await lookup.pending_size(own_intents, digest)
        if size_bytes is not None and await self._access.is_available(digest, size_bytes):
            return UnrecordedBlob(size_bytes)

        find = partial(_find_blob, repository, digest)
        if will_read:
            await self._prefetch_image(repository, digest)
        try:
            view = await lookup.read(find, [repository], digest, is_optional=not will_read, searched=own_intents)
        except StateUnconfirmed:
            options = read_options.get()
            if options is not None and options.never_stale:
                raise
            view = self._views.read_blocking(find)
            if view is None:
                raise
        if view is None:
            raise BlobUnknown(repository, digest)
        return view

    async def require_available(self, repository: RepositoryName, digest: Digest, size_bytes: int) -> None:
        """Check that a push can rely on the blob, so that clients that check before pushing upload it again if not.

        Raises:
            BlobUnknown: the blob may be garbage collected before such a push completes, or neither the local store nor
                a reachable one has it.
        """
        is_expiring = self._views.read_blocking(partial(self._is_expiring, repository, digest))
        if is_expiring or not await self._access.is_available(digest, size_bytes):
            raise BlobUnknown(repository, digest)

    async def require_pullable(self, repository: RepositoryName, digest: Digest) -> None:
        """Check the first blobs of an image or index, for a client that skips the whole push if the manifest exists.

        Raises:
            ManifestUnknown: a blob is neither in the local store nor in a reachable one.
        """
        if self._remote_blobs is None:
            return

        async def is_missing(blob: queries.OwnBlob) -> bool:
            with suppress(StoreUnavailable):
                return not await self._access.is_available(blob.digest, blob.size_bytes)
            return False

        blobs = self._views.read_blocking(partial(_first_blobs, repository, digest))
        for start in range(0, len(blobs), _CONCURRENT_CHECKS):
            if any(await asyncio.gather(*map(is_missing, blobs[start : start + _CONCURRENT_CHECKS]))):
                raise ManifestUnknown(repository, digest)

    async def open_blob(self, grant: ReadGrant, size_bytes: int, start: int, stop: int) -> BlobReader:
        """Open the bytes [start, stop) of a blob that was just looked up, for sequential reading.

        See `BlobAccess.open` for the reader and the errors.
        """
        self.record_pull(grant.repository, grant.digest)
        return await self._access.open(grant, size_bytes, start, stop)

    def record_pull(self, repository: RepositoryName, digest: Digest) -> None:
        """Record that a client pulled the blob. `open_blob` already does this."""
        if self._remote_blobs:
            self._remote_blobs.record_pull(repository, digest)

    async def open_local(self, digest: Digest, region: str) -> BlobReader:
        """Open a locally stored blob for a node in `region`.

        Residency is checked here because the requesting node may not have the latest policy. A blob that belongs to no
        repository has usually just been uploaded, so this waits briefly for it to be linked to one.

        Raises:
            BlobNotFound: the blob is not stored on this node.
            RegionDenied: the blob is not allowed in `region`.
        """

        def is_decided(txn: ReadTxn) -> bool:
            return is_allowed(txn, region, digest) or is_denied(txn, region, digest)

        is_restricted = region in self._views.read_resources(ReadTxn.policy).policy.restricted_regions
        if is_restricted and not await self._is_allowed_or_pending(digest, region):
            with suppress(TimeoutError):
                async with asyncio.timeout(LINK_WAIT_SECONDS):
                    await self._watch.until(reader_of(self._views), is_decided)
            if not self._views.read_blocking(lambda txn: is_allowed(txn, region, digest)):
                raise RegionDenied(digest, region)
        return await self._access.open_for_member(digest)

    async def _is_allowed_or_pending(self, digest: Digest, region: str) -> bool:
        """Return whether a repository that is allowed in the region has the blob, or a pending upload of it."""
        if self._views.read_blocking(lambda txn: is_allowed(txn, region, digest)):
            return True
        holder = self.intents.holder
        records = await holder.find(await holder.read_local(partial(holder.own_intents, repository=None)), [digest])
        policy = self._views.read_resources(ReadTxn.policy).policy
        uploads = [record.pending for record in records if record.pending.source is None]
        return any(region not in denied_regions(policy, upload.repository.value) for upload in uploads)

    async def delete_blob(
        self, repository: RepositoryName, digest: Digest, condition: Condition = UNCONDITIONAL
    ) -> None:
        """Remove a blob from the repository.

        Raises:
            OperationDisabled: `registry.delete_blobs` is false.
            BlobUnknown: the repository has no such blob.
            ConditionFailed: the digest does not satisfy `condition`.
            BlobInUse: a manifest references the blob.
        """
        if not self._config.delete_blobs:
            raise OperationDisabled("deleting blobs is disabled on this registry (registry.delete_blobs is false)")
        if await self.intents.lookup.read(lambda txn: txn.blob(repository, digest), [repository], digest) is None:
            raise BlobUnknown(repository, digest)
        if not condition.holds(digest):
            raise ConditionFailed(digest)
        await propose_or_raise(self._proposer, DeleteBlob(repository, digest))

    # Lists

    async def tags(self, repository: RepositoryName, after: str | None, limit: int) -> list[str]:
        """Return up to `limit` tags that follow `after`, in ASCII order.

        Raises:
            RepositoryUnknown: the repository does not exist.
        """
        tags = await self._consistency.read(lambda txn: txn.tags(repository, after, limit))
        if tags is None:
            raise RepositoryUnknown(repository)
        return tags

    async def repositories(self, after: str | None, limit: int) -> list[str]:
        """Return up to `limit` repositories that have manifests and follow `after`, in ASCII order."""
        return await self._consistency.read(lambda txn: txn.repositories(after, limit))

    async def referrers(
        self, repository: RepositoryName, subject: Digest, artifact_type: str | None, after: Digest | None, limit: int
    ) -> list[Referrer]:
        """Return a batch of the manifests that refer to `subject`, as `ReadTxn.referrers` does.

        Neither the subject nor the repository needs to exist.
        """
        return await self._consistency.read(lambda txn: txn.referrers(repository, subject, artifact_type, after, limit))

    def _valid_until(
        self, txn: ReadTxn, repository: RepositoryName, reference: Reference, digest: Digest
    ) -> int | None:
        admitted_until = self.checks.pullable_until(txn, repository, digest)
        fresh_until = self.upstreams.fresh_until(txn, repository, reference)
        return min((time_ms for time_ms in (admitted_until, fresh_until) if time_ms is not None), default=None)

    def _upload_listener(self, repository: RepositoryName, signed_id: str, size_bytes: int) -> UploadListener | None:
        return self._remote.upload_copier.listener_for(repository, signed_id, size_bytes) if self._remote else None

    def _content(self, txn: ReadTxn, repository: RepositoryName, digest: Digest) -> bytes:
        content = self._manifest_cache.get(digest)
        if content is None:
            found = txn.manifest(repository, digest)
            assert found is not None
            _, content = found
            self._manifest_cache.put(digest, content)
        return content

    async def _prefetch_image(self, repository: RepositoryName, digest: Digest) -> None:
        """Start fetching a missing blob and its sibling layers while the read is being confirmed.

        Each of the two takes a round trip, so running them concurrently saves time.
        """
        if self._remote_blobs is None or self._remote_blobs.is_prefetch_requested(digest):
            return
        local_store = self._blobs.store_id
        reason = TransferReason(TransferCause.PULL, repository.value)

        def locate(txn: ReadTxn) -> list[BlobRequest]:
            view = txn.blob(repository, digest)
            if view is None:
                return []
            blobs = [(digest, view.size_bytes), *txn.sibling_layers(repository, digest, _MAX_SIBLING_LAYERS)]
            return [build_blob_request(txn, blob, size_bytes, local_store, reason=reason) for blob, size_bytes in blobs]

        if not await self._access.is_missing(digest):
            return
        if self._views.read_blocking(lambda txn: self.checks.pullable_until(txn, repository)) is None:
            self._remote_blobs.prefetch(self._views.read_blocking(locate))

    def _check_accepting(self) -> None:
        if self._remote and self._views.read_resources(self._is_leaving):
            raise Overloaded(f"member {self._name} is being removed and accepts no uploads. Use another member.")

    def _is_leaving(self, txn: ReadTxn) -> bool:
        return is_leaving(txn, self._name)

    def _is_expiring(self, repository: RepositoryName, digest: Digest, txn: ReadTxn) -> bool:
        """Return whether the blob may be garbage collected before a push that relies on it completes.

        This becomes true only halfway through the grace period, so that a slow push does not have to start over on
        every retry. It becomes true earlier if the remaining time would be shorter than a manifest may wait for copies.
        """
        keep_seconds = current_settings(txn).gc_grace_seconds
        push_wait_seconds = grace_seconds(txn, 0.0)
        threshold_seconds = min(keep_seconds / 2, grace_seconds(txn, keep_seconds) - push_wait_seconds)
        return is_marked(txn, repository, digest, clock.cluster_ms() - int(1000 * threshold_seconds))


def _find_blob(repository: RepositoryName, digest: Digest, txn: ReadTxn) -> BlobView | None:
    view = txn.blob(repository, digest)
    if view is not None:
        txn.policy()  # The read also confirms the residency rules, which the caller is about to check.
    return view


def _first_blobs(repository: RepositoryName, digest: Digest, txn: ReadTxn) -> list[queries.OwnBlob]:
    """Return up to _MAX_CHECKED_BLOBS blobs of a manifest and of its children."""
    blobs: list[queries.OwnBlob] = []
    manifests = [digest, *children(txn, txn.repository_id(repository), digest)]
    for manifest in manifests[:_MAX_CHECKED_BLOBS]:
        blobs += queries.own_blobs(txn, repository, manifest, _MAX_CHECKED_BLOBS - len(blobs))
    return list(dict.fromkeys(blobs))


def _check_deletable(repository: RepositoryName, digest: Digest, condition: Condition, txn: ReadTxn) -> None:
    """Make the checks of `Registry.delete_manifest` before any of the manifest's tags are deleted."""
    if txn.resolve(repository, digest) is None:
        raise ManifestUnknown(repository, digest)
    if not condition.holds(digest):
        raise ConditionFailed(digest)
    _check_not_in_use(repository, digest, txn, cheap_only=True)


def _check_not_in_use(repository: RepositoryName, digest: Digest, txn: ReadTxn, *, cheap_only: bool) -> None:
    """Check that no tagged index contains the manifest. `cheap_only` leaves a long search to the state machine."""
    repository_id = txn.repository_id(repository)
    search = partial(reachability.tags_of_ancestors, repository=repository_id, digest=digest, cheap_only=cheap_only)
    tags = txn.inspect(search)
    if tags is None and not cheap_only:
        raise TooManyReferences(digest, reachability.MAX_REFERENCES)
    if tags:
        raise ManifestInUse(digest, tags)
