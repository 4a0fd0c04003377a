"""The locations of blobs and images, and their placement under the policy, based on the local state and the members."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Sequence
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

import msgspec

from consensus.model.names import Digest, Reference, RepositoryName
from consensus.model.policy import CurrentPolicy, ReplicationPolicy
from consensus.model.projects import NO_PROJECT
from consensus.model.residency import NONE_DENIED, DeniedRegions
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.cluster import calls
from node.cluster.client import PresenceReply, UnreachableMember
from node.cluster.roles import full_regions, limited_regions, limited_roles
from node.cluster.this_member import BlobRecord
from node.errors import MemberUnknown, NotFound, StateUnconfirmed, TooLarge
from node.features.placement.replication.explain import (
    BlobDetails,
    lost_stores,
    member_blob_status,
    member_image_status,
)
from node.features.placement.replication.policy_checks import explain_placement, policy_warnings, warning_lines
from node.features.placement.replication.queries import attached_blobs
from node.features.placement.replication.schemas import (
    BlobStatus,
    FetchImageResponse,
    ImageStatus,
    ManifestName,
    MemberFetchResult,
    MemberStatuses,
    PolicyExplanation,
    PolicyPlan,
    PolicyStatus,
    PolicyWarnings,
)
from node.management.services import Services
from node.metadata.lease_reads import read_options
from node.registry.checks import denied_by_rule
from node.schemas.base import NoArguments
from node.schemas.replication import (
    MAX_IMAGE_BLOBS,
    MAX_LISTED,
    FetchBlobsResponse,
    MemberPlan,
    MemberPullStats,
    MemberStatus,
    PolicyDraft,
    RepositoryRequest,
)
from replication.placement.platforms import PlatformFilter
from replication.placement.pull_model import tag_pattern_of
from replication.placement.rules import allows_prefetch, denied_regions
from replication.placement.scan import RequiredPart, placement_of, required_parts

MAX_LOCATED_BLOBS = 5000
LOCATE_SECONDS = 1.0  # The time for listing those blobs. Images can have thousands of manifests and few blobs.
MAX_UNCACHED_PLATFORMS = 100  # Per image in a response.


class _Image(NamedTuple):
    """The blobs of an image and the platforms that the repository lacks, which are read in one transaction."""

    blobs: list[Digest]
    uncached_platforms: tuple[str, ...]
    attached: set[Digest]


class ReplicationStatus:
    """The service behind the management API's replication operations.

    Methods that take a reference raise NotFound if it does not exist, and StateUnconfirmed if it cannot be resolved.
    Any method may raise StoreError, StateRejected or sqlite.Error if this node's own storage fails. A failure of
    another member is not raised, but reported in the response.
    """

    def __init__(self, services: Services) -> None:
        self._this_member = services.this_member
        self._cluster = services.cluster
        self._read = services.read

    async def statuses(self) -> MemberStatuses:
        """Return the replication status of all members."""
        result = await self._cluster.call_all(calls.replication, NoArguments())
        return MemberStatuses(members=tuple(map(_to_member_status, result)))

    async def blob(self, digest: Digest) -> BlobStatus:
        """Return the locations of a blob, and the reason why it is missing at the other members.

        Raises:
            NotFound: the log has no record of the blob.
        """
        replies = await self._cluster.presence([digest])
        regions = {reply.region for reply in replies}
        recorded = (await self._this_member.lookup_blobs([digest], regions)).get(digest)
        if recorded is None:
            raise NotFound(f"blob {digest} not found: it was never pushed, or this node has not applied the push yet")

        repositories, manifests = await self._this_member.read_local(
            lambda txn: (txn.repositories_with(digest, MAX_LISTED), txn.manifests_referencing(digest, MAX_LISTED))
        )
        blob = _blob_details(digest, recorded)
        return BlobStatus(
            digest=str(digest),
            size_bytes=blob.size_bytes,
            pushed_ms=recorded.facts.pushed_ms,
            repositories=tuple(repositories),
            manifests=tuple(ManifestName(repository=name, digest=str(manifest)) for name, manifest in manifests),
            members=tuple(member_blob_status(reply, blob, replies) for reply in replies),
            lost_stores=lost_stores(blob, replies),
        )

    async def image(
        self, repository: RepositoryName, reference: Reference, *, all_platforms: bool = False
    ) -> ImageStatus:
        """Return the replication progress of an image at every member.

        A region needs only the platforms that its rules select, unless `all_platforms` is true.

        Raises:
            TooLarge: the image references more than MAX_IMAGE_BLOBS blobs or manifests.
        """
        digest, image = await self._resolve_image(repository, reference)
        return (await self._progress(repository, {digest: image}, all_platforms=all_platforms))[0]

    async def images(self, repository: RepositoryName, digests: Sequence[Digest]) -> list[ImageStatus]:
        """Return the progress of those images that exist and fit within the limits, in one round trip."""

        def read(txn: ReadTxn) -> dict[Digest, _Image]:
            found = {}
            platform_filter = PlatformFilter(txn, repository)  # The images share its limit.
            remaining = MAX_LOCATED_BLOBS
            deadline = clock.monotonic() + LOCATE_SECONDS
            for digest in digests:
                if txn.resolve(repository, digest) is None:
                    continue
                blobs, is_truncated = txn.image_blobs(repository, digest, MAX_LOCATED_BLOBS)
                remaining -= len(blobs)
                if is_truncated or remaining < 0:
                    break
                listed = [blob for blob, _ in blobs]
                attached = attached_blobs(txn, repository, digest, listed)
                found[digest] = _Image(listed, _uncached_platforms(platform_filter, digest), attached)
                if clock.monotonic() > deadline:
                    break
            return found

        return await self._progress(repository, await self._this_member.read_local(read))

    async def _progress(
        self, repository: RepositoryName, images: dict[Digest, _Image], *, all_platforms: bool = False
    ) -> list[ImageStatus]:
        distinct_blobs = list(dict.fromkeys(chain.from_iterable(image.blobs for image in images.values())))
        denied = await self._denied_regions(repository)
        parts = {} if all_platforms else await self._confirmed_parts(repository, list(images))
        replies = await self._cluster.presence(distinct_blobs)
        recorded = await self._this_member.lookup_blobs(distinct_blobs, {reply.region for reply in replies})
        limited = await self._this_member.read_local(limited_roles)

        statuses = []
        for digest, image in images.items():
            blobs = [
                _blob_details(blob, recorded[blob], is_attached=blob in image.attached)
                for blob in image.blobs
                if blob in recorded
            ]
            members = tuple(
                member_image_status(
                    reply,
                    blobs,
                    replies,
                    is_denied=bool(reply.region) and reply.region in denied,  # An unknown region may be allowed.
                    part=parts.get(digest, {}).get(reply.region),
                    is_edge=reply.member in limited,
                )
                for reply in replies
                if limited.get(reply.member) != "witness"
            )
            size_bytes = sum(blob.size_bytes for blob in blobs)
            statuses.append(
                ImageStatus(str(repository), str(digest), len(blobs), size_bytes, members, image.uncached_platforms)
            )
            await asyncio.sleep(0)
        return statuses

    async def fetch_image(
        self,
        repository: RepositoryName,
        reference: Reference,
        members: Collection[str] | None,
        *,
        all_platforms: bool = False,
    ) -> FetchImageResponse:
        """Request that `members` (the voters and learners if None) fetch their missing blobs of an image.

        A member in a region that is denied the repository fetches nothing, even if other repositories share the blobs.
        A member fetches only the platforms that the rules of its region select, unless `all_platforms` is true.

        Raises:
            MemberUnknown: one of the names is not a member of the cluster.
            TooLarge: the image references more than MAX_IMAGE_BLOBS blobs or manifests.
        """
        if members and (unknown := self._cluster.unknown(members)):
            raise MemberUnknown(unknown)
        digest, image = await self._resolve_image(repository, reference)
        everyone = (self._this_member.member, *self._cluster.others)
        limited = await self._this_member.read_local(limited_roles)
        if members is None:
            selected = [name for name in everyone if name not in limited]
        else:
            selected = [name for name in everyone if name in members and limited.get(name) != "witness"]

        active, _ = await self._active_policy()
        denied = denied_regions(active.policy, repository.value)
        parts = {} if all_platforms else await self._this_member.read_local(partial(_needed_parts, repository, digest))
        skipped = {}
        part_by_member = {}
        if denied or parts:
            for reply in await self._cluster.presence([]):  # This finds the region of each member.
                if reply.region in denied or not reply.region:
                    skipped[reply.member] = _skipped_fetch(reply, len(image.blobs))
                part_by_member[reply.member] = parts.get(reply.region)

        members_by_part: defaultdict[RequiredPart | None, list[str]] = defaultdict(list)
        for name in {*selected} - skipped.keys():
            members_by_part[part_by_member.get(name)].append(name)
        requests = [
            self._cluster.request_fetch(list(part.blobs) if part else image.blobs, names)
            for part, names in members_by_part.items()
        ]
        fetches = chain.from_iterable(await asyncio.gather(*requests))
        results = skipped | {result.member: result for result in fetches}
        return FetchImageResponse(members=tuple(_to_fetch_result(results[name]) for name in selected))

    async def policy(self) -> PolicyStatus:
        """Return the active replication policy, or the local copy if the latest version cannot be confirmed."""
        active, confirmed = await self._active_policy()
        await self._this_member.status()  # This refreshes the known regions of the other members.
        warnings = await self._warning_fields(active.policy.for_project(NO_PROJECT))
        return PolicyStatus(
            version=active.version,
            set_ms=active.set_ms,
            policy=active.policy,
            confirmed=confirmed,
            warnings=tuple(warning_lines(PolicyWarnings(**warnings))),
            **warnings,
        )

    async def plan(self, policy: ReplicationPolicy) -> PolicyPlan:
        """Estimate the blobs that each member would have to fetch under `policy`."""
        result = await self._cluster.call_all(calls.plans, PolicyDraft(policy=policy))
        policy = policy.with_regions(await self._this_member.read_local(full_regions))
        return PolicyPlan(
            members=tuple(map(_to_member_plan, result)),
            **await self._warning_fields(policy),
        )

    async def explain(self, repository: RepositoryName, reference: Reference) -> PolicyExplanation:
        """Explain where the policy places an image and whether the image is there.

        If the latest state cannot be confirmed, the explanation is based on the local state.

        Raises:
            StateUnconfirmed: the state cannot be confirmed and the tag is not known locally.
            TooLarge: the image references more than MAX_IMAGE_BLOBS blobs or manifests.
        """
        active, confirmed = await self._active_policy()
        if not confirmed and (
            view := await self._this_member.read_local(lambda txn: txn.resolve(repository, reference))
        ):
            reference = view.digest

        image = await self.image(repository, reference)
        digest = Digest.parse(image.digest)
        placement = await self._this_member.read_local(lambda txn: placement_of(txn, active.policy, repository, digest))
        parts = await self._this_member.read_local(lambda txn: required_parts(txn, active.policy, repository, digest))
        pull_stats = await self._pull_stats(active.policy, repository, digest)
        rules = await self._this_member.read_local(lambda txn: denied_by_rule(txn, repository))
        return explain_placement(
            image, active, placement, pull_stats, denied_by_rule=rules, parts=parts, confirmed=confirmed
        )

    async def _pull_stats(
        self, policy: ReplicationPolicy, repository: RepositoryName, digest: Digest
    ) -> list[MemberPullStats]:
        """Return the pull statistics for images with similar tags, from the regions where prefetching applies."""
        if not policy.prefetch:
            return []
        name = str(repository)
        manifests = await self._this_member.read_local(
            lambda txn: txn.related_manifests(repository, digest, MAX_LISTED)
        )
        tag_patterns = {tag_pattern_of(name, tag).tags for manifest in manifests for tag in manifest.tags}
        if not tag_patterns:
            return []

        results = []
        for reply in await self._cluster.call_all(calls.pull_stats, RepositoryRequest(repository=name)):
            if isinstance(reply, MemberPullStats) and allows_prefetch(policy, name, reply.region):
                similar = tuple(stats for stats in reply.pull_stats if stats.tags in tag_patterns)
                results.append(msgspec.structs.replace(reply, pull_stats=similar))
        return results

    async def _denied_regions(self, repository: RepositoryName) -> DeniedRegions:
        """Return the regions that residency rules deny, under the latest rules if the client refuses stale results.

        Without a quorum, such a client can still locate the blobs of a repository that the local rules deny nowhere.

        Raises:
            StateUnconfirmed: the local rules deny a region, and cannot be confirmed for such a client.
        """

        def query(txn: ReadTxn) -> DeniedRegions:
            return denied_regions(txn.policy().policy, repository.value)

        options = read_options.get()
        if not (options and options.strict):
            return await self._this_member.read_local(query)

        try:
            active = await self._read(ReadTxn.policy)
        except StateUnconfirmed:
            if await self._this_member.read_local(query):
                raise
            return NONE_DENIED
        return denied_regions(active.policy, repository.value)

    async def _confirmed_parts(
        self, repository: RepositoryName, images: Sequence[Digest]
    ) -> dict[Digest, dict[str, RequiredPart]]:
        """Return the parts of images that regions need. Under a policy that may be outdated, they need everything."""

        def needed_parts(txn: ReadTxn) -> dict[Digest, dict[str, RequiredPart]]:
            platform_filter = PlatformFilter(txn, repository)  # The images share its limit.
            policy = txn.policy().policy
            return {digest: required_parts(txn, policy, repository, digest, platform_filter) for digest in images}

        policy_version = (await self._this_member.read_local(ReadTxn.policy)).version
        parts = await self._this_member.read_local(needed_parts)
        if not any(parts.values()):
            return {}

        active, is_confirmed = await self._active_policy()
        if not is_confirmed:
            return {}
        return parts if active.version == policy_version else await self._this_member.read_local(needed_parts)

    async def _active_policy(self) -> tuple[CurrentPolicy, bool]:
        """Return the policy and whether it is confirmed to be the latest.

        This falls back to the local copy, because operators need to locate copies especially when regions are down.
        """
        token = read_options.set(None)  # A stale read must not count as confirmed.
        try:
            return await self._read(ReadTxn.policy), True
        except StateUnconfirmed:
            return await self._this_member.read_local(ReadTxn.policy), False
        finally:
            read_options.reset(token)

    async def _warning_fields(self, policy: ReplicationPolicy) -> dict[str, Any]:
        """Return the fields of the policy's PolicyWarnings, as keyword arguments."""
        limited = await self._this_member.read_local(limited_regions)
        warnings = await asyncio.to_thread(policy_warnings, policy, frozenset(self._cluster.regions), limited)
        return msgspec.structs.asdict(warnings)

    async def _resolve_image(self, repository: RepositoryName, reference: Reference) -> tuple[Digest, _Image]:
        """Resolve a reference, and return the digest of the manifest and the content of the image.

        The content of a digest never changes, so a digest that is in the local state needs no confirmation from the
        leader.
        """
        view = None
        if isinstance(reference, Digest):
            view = await self._this_member.read_local(lambda txn: txn.resolve(repository, reference))
        view = view or await self._read(lambda txn: txn.resolve(repository, reference))
        if view is None:
            raise NotFound(f"manifest {reference} not found in repository {repository}")
        return view.digest, await self._this_member.read_local(partial(_read_image, repository, view.digest))


