"""The tags and manifests of one repository in memory, and the references that keep them there.

A tag references its manifest, an index its children, and a subject its attachments. Both retention and purges remove a
few roots, and then everything to which no reference remains.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from consensus.model.rules import attachment_subject
from consensus.state.read.reachability import is_ordinary_image
from consensus.state.read.view import ReadTxn
from node.features.lifecycle.retention import queries
from node.features.lifecycle.retention.queries import StoredManifest, StoredTag
from node.registry.images.queries import ChildEdge, child_edges

Item = str | bytes  # The name of a tag, or the packed digest of a manifest.


class ImageGraph:
    """The content of a repository, given by its id. With `with_deleted`, it includes the restorable manifests.

    Attributes:
        subjects: The subject of each attachment, whether or not the repository has it.
        named_like_attachments: The tags in `subjects` that point to ordinary images.
        parents: The indexes that contain each manifest.
        referenced_by: The items that reference each item.
    """

    def __init__(self, txn: ReadTxn, repository: int, *, with_deleted: bool = False) -> None:
        self.tags = {tag.name: tag for tag in queries.tags(txn, repository)}
        self.manifests = {manifest.digest: manifest for manifest in queries.manifests(txn, repository)}
        self.subjects: dict[Item, bytes] = {}
        self.named_like_attachments: list[str] = []
        self.parents: defaultdict[bytes, list[bytes]] = defaultdict(list)
        self.referenced_by: dict[Item, list[Item]] = {}
        self._references: dict[Item, list[Item]] = {}

        edges = child_edges(txn, repository)
        if with_deleted:
            for manifest, children in queries.restorable_manifests(txn, repository):
                self.manifests[manifest.digest] = manifest
                edges += [ChildEdge(manifest.digest, child) for child in children]
        for parent, child in edges:
            self.parents[child].append(parent)

        self._add_references((tag.name, tag.digest) for tag in self.tags.values())
        self._add_references(edges)
        if with_deleted:
            self._add_references(queries.former_attachments(txn, repository))

        self._find_attachments(txn, repository)
        self._find_replaced_attachments(txn, repository)
        self._add_references(
            (subject, attachment) for attachment, subject in self.subjects.items() if subject in self.manifests
        )

    def stored(self, item: Item) -> StoredTag | StoredManifest:
        """Return the tag or the manifest that an item stands for."""
        return self.tags[item] if isinstance(item, str) else self.manifests[item]

    def digest_of(self, item: Item) -> bytes:
        """Return the packed digest of a manifest, or of a tag's target."""
        return self.tags[item].digest if isinstance(item, str) else item

    def cascade(self, roots: Iterable[Item], may_remove: Callable[[Item], bool]) -> Iterator[Item]:
        """Yield each root, followed by the items to which it held the last reference, at any depth.

        An item is yielded after everything that references it. If `may_remove` rejects an item, it stays, and so does
        everything that it references. `may_remove` is not called for roots.
        """
        references_left: dict[Item, int] = {}
        unique_roots = dict.fromkeys(roots)
        for root in unique_roots:
            stack = [root]
            while stack:
                removed = stack.pop()
                yield removed

                for target in self._references.get(removed, ()):
                    references_left.setdefault(target, len(self.referenced_by[target]))
                    references_left[target] -= 1
                    if references_left[target] == 0 and target not in unique_roots and may_remove(target):
                        stack.append(target)

    def _find_attachments(self, txn: ReadTxn, repository: int) -> None:
        """Record the subjects of referrers, and of tags such as `sha256-<hex>.sig`."""
        for manifest in self.manifests.values():
            if manifest.subject:
                self.subjects[manifest.digest] = manifest.subject

        for tag in self.tags.values():
            subject = attachment_subject(tag.name)
            if subject is None or subject.packed == tag.digest:
                continue
            self.subjects[tag.name] = subject.packed
            if txn.inspect(partial(is_ordinary_image, repository=repository, tag=tag.name, target=tag.digest)):
                self.named_like_attachments.append(tag.name)

    def _find_replaced_attachments(self, txn: ReadTxn, repository: int) -> None:
        """Record the subjects of the former targets of such tags, unless another reference to them is known.

        A client that adds a signature moves the tag `sha256-<hex>.sig`. The former target is still an attachment.
        """
        for tag, previous in queries.replaced_attachments(txn, repository):
            subject = attachment_subject(tag)
            if subject is None or subject.packed == previous or previous in self.referenced_by:
                continue
            if not txn.inspect(partial(is_ordinary_image, repository=repository, tag=tag, target=previous)):
                self.subjects.setdefault(previous, subject.packed)

    def _add_references(self, references: Iterable[tuple[Item, Item]]) -> None:
        for source, target in references:
            if target in self.manifests or target in self.tags:
                self._references.setdefault(source, []).append(target)
                self.referenced_by.setdefault(target, []).append(source)
