"""The implementation of the admin API's operations, based on the local state and the members' responses."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from typing import Any

import msgspec

from consensus.model.names import Digest, Reference, RepositoryName
from consensus.model.policy import CurrentPolicy, ReplicationPolicy
from consensus.state.view import ManifestView, ReadTxn
from node.api.admin.explain import BlobDetails, lost_stores, member_blob_status, member_image_status
from node.api.admin.gc import gc_status
from node.api.admin.placement import explain_placement, policy_warnings
from node.cluster import calls
from node.cluster.client import ClusterClient, UnreachableMember
from node.cluster.local import BlobRecord, LocalMember
from node.errors import StateUnconfirmed
from node.registry.policy import ReplicationPolicyService
from node.schemas.replication import (
    MAX_IMAGE_BLOBS,
    MAX_LISTED,
    BlobStatus,
    ClusterLeases,
    FetchBlobsResponse,
    FetchImageResponse,
    GcStatus,
    ImageStatus,
    LeaderName,
    ManifestName,
    MemberFetchResult,
    MemberLeases,
    MemberPlan,
    MemberPullStats,
    MemberStatus,
    MemberStatuses,
    NoArguments,
    PolicyDraft,
    PolicyExplanation,
    PolicyPlan,
    PolicyStatus,
    RepositoryRequest,
)
from node.telemetry.logs import MAX_FIELD_CHARACTERS
from replication.placement.pull_model import tag_pattern_of
from replication.placement.rules import allows_prefetch
from replication.placement.scan import placement_of

Resolve = Callable[[RepositoryName, Reference], Awaitable[ManifestView]]

log = logging.getLogger(__name__)


class AdminError(Exception):
    """The base class of errors that reject an admin request.

    AdminError
    ├── BlobNotInLog      this node's log contains no push of the blob
    ├── MemberUnknown     the cluster has no member with that name
    └── ImageTooLarge     the image references too many blobs to inspect
    """


class BlobNotInLog(AdminError):
    """The log has no record of the blob."""

    def __init__(self, digest: Digest) -> None:
        super().__init__(f"blob {digest} not found: it was never pushed, or this node has not applied the push yet")


class MemberUnknown(AdminError):
    """The given names are not members of this cluster."""

    def __init__(self, members: Collection[str]) -> None:
        super().__init__(f"not a member of this cluster: {', '.join(each[:63] for each in members)}")


class ImageTooLarge(AdminError):
    """The image references more than MAX_IMAGE_BLOBS blobs."""

    def __init__(self) -> None:
        super().__init__(f"the image and its child manifests reference more than {MAX_IMAGE_BLOBS} blobs")


class ReplicationStatus:
    """The service behind the admin API's replication, lease, leadership and garbage collection operations.

    Methods that take a reference raise the errors of `resolve`. Any method may raise StoreError, StateRejected or
    sqlite3.Error if this node's own storage fails. A failure of another member is not raised, but reported in the
    response.
    """

    def __init__(
        self,
        local: LocalMember,
        members: ClusterClient,
        resolve: Resolve,
        policies: ReplicationPolicyService,
        grace_seconds: float,
    ) -> None:
        """Initialize the service. `grace_seconds` is how long unreferenced blobs are kept before deletion."""
        self.local = local
        self._cluster = members
        self._resolve = resolve
        self._policies = policies
        self._grace_seconds = grace_seconds

    async def local_status(self) -> MemberStatus:
        """Return the replication status of this member."""
        return await self.local.status()

    async def statuses(self) -> MemberStatuses:
        """Return the replication status of all members."""
        result = await self._cluster.call_all(calls.replication, NoArguments())
        return MemberStatuses(members=tuple(map(_to_member_status, result)))

    async def leases(self) -> ClusterLeases:
        """Return the read lease status of all members."""
        result = await self._cluster.call_all(calls.leases, NoArguments())
        return ClusterLeases(members=tuple(map(_to_member_leases, result)))

    async def move_leader(self, member: str) -> LeaderName:
        """Transfer leadership to `member`.

        Raises:
            MemberUnknown: the cluster has no such member.
            LogUnavailable: the transfer did not complete in time, or there is no cluster.
        """
        if unknown := self._cluster.unknown([member]):
            raise MemberUnknown(unknown)
        await self.local.move_leader(member)
        return LeaderName(member=member)

    async def blob(self, digest: Digest) -> BlobStatus:
        """Return the locations of a blob, and the reason why it is missing at the other members.

        Raises:
            BlobNotInLog: the log has no record of the blob.
        """
        recorded = (await self.local.lookup_blobs([digest])).get(digest)
        if recorded is None:
            raise BlobNotInLog(digest)
        repositories, manifests = await self.local.references(digest, MAX_LISTED)
        replies = await self._cluster.presence([digest])
        blob = _blob_details(digest, recorded)
        return BlobStatus(
            digest=str(digest),
            size_bytes=blob.size_bytes,
            pushed_ms=recorded.facts.pushed_ms,
            repositories=tuple(repositories),
            manifests=tuple(ManifestName(repository=name, digest=str(each)) for name, each in manifests),
            members=tuple(member_blob_status(reply, blob, replies) for reply in replies),
            lost_stores=lost_stores(blob, replies),
        )

    async def image(self, repository: RepositoryName, reference: Reference) -> ImageStatus:
        """Return the replication progress of an image at every member.

        Raises:
            ImageTooLarge: the image references more than MAX_IMAGE_BLOBS blobs.
        """
        digest, digests = await self._resolve_image(repository, reference)
        recorded = await self.local.lookup_blobs(digests)
        blobs = [_blob_details(each, result) for each, result in recorded.items()]
        replies = await self._cluster.presence(list(recorded))
        return ImageStatus(
            repository=str(repository),
            digest=str(digest),
            blobs=len(blobs),
            size_bytes=sum(blob.size_bytes for blob in blobs),
            members=tuple(member_image_status(reply, blobs, replies) for reply in replies),
        )

    async def fetch_image(
        self, repository: RepositoryName, reference: Reference, members: Collection[str] | None
    ) -> FetchImageResponse:
        """Request that `members` (all members if None) fetch their missing blobs of an image.

        Raises:
            MemberUnknown: one of the names is not a member of the cluster.
            ImageTooLarge: the image references more than MAX_IMAGE_BLOBS blobs.
        """
        if members and (unknown := self._cluster.unknown(members)):
            raise MemberUnknown(unknown)
        _, digests = await self._resolve_image(repository, reference)
        return FetchImageResponse(
            members=tuple(map(_to_fetch_result, await self._cluster.request_fetch(digests, members)))
        )

    async def policy(self) -> PolicyStatus:
        """Return the active replication policy, or the local copy if the latest version cannot be confirmed."""
        return await self._policy_status(*await self._active_policy())

    async def replace_policy(self, expected: int, policy: ReplicationPolicy) -> PolicyStatus:
        """Replace the replication policy, provided that its current version is `expected`.

        The previous policy is written in full to this node's log output, because it is not stored anywhere else.
        """
        previous = await self.local.read(ReadTxn.policy)
        if previous.version < expected:  # This node is behind.
            previous = await self._policies.current()
        if previous.version == expected and previous.policy != policy:
            _log_replaced_policy(previous)
        return await self._policy_status(await self._policies.replace(expected, policy))

    async def plan(self, policy: ReplicationPolicy) -> PolicyPlan:
        """Estimate the blobs that each member would have to fetch under `policy`."""
        result = await self._cluster.call_all(calls.plans, PolicyDraft(policy=policy))
        return PolicyPlan(
            members=tuple(map(_to_member_plan, result)),
            **await self._warning_fields(policy),
        )

    async def explain(self, repository: RepositoryName, reference: Reference) -> PolicyExplanation:
        """Explain where the policy places an image and whether the image is there.

        If the latest state cannot be confirmed, the explanation is based on the local state.

        Raises:
            StateUnconfirmed: the state cannot be confirmed and the tag is not known locally.
            ImageTooLarge: the image references more than MAX_IMAGE_BLOBS blobs.
        """
        active, confirmed = await self._active_policy()
        if not confirmed and (view := await self.local.read(lambda txn: txn.resolve(repository, reference))):
            reference = view.digest
        image = await self.image(repository, reference)
        digest = Digest.parse(image.digest)
        placement = await self.local.read(lambda txn: placement_of(txn, active.policy, repository, digest))
        pull_stats = await self._pull_stats(active.policy, repository, digest)
        return explain_placement(image, active, placement, pull_stats, confirmed=confirmed)

    async def _pull_stats(
        self, policy: ReplicationPolicy, repository: RepositoryName, digest: Digest
    ) -> list[MemberPullStats]:
        """Return the pull statistics for images with similar tags, from the regions where prefetching applies."""
        name = str(repository)
        selectors = (
            await self.local.read(lambda txn: txn.related_manifests(repository, digest, MAX_LISTED))
            if policy.prefetch
            else []
        )
        tag_patterns = {tag_pattern_of(name, tag).tags for each in selectors for tag in each.tags}
        request = RepositoryRequest(repository=name)
        return [
            msgspec.structs.replace(
                result, pull_stats=tuple(each for each in result.pull_stats if each.tags in tag_patterns)
            )
            for result in (await self._cluster.call_all(calls.pull_stats, request) if tag_patterns else ())
            if isinstance(result, MemberPullStats) and allows_prefetch(policy, name, result.region)
        ]

    async def gc_status(self) -> GcStatus:
        """Return the unreferenced blobs that garbage collection will delete."""
        return await gc_status(self.local, self._grace_seconds)

    async def _active_policy(self) -> tuple[CurrentPolicy, bool]:
        """Return the policy and whether it is confirmed to be the latest.

        This falls back to the local copy, because operators need to locate copies especially when regions are down.
        """
        try:
            return await self._policies.current(), True
        except StateUnconfirmed:
            return await self.local.read(ReadTxn.policy), False

    async def _policy_status(self, active: CurrentPolicy, confirmed: bool = True) -> PolicyStatus:
        await self.local.status()  # This refreshes the known regions of the other members.
        return PolicyStatus(
            version=active.version,
            set_ms=active.set_ms,
            policy=active.policy,
            confirmed=confirmed,
            **await self._warning_fields(active.policy),
        )

    async def _warning_fields(self, policy: ReplicationPolicy) -> dict[str, Any]:
        """Return the fields of the policy's PolicyWarnings, as keyword arguments."""
        return msgspec.structs.asdict(
            await asyncio.to_thread(policy_warnings, policy, frozenset(self._cluster.regions))
        )

    async def _resolve_image(self, repository: RepositoryName, reference: Reference) -> tuple[Digest, list[Digest]]:
        """Resolve a reference, and return the digest of the manifest and the digests of its blobs.

        The content of a digest never changes, so a digest that is in the local state needs no confirmation from the
        leader.
        """
        view = None
        if isinstance(reference, Digest):
            view = await self.local.read(lambda txn: txn.resolve(repository, reference))
        view = view or await self._resolve(repository, reference)
        digests = await self.local.image_blobs(repository, view.digest, MAX_IMAGE_BLOBS + 1)
        if len(digests) > MAX_IMAGE_BLOBS:
            raise ImageTooLarge
        return view.digest, digests


