"""Early checks of tag rules and quotas, which save the work of a request that the state machine would refuse."""

from __future__ import annotations

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from consensus.db.metadata_prices import LINK_BYTES, REPOSITORY_BYTES
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.project_limits import QuotaLimits
from consensus.model.projects import PROJECT_KIND, project_of
from consensus.model.rules import TagChange, Violation
from consensus.state.commands.intents import PendingBlob
from consensus.state.read.intents import is_current
from consensus.state.read.resources import get_resource
from consensus.state.read.rules import history_usage, quotas
from consensus.state.read.rules.limits import QuotaState, limits_on
from consensus.state.read.view import ReadTxn, StateReader
from consensus.system import sqlite
from node.errors import RuleViolated, TooManyDeletedBlobs, TooManyPendingBlobs
from node.registry import queries

PENDING_QUOTA_FACTOR = 2  # The layers that a refused push leaves behind must not block the next push.
# By default, deleted layers stay for 15 days. This lets a project replace all of its content every day.
DELETED_QUOTA_FACTOR = 20
MAX_PENDING_BLOBS = 20_000  # Per quota. This bounds the time of a check.


class ArrivingBlob(NamedTuple):
    """A blob of at least `size_bytes` that is uploaded or mounted.

    `is_start` means that no data has been sent yet. `pending` is its record, if it has been acknowledged with one.
    """

    digest: Digest | None
    size_bytes: int
    is_start: bool = False
    pending: PendingBlob | None = None


class Addition(NamedTuple):
    """The content that a change adds to one repository, as far as it is known.

    Attributes:
        tags: The tags that it sets.
        manifests, blobs: The sizes in bytes of the manifests that it adds, and of the blobs that they reference.
        arriving: A blob that it adds without a manifest.
        copies: The source and the digest of each image that it copies from a repository.
    """

    repository: RepositoryName
    tags: Mapping[Tag, Digest] = {}
    manifests: Mapping[Digest, int] = {}
    blobs: Mapping[Digest, int] = {}
    arriving: ArrivingBlob | None = None
    copies: Sequence[tuple[RepositoryName, Digest]] = ()

    @property
    def is_only_blob(self) -> bool:
        """Whether the change adds no more than an arriving blob."""
        return not (self.tags or self.manifests or self.blobs or self.copies)


def limits_of(txn: ReadTxn, repository: str, account: str = "") -> list[QuotaState]:
    """Return the limits on what an account adds to a repository, with their usage."""
    projects = txn.project_limits()
    return txn.inspect(lambda connection: limits_on(connection, projects, repository, account))


def require_project(txn: ReadTxn, repository: RepositoryName) -> None:
    """Raise RuleViolated if the settings require a project that does not exist."""
    project = project_of(repository.value)
    if txn.project_limits().requires_project(repository.value) and not get_resource(txn, PROJECT_KIND, project):
        raise RuleViolated(Violation("project", project, repository.value))


def check_additions(additions: Sequence[Addition], txn: ReadTxn) -> None:
    """Raise RuleViolated if a rule or a quota forbids making all of the additions together."""
    limits: dict[str, QuotaLimits] = {}
    new_tags = Counter[str]()
    new_manifests = defaultdict[str, dict[Digest, int]](dict)  # The sizes in bytes, by quota.
    new_blobs = defaultdict[str, dict[Digest, int]](dict)
    for addition in additions:
        created_tags = _check_tags(txn, addition)
        if not (addition.tags or addition.manifests or addition.blobs):
            continue  # A linearizable read of the usage would wait for every region.

        project = project_of(addition.repository.value)
        quota = txn.project_limits().of(addition.repository.value)
        limits[project] = quota
        new_tags[project] += created_tags
        if quota.max_bytes is not None:
            new_manifests[project] |= _uncounted(txn, project, addition.manifests, quotas.is_manifest_counted)
            new_blobs[project] |= _uncounted(txn, project, addition.blobs, quotas.is_counted)
            if addition.copies:  # A push was checked when its blobs arrived, and a rollback adds none.
                _check_deleted(txn, project, quota.max_bytes, addition.blobs)

    for name in sorted(limits):
        new_bytes = sum(new_manifests[name].values()) + sum(new_blobs[name].values())
        old = txn.inspect(partial(quotas.usage, name=name))
        new = old._replace(size_bytes=old.size_bytes + new_bytes, tags=old.tags + new_tags[name])
        if violation := quotas.excess(name, limits[name], old, new):
            raise RuleViolated(violation)


