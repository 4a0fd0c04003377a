"""The decisions about what a mirror sends. They are functions of the state, and too slow for an event loop."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.rules import COSIGN_SUFFIXES, attachment_subject
from consensus.state.apply.tags import MIRRORED_DETAIL, MIRRORED_SUFFIX
from consensus.state.read import events
from consensus.state.read.view import ReadTxn
from node.features.external.mirrors import queries
from node.features.external.mirrors.kinds import Mirror
from node.registry.images import queries as image_queries
from node.registry.images.graph import MAX_RELATIVES, ManifestReader

MAX_TAG_HISTORY = 100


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
        self.report_missing(attachment, cause, is_pending=is_pending)

    def report_missing(self, attachment: Digest, cause: Exception, *, is_pending: bool) -> None:
        """Set `withheld` for an attachment that the target does not get."""
        reason = f"the image is copied without its attachment {attachment}, because {cause}"
        is_pending = is_pending or bool(self.withheld and self.withheld.is_pending)
        self.withheld = ImageSkipped(reason, is_pending=is_pending)


def tag_page(spec: Mirror, repository: RepositoryName, after: str, limit: int, txn: ReadTxn) -> list[str]:
    """Return the next tags of a repository. They include the deleted ones if the mirror deletes tags."""
    return queries.tag_names(txn, repository, after, limit, with_deleted=spec.delete_tags)


def changed_tags(spec: Mirror, changes: list[events.Event], txn: ReadTxn) -> list[MirroredTag]:
    """Return the tags that some events may affect."""
    changed = list[MirroredTag]()
    for event in changes:
        if event.digest and event.type != "image.replicated" and spec.selects_repository(event.repository):
            repository = RepositoryName(event.repository)
            names = [event.tag] if event.tag else _tags_that_reach(txn, repository, [Digest.parse(event.digest)])
            subjects = [subject for subject in map(attachment_subject, names) if subject]
            names += _tags_that_reach(txn, repository, subjects)
            changed += (MirroredTag(repository, Tag(name)) for name in names)
    return changed


def own_digest(mirrored: MirroredTag, txn: ReadTxn) -> Digest | None:
    """Return the target of a tag, or None if it does not exist or was set by the mirror of another registry."""
    actor = queries.tag_actor(txn, mirrored.repository, mirrored.tag)
    if actor is None or actor.endswith(MIRRORED_SUFFIX):
        return None
    found = txn.resolve(mirrored.repository, mirrored.tag)
    return found.digest if found else None


def plan_tag(spec: Mirror, mirrored: MirroredTag, txn: ReadTxn) -> MirrorPlan:
    """Return what the target should have for a tag. The plan is empty if the mirror does not select the tag.

    Raises:
        ImageSkipped: the image is selected, but must not or cannot be copied.
        TooLarge: the image has too many platforms and attachments.
    """
    repository, tag = mirrored
    name = tag.value
    subject = attachment_subject(name)
    is_cosign_tag = subject is not None and name.endswith(COSIGN_SUFFIXES)
    if subject and "." not in name:  # The writer maintains the target's own lists of referrers under these tags.
        if spec.selects_tag(name) and _has_more_than_referrers(txn, mirrored, subject):
            raise ImageSkipped("the target may need this tag for a list of referrers. Give the image another tag.")
        return MirrorPlan()

    if txn.resolve(repository, tag) is None:
        is_selected = spec.delete_tags and (is_cosign_tag or spec.selects_tag(name))
        return _plan_deletion(txn, repository, tag) if is_selected else MirrorPlan()

    if not spec.selects_tag(name):
        return MirrorPlan()
    if subject and is_cosign_tag and txn.resolve(repository, subject):
        return MirrorPlan()  # A cosign tag is copied with its image.

    digest = own_digest(mirrored, txn)
    if digest is None:
        raise ImageSkipped("the mirror of another registry has set this tag")
    return _plan_image(ManifestReader(txn, repository), tag, digest)


def _plan_deletion(txn: ReadTxn, repository: RepositoryName, tag: Tag) -> MirrorPlan:
    """Plan the deletion of a tag, unless the mirror of another registry has deleted it here."""
    history = events.tag_history(txn, repository.value, tag.value, None, MAX_TAG_HISTORY)
    if not history or history[0].detail == MIRRORED_DETAIL:
        return MirrorPlan()
    return MirrorPlan(deletable=frozenset(event.digest for event in history))


def _has_more_than_referrers(txn: ReadTxn, mirrored: MirroredTag, subject: Digest) -> bool:
    """Return whether a tag points to anything other than an index of the subject's referrers."""
    found = txn.resolve(mirrored.repository, mirrored.tag)
    if found is None:
        return False

    reader = ManifestReader(txn, mirrored.repository)
    manifest = reader.get(found.digest)
    if manifest is None or manifest.kind != "index":
        return True
    entries = (reader.get(Digest.parse(entry.digest)) for entry in manifest.entries)
    return any(entry and entry.subject != subject for entry in entries)


def _plan_image(reader: ManifestReader, tag: Tag, digest: Digest) -> MirrorPlan:
    if skipped := _check_complete(reader, digest):
        raise skipped

    plan = MirrorPlan({tag: digest})
    roots = [digest]
    for root in roots:  # The list grows, because an attachment can have attachments.
        for subject, (name, attachment) in _attachments(reader, root):
            if skipped := _check_complete(reader, attachment):
                plan.withhold(attachment, skipped)
                continue
            if name:
                plan.tags[name] = attachment
            else:
                plan.referrers.setdefault(subject, []).append(attachment)
            if attachment not in roots:
                roots.append(attachment)
    return plan


def _attachments(reader: ManifestReader, root: Digest) -> Iterator[tuple[Digest, image_queries.AttachmentEdge]]:
    """Yield the referrers and cosign tags of a manifest and of those that it references, each after its subject."""
    repository_id = reader.txn.repository_id(reader.repository)
    for subject in reader.with_referenced(root):
        for edge in image_queries.attachments(reader.txn, repository_id, subject.digest, MAX_RELATIVES):
            if edge.tag is None or edge.tag.value.endswith(COSIGN_SUFFIXES):
                yield subject.digest, edge


def _check_complete(reader: ManifestReader, digest: Digest) -> ImageSkipped | None:
    """Return the reason why a manifest is incomplete, if there is one."""
    entries = [Digest.parse(entry) for entry in reader.absent_entries(digest)]
    if absent := reader.txn.missing(reader.repository, blobs=entries, manifests=()):
        return ImageSkipped(f"the index lists the manifest {absent[0]}, which this registry does not have")
    return None


def _tags_that_reach(txn: ReadTxn, repository: RepositoryName, digests: Iterable[Digest]) -> list[str]:
    names = list[str]()
    for digest in digests:
        for manifest in txn.related_manifests(repository, digest, MAX_RELATIVES):
            names += manifest.tags
    return names
