"""Early checks of tag rules and quotas, which save the work of a request that the state machine would refuse."""

from __future__ import annotations

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.rules import Violation
from consensus.state.rules import quotas
from consensus.state.view import ReadTxn, StateReader
from node.errors import RuleViolated
from node.metadata.consistency import Consistency

_NEXT_TAGS = (
    "SELECT name FROM tags INDEXED BY tags_by_content WHERE repository = (SELECT id FROM repositories WHERE name = ?)"
    " AND content = (SELECT id FROM contents WHERE digest = ?) AND name > ? ORDER BY name LIMIT ?"
)


class Addition(NamedTuple):
    """The tags that a change sets in one repository, and the sizes of the manifests and blobs that it needs there."""

    repository: RepositoryName
    tags: Mapping[Tag, Digest]
    manifests: Mapping[Digest, int]
    blobs: Mapping[Digest, int]


def check_additions(additions: Sequence[Addition], txn: ReadTxn) -> None:
    """Raise RuleViolated if a rule or a quota forbids making all of the additions together."""
    rules, new_tags = txn.rules(), Counter[str]()
    new_content = defaultdict[str, dict[tuple[object, Digest], int]](dict)  # By quota.
    for repository, tags, manifests, blobs in additions:
        names = rules.quotas.of(repository.value).keys()
        for tag, digest in tags.items():
            current = txn.resolve(repository, tag)
            new_tags.update(() if current else names)
            violation = rules.check_tag(repository.value, tag.value, "move" if current else "create")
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
    rules, after = views.read(ReadTxn.rules), ""
    while rules.immutability.of(repository.value) and (
        rows := views.read(lambda txn: txn.query(_NEXT_TAGS, repository.value, digest.packed, after, batch))  # noqa: B023
    ):
        for (tag,) in rows:
            if violation := rules.check_tag(repository.value, tag, "delete"):
                raise RuleViolated(violation)
        (after,) = rows[-1]
        await asyncio.sleep(0)


class QuotaCheck:
    """The checks of blob uploads. Uploads use no quota, so only a blob that no manifest could add is refused.

    The local state can let an upload pass, but a refusal is confirmed with a consistent read.
    """

    def __init__(self, views: StateReader, consistency: Consistency) -> None:
        self._views = views
        self._consistency = consistency

    async def check(
        self, repository: RepositoryName, digest: Digest | None, size_bytes: int, *, is_start: bool = False
    ) -> float:
        """Check a blob of at least `size_bytes`, and return the size up to which it needs no further check.

        Raises:
            RuleViolated: the blob does not fit in a quota.
            StateUnconfirmed: the refusal could not be confirmed.
        """
        query = partial(_allowed_bytes, repository, digest, size_bytes, is_start=is_start)
        try:
            return self._views.read(query)
        except RuleViolated:
            return await self._consistency.read(query)


def _allowed_bytes(
    repository: RepositoryName, digest: Digest | None, size_bytes: int, txn: ReadTxn, *, is_start: bool
) -> float:
    allowed_bytes = math.inf
    for name, quota in txn.rules().quotas.of(repository.value).items():
        if quota.max_bytes is None or (digest and txn.inspect(partial(quotas.is_counted, name=name, blob=digest))):
            continue
        used_bytes = txn.inspect(partial(quotas.usage, name=name)).size_bytes
        # A blob with an unknown digest may be one that the quota already counts, unless it is larger than all of them.
        allowed_bytes = min(allowed_bytes, max(quota.max_bytes - used_bytes, 0 if digest or is_start else used_bytes))
        if size_bytes > allowed_bytes:
            raise RuleViolated(Violation("bytes", name, usage=used_bytes, needed=size_bytes, limit=quota.max_bytes))
    return allowed_bytes
