"""The decisions about what a mirror sends. They are functions of the state, and too slow for an event loop."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.rules import COSIGN_SUFFIXES, attachment_subject
from consensus.state import events, reachability
from consensus.state.catalog import with_tag_order
from consensus.state.tags import MIRRORED_DETAIL, MIRRORED_SUFFIX
from consensus.state.view import ReadTxn
from node.features.registries.mirrors.kinds import Mirror
from node.registry.images.graph import MAX_RELATIVES, ManifestReader

MAX_TAG_HISTORY = 100

_TAG_TIME = "SELECT coalesce({source_ms}, t.time_ms) FROM tags t WHERE repository = ? AND name = ?"
_TAG_ACTOR = "SELECT actor FROM tags WHERE repository = ? AND name = ?"
_TAG_PAGE = (
    "SELECT name FROM tags WHERE repository = ?1 AND name > ?2 UNION SELECT tag FROM events WHERE ?3"
    " AND repository = ?4 AND tag > ?2 AND tag <> '' AND type = 'tag.deleted' ORDER BY 1 LIMIT ?5"
)


class MirroredTag(NamedTuple):
    """A mirror's unit of work: a tag, which may have been deleted."""

    repository: RepositoryName
    tag: Tag

    def __str__(self) -> str:
        return f"{self.repository}:{self.tag}"


class ImageSkipped(Exception):  # noqa: N818
    """An image must not or cannot be copied. `is_pending` means that a scan or a verification may change that."""

    def __init__(self, reason: str, *, is_pending: bool = False) -> None:
        super().__init__(reason)
        self.is_pending = is_pending


@dataclass
class MirrorPlan:
    """The tags that the target should have, and the referrers of each manifest.

    `withheld` is the reason why an attachment is left out, if one is. `deletable` is set for a deleted tag, and has the
    digests at which it has pointed.
    """

    tags: dict[Tag, Digest] = field(default_factory=dict)
    referrers: dict[Digest, list[Digest]] = field(default_factory=dict)
    withheld: ImageSkipped | None = None
    deletable: frozenset[str] = frozenset()

    def withhold(self, attachment: Digest, cause: Exception, *, is_pending: bool = False) -> None:
        """Leave out an attachment."""
        self.tags = {tag: digest for tag, digest in self.tags.items() if digest != attachment}
        for digests in self.referrers.values():
            if attachment in digests:
                digests.remove(attachment)
        reason = f"the image is copied without its attachment {attachment}, because {cause}"
        is_pending = is_pending or bool(self.withheld and self.withheld.is_pending)
        self.withheld = ImageSkipped(reason, is_pending=is_pending)


def tag_page(spec: Mirror, repository: RepositoryName, after: str, limit: int, txn: ReadTxn) -> list[str]:
    """Return the next tags of a repository. They include the deleted ones if the mirror deletes tags."""
    rows = txn.query(_TAG_PAGE, txn.repository_id(repository), after, spec.delete_tags, repository.value, limit)
    return [name for (name,) in rows]


def changed_tags(spec: Mirror, changes: list[events.Event], txn: ReadTxn) -> list[MirroredTag]:
    """Return the tags that some events may affect."""
    changed = list[MirroredTag]()
    for event in changes:
        if event.digest and event.type != "image.replicated" and spec.selects_repository(event.repository):
            repository = RepositoryName(event.repository)
            names = [event.tag] if event.tag else _tags_that_reach(txn, repository, [Digest.parse(event.digest)])
            names += _tags_that_reach(txn, repository, filter(None, map(attachment_subject, names)))
            changed += (MirroredTag(repository, Tag(name)) for name in names)
    return changed


def tag_time(item: MirroredTag, txn: ReadTxn) -> int | None:
    """Return the source time for a copy of a tag, in Unix milliseconds, or None if the tag does not exist."""
    rows = txn.query(with_tag_order(txn, _TAG_TIME), txn.repository_id(item.repository), item.tag.value)
    return rows[0][0] if rows else None