def _check_tags(txn: ReadTxn, addition: Addition) -> int:
    """Raise RuleViolated if a rule forbids setting one of the tags. Return the number of tags that are new."""
    sources = {digest: source.value for source, digest in addition.copies}
    created = 0
    for tag, digest in addition.tags.items():
        current = txn.resolve(addition.repository, tag)
        if current is None:
            created += 1

        change: TagChange = "move" if current else "create"
        violation = txn.check_tag(addition.repository.value, tag.value, change, digest, sources.get(digest, ""))
        is_unchanged = current is not None and current.digest == digest
        if violation and not is_unchanged:
            raise RuleViolated(violation, txn.rules())
    return created


def _uncounted(
    txn: ReadTxn, quota: str, sizes: Mapping[Digest, int], is_counted: Callable[[sqlite.Connection, str, Digest], bool]
) -> dict[Digest, int]:
    """Return the entries of `sizes` that the quota does not count yet."""

    def is_new(digest: Digest) -> bool:
        return not txn.inspect(lambda connection: is_counted(connection, quota, digest))

    return {digest: size_bytes for digest, size_bytes in sizes.items() if is_new(digest)}


async def check_tags_deletable(views: StateReader, repository: RepositoryName, digest: Digest, batch: int) -> None:
    """Raise RuleViolated if a rule protects any tag of a manifest. The local state must be up to date."""
    rules = views.read_blocking(ReadTxn.rules)
    if not rules.protecting(repository.value):
        return

    next_tags = partial(queries.tags_after, repository=repository, manifest=digest, limit=batch)
    after = ""
    while tags := views.read_blocking(partial(next_tags, after=after)):
        for tag in tags:
            violation = views.read_blocking(
                partial(ReadTxn.check_tag, repository=repository.value, tag=tag, change="delete")
            )
            if violation:
                raise RuleViolated(violation)
        after = tags[-1]
        await asyncio.sleep(0)


def allowed_blob_bytes(
    additions: Sequence[Addition], txn: ReadTxn, *, expects_manifest: bool, reserved: Sequence[Addition], account: str
) -> float:
    """Return the size that the quotas allow for the arriving blobs, or raise RuleViolated if one is larger.

    A blob uses quota only once a manifest references it. Until then, such blobs together may have PENDING_QUOTA_FACTOR
    times the quota's size. Without `expects_manifest`, they must fit in the quota's free space. The blobs in
    `reserved` count too, although the state may not have them yet. No new blob is allowed while the deleted ones that
    are still stored exceed DELETED_QUOTA_FACTOR times the quota's size.
    """
    allowed_bytes = math.inf
    for addition in additions:
        if addition.arriving is None:
            continue
        limits = limits_of(txn, addition.repository.value, account)
        _check_link(txn, addition.repository, addition.arriving, limits)
        for quota in limits:
            limit_bytes = _allowed_bytes(
                txn, addition.arriving, quota, expects_manifest=expects_manifest, reserved=reserved
            )
            allowed_bytes = min(allowed_bytes, limit_bytes)
    return allowed_bytes


def _check_link(txn: ReadTxn, repository: RepositoryName, blob: ArrivingBlob, limits: list[QuotaState]) -> None:
    """Raise RuleViolated if the limits on repositories or on metadata have no room for a blob in the repository."""
    is_used = queries.is_repository_used(txn, repository)
    new_bytes = LINK_BYTES + (REPOSITORY_BYTES if is_used is None else 0)
    for name, quota, old in limits:
        new = old._replace(repositories=old.repositories + (not is_used), metadata_bytes=old.metadata_bytes + new_bytes)
        violation = quotas.excess(name, quota, old, new)
        if violation and not (blob.digest and txn.blob(repository, blob.digest)):
            raise RuleViolated(violation)