def _blob_details(digest: Digest, recorded: BlobRecord) -> BlobDetails:
    return BlobDetails(str(digest), recorded.facts.size_bytes, recorded.locations, recorded.denied_regions)


def _log_replaced_policy(previous: CurrentPolicy) -> None:
    """Log the policy that is being replaced. A very long policy is split over consecutive events."""
    text = msgspec.json.encode(previous.policy).decode()
    for start in range(0, len(text), MAX_FIELD_CHARACTERS):
        part = text[start : start + MAX_FIELD_CHARACTERS]
        log.info("policy_replaced", extra={"version": previous.version, "policy": part})


def _to_member_status(result: MemberStatus | UnreachableMember) -> MemberStatus:
    if isinstance(result, MemberStatus):
        return result
    return MemberStatus(member=result.member, region=result.region, state="unreachable", reason=result.reason)


def _to_member_leases(result: MemberLeases | UnreachableMember) -> MemberLeases:
    if isinstance(result, MemberLeases):
        return result
    return MemberLeases(member=result.member, region=result.region, state="unreachable", reason=result.reason)


def _to_member_plan(result: MemberPlan | UnreachableMember) -> MemberPlan:
    if isinstance(result, MemberPlan):
        return result
    return MemberPlan(
        member=result.member, region=result.region, state="unreachable", complete=False, reason=result.reason
    )


def _to_fetch_result(result: FetchBlobsResponse | UnreachableMember) -> MemberFetchResult:
    if isinstance(result, UnreachableMember):
        return MemberFetchResult(
            member=result.member,
            region=result.region,
            state="unreachable",
            queued=0,
            present=0,
            unknown=0,
            denied=0,
            reason=result.reason,
        )
    return MemberFetchResult(
        member=result.member,
        region=result.region,
        state="ok",
        queued=result.queued,
        present=result.present,
        unknown=result.unknown,
        denied=result.denied,
        reason="",
    )