def own_digest(item: MirroredTag, txn: ReadTxn) -> Digest | None:
    """Return the target of a tag, or None if it does not exist or was set by the mirror of another registry."""
    rows = txn.query(_TAG_ACTOR, txn.repository_id(item.repository), item.tag.value)
    found = txn.resolve(*item) if rows and not rows[0][0].endswith(MIRRORED_SUFFIX) else None
    return found.digest if found else None


def plan_tag(spec: Mirror, item: MirroredTag, txn: ReadTxn) -> MirrorPlan:
    """Return what the target should have for a tag. The plan is empty if the mirror does not select the tag.

    Raises:
        ImageSkipped: the image is selected, but must not or cannot be copied.
        TooLarge: the image has too many platforms and attachments.
    """
    repository = item.repository
    name = item.tag.value
    subject = attachment_subject(item.tag.value)
    is_cosign_tag = subject is not None and name.endswith(COSIGN_SUFFIXES)
    if subject and "." not in name:  # The writer maintains the target's own lists of referrers under these tags.
        if spec.selects_tag(name) and _has_more_than_referrers(txn, item, subject):
            raise ImageSkipped("the target may need this tag for a list of referrers. Give the image another tag.")
        return MirrorPlan()
    if txn.resolve(*item) is None:
        is_selected = spec.delete_tags and (is_cosign_tag or spec.selects_tag(name))
        history = events.tag_history(txn, repository.value, name, None, MAX_TAG_HISTORY) if is_selected else []
        is_own = history and history[0].detail != MIRRORED_DETAIL
        return MirrorPlan(deletable=frozenset(each.digest for each in history if is_own))
    if not spec.selects_tag(name) or (subject and is_cosign_tag and txn.resolve(repository, subject)):
        return MirrorPlan()  # A cosign tag is copied with its image.
    if (digest := own_digest(item, txn)) is None:
        raise ImageSkipped("the mirror of another registry has set this tag")
    return _plan_image(ManifestReader(txn, repository), item.tag, digest)


def _has_more_than_referrers(txn: ReadTxn, item: MirroredTag, subject: Digest) -> bool:
    """Return whether a tag points to anything other than an index of the subject's referrers."""
    found = txn.resolve(*item)
    if found is None:
        return False
    reader = ManifestReader(txn, item.repository)
    manifest = reader.get(found.digest)
    if manifest is None or manifest.kind != "index":
        return True
    entries = (reader.get(Digest.parse(entry.digest)) for entry in manifest.entries)
    return any(entry and entry.subject != subject for entry in entries)


def _plan_image(reader: ManifestReader, tag: Tag, digest: Digest) -> MirrorPlan:
    if skipped := _check(reader, digest):
        raise skipped
    plan = MirrorPlan({tag: digest})
    roots = [digest]
    find = partial(reachability.attachments, repository=reader.txn.repository_id(reader.repository))
    for subject in (each.digest for root in roots for each in reader.with_referenced(root)):
        for name, attachment in reader.txn.inspect(partial(find, subject=subject, limit=MAX_RELATIVES)):
            if name and not name.value.endswith(COSIGN_SUFFIXES):
                continue
            if skipped := _check(reader, attachment):
                plan.withhold(attachment, skipped)
                continue
            if name:
                plan.tags[name] = attachment
            else:
                plan.referrers.setdefault(subject, []).append(attachment)
            if attachment not in roots:
                roots.append(attachment)
    return plan


def _check(reader: ManifestReader, digest: Digest) -> ImageSkipped | None:
    """Return the reason why a manifest is incomplete, if there is one."""
    txn = reader.txn
    repository = reader.repository
    if absent := txn.missing(repository, [*map(Digest.parse, reader.absent_entries(digest))], ()):
        return ImageSkipped(f"the index lists the manifest {absent[0]}, which this registry does not have")
    return None


def _tags_that_reach(txn: ReadTxn, repository: RepositoryName, digests: Iterable[Digest]) -> list[str]:
    related = (each for digest in digests for each in txn.related_manifests(repository, digest, MAX_RELATIVES))
    return [name for each in related for name in each.tags]