def _check_deleted(txn: ReadTxn, quota: str, max_bytes: int, blobs: Collection[Digest | None]) -> None:
    """Raise TooManyDeletedBlobs if a quota's deleted blobs exceed their limit, and one of `blobs` may be new to it."""
    deleted_bytes = txn.inspect(partial(quotas.usage, name=quota)).deleted_bytes
    limit_bytes = DELETED_QUOTA_FACTOR * max_bytes
    if deleted_bytes <= limit_bytes:
        return

    for blob in blobs:
        if blob is None or txn.inspect(partial(quotas.references, name=quota, blob=blob)) is None:
            window_seconds = txn.inspect(history_usage.read_policy).rollback_window_seconds
            violation = Violation("bytes", quota, usage=deleted_bytes, needed=1, limit=limit_bytes)
            raise TooManyDeletedBlobs(violation, window_seconds)


def _reserved_sizes(txn: ReadTxn, quota: str, reserved: Sequence[Addition]) -> dict[bytes, int]:
    """Return the sizes of the reserved blobs that are new to a quota, by packed digest."""
    blobs = [addition.arriving for addition in reserved if project_of(addition.repository.value) == quota]
    sizes = {blob.digest: blob.size_bytes for blob in blobs if blob and blob.digest and _is_unrecorded(txn, blob)}
    counted = txn.inspect(partial(quotas.counted_blobs, name=quota, blobs=sizes))
    return {digest.packed: size_bytes for digest, size_bytes in sizes.items() if digest not in counted}


def _is_unrecorded(txn: ReadTxn, blob: ArrivingBlob) -> bool:
    """Return whether a reservation still counts. It can outlast its record, which any process may have committed."""
    record = blob.pending
    return record is None or (txn.blob(record.repository, record.blob.digest) is None and is_current(txn, record))


def _allowed_bytes(
    txn: ReadTxn, blob: ArrivingBlob, state: QuotaState, *, expects_manifest: bool, reserved: Sequence[Addition]
) -> float:
    quota = state.name
    max_bytes = state.limits.max_bytes
    if max_bytes is None or (blob.digest and txn.inspect(partial(quotas.is_counted, name=quota, blob=blob.digest))):
        return math.inf
    used_bytes = state.usage.size_bytes

    # A blob with an unknown digest may be one that the quota already counts, unless it is larger than all of them.
    allowed_bytes = max(max_bytes - used_bytes, 0 if blob.digest or blob.is_start else used_bytes)
    if blob.size_bytes > allowed_bytes:
        raise RuleViolated(Violation("bytes", quota, usage=used_bytes, needed=blob.size_bytes, limit=max_bytes))
    if blob.digest or blob.is_start:
        _check_deleted(txn, quota, max_bytes, [blob.digest])
    if blob.digest is None:
        return allowed_bytes  # An upload is checked again with its digest before it is committed.

    pending = txn.inspect(partial(quotas.pending_blobs, name=quota, limit=MAX_PENDING_BLOBS))
    sizes = dict(pending)
    if blob.digest.packed in sizes:
        return allowed_bytes

    sizes = _reserved_sizes(txn, quota, reserved) | sizes
    sizes.pop(blob.digest.packed, None)  # Another request for the same blob may still be refused.
    pending_bytes = sum(sizes.values())
    limit_bytes = PENDING_QUOTA_FACTOR * max_bytes if expects_manifest else allowed_bytes
    if pending_bytes + blob.size_bytes > limit_bytes or len(pending) == MAX_PENDING_BLOBS:
        raise TooManyPendingBlobs(
            Violation("bytes", quota, usage=pending_bytes, needed=blob.size_bytes, limit=limit_bytes)
        )
    return min(allowed_bytes, limit_bytes - pending_bytes)
