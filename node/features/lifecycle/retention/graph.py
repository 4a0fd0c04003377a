"""The tags and manifests of one repository in memory, and the references that keep them there.

A tag references its manifest, an index its children, and a subject its attachments. Both retention and purges remove a
few roots, and then everything to which no reference remains.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import NamedTuple

import msgpack

from consensus.model.rules import attachment_subject
from consensus.model.tag_order import TAG_ORDER_VERSION
from consensus.state.catalog import with_tag_order
from consensus.state.reachability import is_ordinary_image
from consensus.state.view import ReadTxn

Item = str | bytes  # The name of a tag, or the packed digest of a manifest.

_TAGS = (
    "SELECT t.name, c.digest, t.time_ms, t.mod_index, {set_index}, {source_ms} FROM tags t"
    " CROSS JOIN contents c ON c.id = t.content WHERE t.repository = ? ORDER BY t.name"
)
_MANIFESTS = (
    "SELECT c.digest, c.id, m.subject, m.artifact_type, m.time_ms, max(m.mod_index, m.used_index), m.pulled_ms,"
    " m.untagged_ms, m.repushed_ms, {pulled_index} FROM manifests m CROSS JOIN contents c ON c.id = m.content"
    " WHERE m.repository = ? ORDER BY m.content"
)
_CHILDREN = (
    "SELECT c.digest, k.child FROM manifest_children k CROSS JOIN contents c ON c.id = k.content"
    " WHERE k.repository = ? ORDER BY k.child, k.content"
)
_DELETED = (
    "SELECT c.digest, c.id, d.subject, d.artifact_type, d.time_ms, d.children FROM deleted_manifests d"
    " CROSS JOIN contents c ON c.id = d.content WHERE d.repository = ? ORDER BY d.content"
)
_REPLACED_ATTACHMENTS = (
    "SELECT DISTINCT tag, previous FROM events WHERE repository = (SELECT name FROM repositories WHERE id = ?)"
    " AND tag <> '' AND tag > 'sha256-' AND tag < 'sha256.' AND type = 'tag.set' AND previous <> x''"
)
_DELETED_ATTACHMENTS = (
    "SELECT c.digest, a.digest FROM deleted_attachments a CROSS JOIN contents c ON c.id = a.content"
    " WHERE a.repository = ? AND a.tag <> ''"
)


class StoredTag(NamedTuple):
    """A tag, with the log index of its last change. `TagAge` describes the other fields."""

    name: str
    digest: bytes
    time_ms: int
    changed_index: int
    set_index: int
    source_ms: int | None


class StoredManifest(NamedTuple):
    """A manifest. `consensus.db.upgrades` describes the last five fields."""

    digest: bytes
    content: int
    subject: bytes | None
    artifact_type: str | None
    time_ms: int
    changed_index: int = 0
    pulled_ms: int = 0
    untagged_ms: int = 0
    repushed_ms: int = 0
    pulled_index: int = 0


class ImageGraph:
    """The content of a repository, given by its id. With `with_deleted`, it includes the restorable manifests.

    Attributes:
        subjects: The subject of each attachment, whether or not the repository has it.
        named_like_attachments: The tags in `subjects` that point to ordinary images.
        parents: The indexes that contain each manifest.
        referenced_by: The items that reference each item.
    """

    def __init__(self, txn: ReadTxn, repository: int, *, with_deleted: bool = False) -> None:
        self.tags = {row[0]: StoredTag(*row) for row in txn.query(with_tag_order(txn, _TAGS), repository)}
        pulled_index = "m.pulled_index" if txn.cluster_version >= TAG_ORDER_VERSION else txn.applied + 1
        manifest_rows = txn.query(_MANIFESTS.format(pulled_index=pulled_index), repository)
        self.manifests = {row[0]: StoredManifest(*row) for row in manifest_rows}
        children = txn.query(_CHILDREN, repository)
        attached = []
        if with_deleted:
            for *row, packed_children in txn.query(_DELETED, repository):
                self.manifests[row[0]] = StoredManifest(*row)
                children += [(row[0], child) for child in msgpack.unpackb(packed_children)]
            attached = txn.query(_DELETED_ATTACHMENTS, repository)
        self.subjects: dict[Item, bytes] = {key: each.subject for key, each in self.manifests.items() if each.subject}
        self.named_like_attachments: list[str] = []
        for tag in self.tags.values():
            if (subject := attachment_subject(tag.name)) and subject.packed != tag.digest:
                self.subjects[tag.name] = subject.packed
                if txn.inspect(partial(is_ordinary_image, repository=repository, tag=tag.name, target=tag.digest)):
                    self.named_like_attachments.append(tag.name)
        self.parents: defaultdict[bytes, list[bytes]] = defaultdict(list)
        for parent, child in children:
            self.parents[child].append(parent)
        self.referenced_by: dict[Item, list[Item]] = {}
        self._references: dict[Item, list[Item]] = {}
        self._add((tag.name, tag.digest) for tag in self.tags.values())
        self._add(children + attached)
        # A client that adds a signature moves the tag `sha256-<hex>.sig`. The former target is still an attachment.
        for name, previous in txn.query(_REPLACED_ATTACHMENTS, repository):
            subject = attachment_subject(name)
            if subject is None or subject.packed == previous or previous in self.referenced_by:
                continue
            if not txn.inspect(partial(is_ordinary_image, repository=repository, tag=name, target=previous)):
                self.subjects.setdefault(previous, subject.packed)
        self._add((subject, item) for item, subject in self.subjects.items() if subject in self.manifests)

    def cascade(self, roots: Iterable[Item], may_remove: Callable[[Item], bool]) -> Iterator[Item]:
        """Yield each root, followed by the items to which it held the last reference, at any depth.

        An item is yielded after everything that references it. If `may_remove` rejects an item, it stays, and so does
        everything that it references. `may_remove` is not called for roots.
        """
        remaining: dict[Item, int] = {}
        removed = dict.fromkeys(roots)
        for root in [*removed]:
            stack = [root]
            while stack:
                yield (item := stack.pop())
                for each in self._references.get(item, ()):
                    remaining[each] = remaining.get(each, len(self.referenced_by[each])) - 1
                    if not remaining[each] and each not in removed and may_remove(each):
                        stack.append(each)

    def _add(self, references: Iterable[tuple[Item, Item]]) -> None:
        for source, target in references:
            if target in self.manifests or target in self.tags:
                self._references.setdefault(source, []).append(target)
                self.referenced_by.setdefault(target, []).append(source)
