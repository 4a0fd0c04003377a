"""Scans the metadata for the blobs that a region has to fetch, one manifest at a time in log order.

A manifest is present once the region has its blobs, the blobs of its children, and the blobs of all their referrers.
A rule with platforms leaves out some children (see `replication.placement.platforms`).
Each push and each new tag is evaluated separately, because it can make a region require everything below that manifest.
A scan therefore misses nothing if it sees every log entry after some index, and everything before that index once.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import chain
from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.model.policy import ReplicationPolicy
from consensus.state.read.view import PushedManifest, ReadTxn
from replication.fetch.sources import BlobRequest, Priority
from replication.peers.messages import TransferReason
from replication.placement.backlog import PlannedFetch
from replication.placement.platforms import PlatformFilter
from replication.placement.queries import ProjectPosition, descendants, project_manifests
from replication.placement.rules import (
    Placement,
    RegionRequirement,
    combines_manifests,
    denied_regions,
    filters_by_manifest,
    place,
    rules_of,
    split_by_platforms,
)

BATCH_SIZE = 64  # Manifests per step.
MAX_RELATED_MANIFESTS = 1000  # The indexes and subjects above a manifest. Its children do not count.
# Per image, including its children and referrers. One manifest has up to about 58,000 blobs or 45,000 children.
MAX_BLOBS = 100_000
# The manifests below a new push that are evaluated one by one. The next periodic scan finds the rest. Starting one
# early would let a single project restart the scan of all others with each push.
MAX_DESCENDANTS = 128
FIRST_REPOSITORIES = 16  # Usually enough to find one that allows the blob in a region.
MAX_REPOSITORIES = 10_000


@dataclass(frozen=True, slots=True)
class ScanCursor:
    """The progress of a scan under one policy version.

    The log has been scanned up to index `newest`, except for the entries at or below `oldest`. Those older entries are
    scanned once for each priority, the highest first. `level` is the number of priorities that are finished.

    One entry can have more manifests than a step can scan. `new_rest` and `old_rest` hold those that remain of the next
    entry in each direction.

    `projects` has the position in each project that is scanned again because its own rules have changed.
    """

    version: int = 0
    newest: int = 0
    oldest: int = 0
    level: int = 0
    new_rest: tuple[PushedManifest, ...] = ()
    old_rest: tuple[PushedManifest, ...] = ()
    projects: tuple[ProjectPosition, ...] = ()

    def with_changed_projects(self, version: int, projects: Collection[str]) -> ScanCursor:
        """Return the cursor for a policy version in which only the rules of these projects have changed."""
        others = [position for position in self.projects if position.project not in projects]
        return replace(self, version=version, projects=(*others, *map(ProjectPosition, sorted(projects))))


class _RulePlan(NamedTuple):
    """The requirement of some rules for one manifest, and the fetches that meet it. `blobs` counts present ones too."""

    requirement: RegionRequirement
    missing: list[PlannedFetch]
    blobs: int
    is_truncated: bool


@dataclass(frozen=True, slots=True)
class PolicyScan:
    """A scan of the metadata for one region under one policy.

    `is_present` returns whether a blob is in the local store. `was_present` may return a cached answer, which is good
    enough for old images; it defaults to `is_present`. `on_push` is called for each new push that the region must
    store, with the missing blobs. Rules with different platforms get separate calls. `on_truncated` is called instead
    for a new push with too many blobs or manifests to plan at once. The caller must then scan the older manifests
    again, which plans each of them separately.
    """

    policy: ReplicationPolicy
    region: str
    is_present: Callable[[Digest], bool]
    on_push: Callable[[RegionRequirement, list[PlannedFetch]], None] = lambda *_: None
    was_present: Callable[[Digest], bool] | None = None
    on_truncated: Callable[[], None] | None = None

    def advance(
        self, txn: ReadTxn, cursor: ScanCursor, *, new_limit: int, old_limit: int
    ) -> tuple[ScanCursor, list[PlannedFetch]]:
        """Scan the next batch of manifests, and return the new cursor and the planned fetches.

        New manifests are scanned while there are fewer than `new_limit` fetches. Old manifests are then scanned, by
        priority and newest first, while there are fewer than `old_limit`. The cursor is unchanged if nothing is left.
        """
        fetches: list[PlannedFetch] = []
        batch = cursor.new_rest or txn.pushed_manifests(cursor.newest, txn.applied, BATCH_SIZE)
        for pushed, rest in _with_rest(tuple(batch)):
            if len(fetches) >= new_limit:
                break
            for plan in self._plan_new_push(txn, pushed):
                fetches += plan.missing
                if not plan.is_truncated:  # The arrival of only some of its blobs must not meet an SLO.
                    self.on_push(plan.requirement, plan.missing)
            cursor = replace(cursor, newest=pushed.entry - 1 if rest else pushed.entry, new_rest=rest)

        if cursor.projects and len(fetches) < old_limit:
            cursor = self._scan_next_project(txn, cursor, fetches)
        cursor = self._scan_older(txn, cursor, old_limit, fetches)
        return cursor, fetches

    def fetches_for(self, txn: ReadTxn, pushed: PushedManifest) -> list[PlannedFetch]:
        """Return fetches for the missing blobs that this manifest requires in the region."""
        return [fetch for plan in self._plan_manifest(txn, pushed) for fetch in plan.missing]

    def _scan_next_project(self, txn: ReadTxn, cursor: ScanCursor, fetches: list[PlannedFetch]) -> ScanCursor:
        """Scan one batch of the project whose turn it is, and append to `fetches`. Return the new cursor."""
        start, *waiting = cursor.projects
        scan = PolicyScan(self.policy, self.region, self.was_present or self.is_present)
        batch = project_manifests(txn, start, BATCH_SIZE)
        for position, digest in batch:
            fetches += scan.fetches_for(txn, PushedManifest(0, RepositoryName(position.repository), digest))

        if len(batch) == BATCH_SIZE:
            last_position, _ = batch[-1]
            waiting.append(last_position)
        return replace(cursor, projects=tuple(waiting))

    def _scan_older(self, txn: ReadTxn, cursor: ScanCursor, limit: int, fetches: list[PlannedFetch]) -> ScanCursor:
        """Scan older manifests and append to `fetches`. Return the new cursor."""
        if not cursor.oldest:
            return replace(cursor, level=0)

        scanned = 0
        is_present = self.was_present or self.is_present
        levels = sorted({rule.priority for rule in self.policy.rules if self.region in rule.regions}, reverse=True)
        while cursor.oldest and cursor.level < len(levels) and scanned < BATCH_SIZE:
            rules = tuple(rule for rule in self.policy.rules if rule.priority == levels[cursor.level])
            scan = PolicyScan(ReplicationPolicy(rules=rules, residency=self.policy.residency), self.region, is_present)

            batch = cursor.old_rest or txn.pushed_manifests(0, cursor.oldest, BATCH_SIZE, last=True)
            for pushed, rest in _with_rest(tuple(batch)):
                if len(fetches) >= limit:
                    return cursor
                fetches += scan.fetches_for(txn, pushed)
                scanned += 1
                cursor = replace(cursor, oldest=pushed.entry if rest else pushed.entry - 1, old_rest=rest)

            if not batch or not cursor.oldest:
                cursor = replace(cursor, oldest=cursor.newest, level=cursor.level + 1)
        return cursor if cursor.level < len(levels) else replace(cursor, oldest=0, level=0)

    def _plan_new_push(self, txn: ReadTxn, pushed: PushedManifest) -> list[_RulePlan]:
        """Plan a new manifest or tag, and the manifests below it that a rule matches only together with it."""
        plans = list(self._plan_manifest(txn, pushed))
        matched = {name for plan in plans for name in plan.requirement.rules}
        rules = [rule for rule in rules_of(self.policy, str(pushed.repository)) if self.region in rule.regions]
        unmatched = tuple(rule for rule in rules if combines_manifests(rule) and rule.name not in matched)
        if not unmatched:
            return plans

        scan = replace(self, policy=ReplicationPolicy(rules=unmatched, residency=self.policy.residency))
        platform_filter = PlatformFilter(txn, pushed.repository)  # The manifests share its limit.
        blobs = 0
        for digest in descendants(txn, pushed.repository, pushed.digest, MAX_DESCENDANTS):
            for plan in scan._plan_manifest(txn, pushed._replace(digest=digest), platform_filter):
                plans.append(plan)
                blobs += plan.blobs
            if blobs >= MAX_BLOBS or platform_filter.is_overused:
                break
        return plans

    def _plan_manifest(
        self, txn: ReadTxn, pushed: PushedManifest, platform_filter: PlatformFilter | None = None
    ) -> Iterator[_RulePlan]:
        """Yield a plan for each list of platforms among the rules that require the manifest in the region."""
        platform_filter = platform_filter or PlatformFilter(txn, pushed.repository)
        placement = placement_of(txn, self.policy, pushed.repository, pushed.digest, platform_filter)
        requirement = placement.requirements.get(self.region)
        if requirement is None:
            return

        for platforms, part in split_by_platforms(self.policy, str(pushed.repository), requirement).items():
            selected = platform_filter.selected_blobs(pushed.digest, platforms) if platforms else None
            if selected:
                blobs = list((selected.pulled | selected.attached).items())
                is_truncated = False
            else:
                blobs, is_truncated = txn.image_blobs(pushed.repository, pushed.digest, MAX_BLOBS)

            if is_truncated and self.on_truncated:
                self.on_truncated()
            if selected is None or blobs:  # An index without any of the platforms does not count towards an SLO.
                yield _RulePlan(part, self._missing_blobs(txn, pushed, part, blobs), len(blobs), is_truncated)

    def _missing_blobs(
        self, txn: ReadTxn, pushed: PushedManifest, requirement: RegionRequirement, blobs: Iterable[tuple[Digest, int]]
    ) -> list[PlannedFetch]:
        fetches = []
        repository = str(pushed.repository)
        rule = requirement.rules[0]
        for digest, size_bytes in blobs:
            blob = None if self.is_present(digest) else txn.blob_metadata(digest)
            if blob:
                due_ms = blob.pushed_ms + 1000 * requirement.deadline_seconds if requirement.deadline_seconds else None
                fetches.append(
                    PlannedFetch(
                        digest, size_bytes, requirement.priority, blob.pushed_ms, due_ms, repository, rule=rule
                    )
                )
        return fetches

    def requires(self, txn: ReadTxn, digest: Digest) -> bool:
        """Return whether any image requires the blob in this region, or too many reference it to check them all."""
        if self.region not in self.policy.target_regions:
            return False
        referencing = txn.manifests_referencing(digest, MAX_RELATED_MANIFESTS)
        if len(referencing) == MAX_RELATED_MANIFESTS:
            return True

        filter_of = cache(partial(PlatformFilter, txn))  # The manifests of one repository share a limit.
        for name, manifest in referencing:
            repository = RepositoryName(name)
            if self.region in placement_of(txn, self.policy, repository, manifest, filter_of(repository)).requirements:
                return True
        return False


def _with_rest(batch: tuple[PushedManifest, ...]) -> Iterator[tuple[PushedManifest, tuple[PushedManifest, ...]]]:
    """Yield as many manifests as one step may scan, each with the later ones of the same log entry."""
    ends = {pushed.entry: position + 1 for position, pushed in enumerate(batch)}
    for position, pushed in enumerate(batch[: 2 * BATCH_SIZE]):
        yield pushed, batch[position + 1 : ends[pushed.entry]]


def placement_of(
    txn: ReadTxn,
    policy: ReplicationPolicy,
    repository: RepositoryName,
    digest: Digest,
    platform_filter: PlatformFilter | None = None,
) -> Placement:
    """Return the placement of a manifest. Related manifests are read only if a rule filters by tag, type or platform.

    Pass a `platform_filter` for the repository if several calls should share its limit.
    """
    rules = rules_of(policy, str(repository))
    platform_filter = platform_filter or PlatformFilter(txn, repository)
    selectors = (
        platform_filter.all_related_manifests(digest, MAX_RELATED_MANIFESTS) if filters_by_manifest(rules) else []
    )

    by_platforms = {
        platforms: platform_filter.related_manifests(digest, platforms, MAX_RELATED_MANIFESTS)
        for platforms in dict.fromkeys(rule.platforms for rule in rules if rule.platforms)
    }
    return place(policy, str(repository), selectors, by_platforms)


class RequiredPart(NamedTuple):
    """The part of an image that the rules of one region require. `blobs` includes those of referrers.

    `pulled` has the blobs that clients on the `platforms` pull. It is empty if the image has none of the platforms.
    """

    platforms: tuple[str, ...]
    blobs: frozenset[Digest]
    pulled: frozenset[Digest]


def required_parts(
    txn: ReadTxn,
    policy: ReplicationPolicy,
    repository: RepositoryName,
    digest: Digest,
    platform_filter: PlatformFilter | None = None,
) -> dict[str, RequiredPart]:
    """Return the required part of an image for each region whose rules all leave out some of its platforms.

    Pass a `platform_filter` for the repository if several calls should share its limit.
    """
    if not any(rule.platforms for rule in rules_of(policy, str(repository))):
        return {}

    platform_filter = platform_filter or PlatformFilter(txn, repository)
    if platform_filter.is_exhausted:
        return {}

    selected_blobs = cache(partial(platform_filter.selected_blobs, digest))
    parts = {}
    for region, requirement in placement_of(txn, policy, repository, digest, platform_filter).requirements.items():
        lists = split_by_platforms(policy, str(repository), requirement)
        selections = [selected for platforms in lists if platforms and (selected := selected_blobs(platforms))]
        if len(selections) < len(lists):  # One of the rules requires the whole image.
            continue

        names = tuple(dict.fromkeys(chain.from_iterable(lists)))
        pulled = frozenset(chain.from_iterable(selected.pulled for selected in selections))
        attached = frozenset(chain.from_iterable(selected.attached for selected in selections))
        parts[region] = RequiredPart(names, pulled | attached, pulled)
    return parts


def is_allowed(txn: ReadTxn, region: str, digest: Digest) -> bool:
    """Return whether at least one repository that contains the blob is allowed in the region.

    Only the first MAX_REPOSITORIES repositories are checked. The check is nearly free if no residency rule denies the
    region, and cheap if one of the first few repositories is allowed.
    """
    policy = txn.policy().policy
    if region not in policy.restricted_regions:
        return True

    for limit in (FIRST_REPOSITORIES, MAX_REPOSITORIES):
        for name in txn.repositories_with(digest, limit):
            if region not in denied_regions(policy, name):
                return True
    return False


def mount_sources(txn: ReadTxn, digest: Digest, target: str) -> Iterator[str]:
    """Yield the repositories from which the residency rules allow mounting a blob into `target`.

    The candidates are the repositories that contain the blob. A repository qualifies if `target` is denied in every
    region in which it is denied itself. Any other mount would let the blob into a region.
    """
    policy = txn.policy().policy
    denied = denied_regions(policy, target)
    for limit in (FIRST_REPOSITORIES, MAX_REPOSITORIES):
        names = txn.repositories_with(digest, limit)
        yield from (name for name in names if denied_regions(policy, name) <= denied)
        if len(names) < limit:
            return


def is_denied(txn: ReadTxn, region: str, digest: Digest) -> bool:
    """Return whether a residency rule denies the blob in the region.

    A blob without a repository is not denied. It may come from a push, whose repository was checked
    with the request for its copy. Code that sends blobs to other regions must use `is_allowed` instead.
    """
    return not is_allowed(txn, region, digest) and bool(txn.repositories_with(digest, 1))


def build_blob_request(
    txn: ReadTxn,
    digest: Digest,
    size_bytes: int,
    local_store: StoreId,
    priority: Priority = Priority.PREFETCH,
    *,
    reason: TransferReason,
) -> BlobRequest:
    """Build the request to fetch a blob, with its part digests and its locations other than `local_store`."""
    sources = tuple(store for store in txn.blob_locations(digest) if store != local_store)
    blob = txn.blob_metadata(digest)
    if blob is None:
        return BlobRequest(digest, size_bytes, sources, priority=priority, reason=reason)
    is_for_cache = priority <= Priority.PREFETCH
    return BlobRequest(digest, size_bytes, sources, blob.parts, blob.pushed_ms, priority, is_for_cache, reason=reason)