def _read_image(repository: RepositoryName, digest: Digest, txn: ReadTxn) -> _Image:
    blobs, is_truncated = txn.image_blobs(repository, digest, MAX_IMAGE_BLOBS)
    if is_truncated:
        raise TooLarge(f"the image and its referrers have more than {MAX_IMAGE_BLOBS} blobs or manifests")
    listed = [blob for blob, _ in blobs]
    attached = attached_blobs(txn, repository, digest, listed)
    return _Image(listed, _uncached_platforms(PlatformFilter(txn, repository), digest), attached)


def _uncached_platforms(platform_filter: PlatformFilter, digest: Digest) -> tuple[str, ...]:
    names = set(platform_filter.absent_images(digest).values())
    return tuple(sorted(names)[:MAX_UNCACHED_PLATFORMS])


def _needed_parts(repository: RepositoryName, digest: Digest, txn: ReadTxn) -> dict[str, RequiredPart]:
    """Return the regions in which a part of an image counts as complete. An empty part never does."""
    parts = required_parts(txn, txn.policy().policy, repository, digest)
    return {region: part for region, part in parts.items() if part.pulled}


def _blob_details(digest: Digest, recorded: BlobRecord, *, is_attached: bool = False) -> BlobDetails:
    return BlobDetails(str(digest), recorded.facts.size_bytes, recorded.locations, recorded.denied_regions, is_attached)


def _to_member_status(result: MemberStatus | UnreachableMember) -> MemberStatus:
    if isinstance(result, MemberStatus):
        return result
    return MemberStatus(member=result.member, region=result.region, state="unreachable", reason=result.reason)


def _to_member_plan(result: MemberPlan | UnreachableMember) -> MemberPlan:
    if isinstance(result, MemberPlan):
        return result
    return MemberPlan(
        member=result.member, region=result.region, state="unreachable", complete=False, reason=result.reason
    )


def _skipped_fetch(reply: PresenceReply, blobs: int) -> FetchBlobsResponse | UnreachableMember:
    if reply.presence is None:
        return UnreachableMember(reply.member, reply.region, reply.reason)
    return FetchBlobsResponse(member=reply.member, region=reply.region, queued=0, present=0, unknown=0, denied=blobs)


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
