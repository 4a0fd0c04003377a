"""The images that mirrors copy, for the features that may not depend on `node.features.external.mirrors`."""

from __future__ import annotations

import msgspec

from consensus.model import globs
from consensus.state.read.rows import ResourceRows
from consensus.state.read.view import ReadTxn

MIRROR_KIND = "Mirror"


class MirrorScope(msgspec.Struct, frozen=True):
    """The fields of a Mirror that select images."""

    repositories: tuple[str, ...]
    tags: tuple[str, ...] = ()

    def selects_tag(self, name: str) -> bool:
        """Return whether the mirror copies a tag of one of its repositories."""
        return not self.tags or globs.matches(self.tags, name)


def all_mirrors(txn: ReadTxn) -> dict[str, MirrorScope]:
    """Return the mirrors by name."""
    return txn.compiled((MIRROR_KIND,), _decode)


def mirrors_of(txn: ReadTxn, repository: str) -> dict[str, MirrorScope]:
    """Return the mirrors that select a repository, by name."""
    return {name: scope for name, scope in all_mirrors(txn).items() if globs.matches(scope.repositories, repository)}


def _decode(rows: ResourceRows) -> dict[str, MirrorScope]:
    return {name: msgspec.json.decode(spec, type=MirrorScope) for _, name, spec in rows}
