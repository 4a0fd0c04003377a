"""Early checks of tag rules and quotas, which save the work of a request that the state machine would refuse."""

from __future__ import annotations

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.rules import TagChange, Violation
from consensus.state.rules import quotas
from consensus.state.view import ReadTxn, StateReader
from node.errors import RuleViolated, TooManyPendingBlobs

PENDING_QUOTA_FACTOR = 2  # The layers that a refused push leaves behind must not block the next push.
MAX_PENDING_BLOBS = 20_000  # Per quota. This bounds the time of a check.

_NEXT_TAGS = (
    "SELECT name FROM tags INDEXED BY tags_by_content WHERE repository = (SELECT id FROM repositories WHERE name = ?)"
    " AND content = (SELECT id FROM contents WHERE digest = ?) AND name > ? ORDER BY name LIMIT ?"
)


class ArrivingBlob(NamedTuple):
    """A blob of at least `size_bytes` that is uploaded or mounted. `is_start` means that no data has been sent yet."""

    digest: Digest | None
    size_bytes: int
    is_start: bool = False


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


def check_additions(additions: Sequence[Addition], txn: ReadTxn) -> None:
    """Raise RuleViolated if a rule or a quota forbids making all of the additions together."""
    rules = txn.rules()
    new_tags = Counter[str]()
    new_content = defaultdict[str, dict[tuple[object, Digest], int]](dict)  # By quota.
    for repository, tags, manifests, blobs, _, copies in additions:
        sources = {digest: source.value for source, digest in copies}
        names = rules.quotas.of(repository.value).keys()
        for tag, digest in tags.items():
            current = txn.resolve(repository, tag)
            new_tags.update(() if current else names)
            change: TagChange = "move" if current else "create"
            violation = txn.check_tag(repository.value, tag.value, change, digest, sources.get(digest, ""))
            if violation and not (current and current.digest == digest):
                raise RuleViolated(violation, rules)
        for name in names:
            for is_counted, sizes in ((quotas.is_manifest_counted, manifests), (quotas.is_counted, blobs)):
                new_content[name] |= {
                    (is_counted, digest): size_bytes
                    for digest, size_bytes in sizes.items()
                    if not txn.inspect(lambda db: is_counted(db, name, digest))  # noqa: B023
                }
    for name, content in sorted(new_content.items()):
        old = txn.inspect(partial(quotas.usage, name=name))
        new = old._replace(size_bytes=old.size_bytes + sum(content.values()), tags=old.tags + new_tags[name])
        if violation := quotas.excess(name, rules.quotas.all[name], old, new):
            raise RuleViolated(violation)


async def check_tags_deletable(views: StateReader, repository: RepositoryName, digest: Digest, batch: int) -> None:
    """Raise RuleViolated if a rule protects any tag of a manifest. The local state must be up to date."""
    rules = views.read(ReadTxn.rules)
    after = ""
    while rules.immutability.of(repository.value) and (
        rows := views.read(lambda txn: txn.query(_NEXT_TAGS, repository.value, digest.packed, after, batch))  # noqa: B023
    ):
        for (tag,) in rows:
            if violation := views.read(
                partial(ReadTxn.check_tag, repository=repository.value, tag=tag, change="delete")
            ):
                raise RuleViolated(violation)
        (after,) = rows[-1]
        await asyncio.sleep(0)


def allowed_blob_bytes(
    additions: Sequence[Addition], txn: ReadTxn, *, expects_manifest: bool, reserved: Sequence[Addition]
) -> float:
    """Return the size that the quotas allow for the arriving blobs, or raise RuleViolated if one is larger.

    A blob uses quota only once a manifest references it. Until then, such blobs together may have PENDING_QUOTA_FACTOR
    times the quota's size. Without `expects_manifest`, they must fit in the quota's free space. The blobs in
    `reserved` count too, although the state may not have them yet.
    """
    limits = [
        _allowed_bytes(
            txn, addition.arriving, name, quota.max_bytes, expects_manifest=expects_manifest, reserved=reserved
        )
        for addition in additions
        if addition.arriving
        for name, quota in txn.rules().quotas.of(addition.repository.value).items()
        if quota.max_bytes is not None
    ]
    return min(limits, default=math.inf)


def _reserved_sizes(txn: ReadTxn, quota: str, reserved: Sequence[Addition]) -> dict[bytes, int]:
    """Return the sizes of the reserved blobs that are new to a quota, by packed digest."""
    rules = txn.rules()
    blobs = [addition.arriving for addition in reserved if quota in rules.quotas.of(addition.repository.value)]
    return {
        blob.digest.packed: blob.size_bytes
        for blob in blobs
        if blob and blob.digest and not txn.inspect(partial(quotas.is_counted, name=quota, blob=blob.digest))
    }


def _allowed_bytes(
    txn: ReadTxn,
    blob: ArrivingBlob,
    quota: str,
    max_bytes: int,
    *,
    expects_manifest: bool,
    reserved: Sequence[Addition],
) -> float:
    if blob.digest and txn.inspect(partial(quotas.is_counted, name=quota, blob=blob.digest)):
        return math.inf
    used_bytes = txn.inspect(partial(quotas.usage, name=quota)).size_bytes

    # A blob with an unknown digest may be one that the quota already counts, unless it is larger than all of them.
    allowed_bytes = max(max_bytes - used_bytes, 0 if blob.digest or blob.is_start else used_bytes)
    if blob.size_bytes > allowed_bytes:
        raise RuleViolated(Violation("bytes", quota, usage=used_bytes, needed=blob.size_bytes, limit=max_bytes))
    if blob.digest is None or txn.cluster_version < quotas.PENDING_BLOBS_VERSION:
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
