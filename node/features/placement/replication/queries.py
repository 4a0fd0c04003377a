"""The queries for the tags that a region has not yet reported as replicated, and for the blobs of their images."""

from __future__ import annotations

from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.rules import attachment_subject
from consensus.state.apply.replicated import region_mark
from consensus.state.commands.images import TaggedImage
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.schemas.replication import MAX_IMAGE_BLOBS

_TRACKED_SINCE = "SELECT tracked_since_ms FROM meta"
_FIRST_STORE_INDEX = "SELECT mod_index FROM stores WHERE id = 1"
_UNREPORTED = "NOT instr(t.replicated, ?) AND t.time_ms >= ? AND +t.mod_index > ?"
_SCAN_END = "SELECT max(mod_index) FROM (SELECT mod_index FROM tags WHERE mod_index > ? ORDER BY mod_index LIMIT ?)"
_SCAN = f"SELECT repository, content FROM tags t WHERE mod_index > ? AND mod_index <= ? AND {_UNREPORTED}"  # noqa: S608
_TAGS = (
    "SELECT r.name, t.name, c.digest FROM tags t INDEXED BY tags_by_content CROSS JOIN repositories r"  # noqa: S608
    " ON r.id = t.repository CROSS JOIN contents c ON c.id = t.content"
    f" WHERE t.repository = ? AND t.content = ? AND {_UNREPORTED}"
)
_BLOBS = (
    "WITH RECURSIVE tree (content) AS (SELECT ?2 UNION SELECT c.id FROM tree t CROSS JOIN manifest_children k"
    " ON k.content = t.content AND k.repository = ?1 CROSS JOIN contents c ON c.digest = k.child LIMIT ?3)"
    " SELECT b.digest FROM tree t LEFT JOIN manifest_blobs m ON m.content = t.content AND m.repository = ?1"
    " LEFT JOIN blobs b ON b.id = m.blob LIMIT ?3"
)


class ImageId(NamedTuple):
    """The row ids of a repository and of a manifest's content."""

    repository: int
    content: int


def unreported_images(txn: ReadTxn, region: str, after: int, limit: int) -> tuple[list[ImageId], int]:
    """Scan about `limit` tags that were set after the log index `after`.

    Returns the images of those that the region has not reported, and the next value of `after`.
    """
    ((end,),) = txn.unobserved_rows(_SCAN_END, after, limit)
    if not end:
        return [], after
    rows = txn.unobserved_rows(_SCAN, after, end, region_mark(region), *_tracked_since(txn))
    return [ImageId(*row) for row in rows], end


def unreported_tags(txn: ReadTxn, region: str, image: ImageId) -> list[TaggedImage]:
    """Return the tags of an image that the region has not reported, except for those of attachments."""
    rows = txn.unobserved_rows(_TAGS, *image, region_mark(region), *_tracked_since(txn))
    return [
        TaggedImage(RepositoryName(name), Tag(tag), Digest.from_bytes(packed))
        for name, tag, packed in rows
        if not attachment_subject(tag)
    ]


def blobs_to_pull(txn: ReadTxn, image: ImageId, limit: int) -> list[Digest] | None:
    """Return the blobs of a manifest and its descendants, or None if there are more than `limit` blobs or manifests."""
    rows = txn.unobserved_rows(_BLOBS, *image, limit + 1)
    if len(rows) > limit:
        return None
    return list({Digest.from_bytes(packed) for (packed,) in rows if packed})


def attached_blobs(txn: ReadTxn, repository: RepositoryName, digest: Digest, blobs: list[Digest]) -> set[Digest]:
    """Return those of the `image_blobs` of a manifest that only its referrers have."""
    if not blobs:  # The manifest may just have been erased.
        return set()
    ((content,),) = txn.unobserved_rows("SELECT id FROM contents WHERE digest = ?", digest.packed)
    rows = txn.unobserved_rows(_BLOBS, txn.repository_id(repository), content, MAX_IMAGE_BLOBS)
    if len(rows) == MAX_IMAGE_BLOBS:
        return set()
    return set(blobs) - {Digest.from_bytes(packed) for (packed,) in rows if packed}


def _tracked_since(txn: ReadTxn) -> tuple[int, int]:
    """Return the Unix milliseconds and the log index that exclude the tags from before a restore."""
    ((time_ms,),) = txn.unobserved_rows(_TRACKED_SINCE)
    if not clock.is_future(time_ms, clock.cluster_ms()):
        return time_ms, 0
    # The clock was fast. A restore records its store as the first one, at the last index of the backup.
    rows = txn.unobserved_rows(_FIRST_STORE_INDEX)
    return 0, rows[0][0] if rows else 0
