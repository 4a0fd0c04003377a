"""The controller that reports the tagged images whose blobs are all on this member, as `image.replicated` events.

An image is examined when it gets a tag. If it lacks a blob, it waits in memory until that blob appears in the
inventory's list of changes, so an image that is never pulled here costs almost nothing. The inventory and the recorded
locations together list the blobs in the store. The store itself is asked only to confirm an image that seems complete.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from collections import OrderedDict
from collections.abc import Sequence
from contextlib import closing
from itertools import islice
from pathlib import Path

from consensus.errors import ConsensusError
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.rules import attachment_subject
from consensus.state.commands import RecordReplicated, TaggedImage
from consensus.state.notifications.replicated import region_mark
from consensus.state.view import ReadTxn
from consensus.system import clock
from node.cluster.inventory_db import InventoryReader
from node.errors import RegistryError
from node.management.controllers import Controller, ControllerContext
from node.metadata.watch import EVENTS
from replication.placement.rules import denied_regions
from replication.stores import StoreError

INTERVAL_SECONDS = 1.0
WORK_SECONDS = 0.2  # How long one round may examine images.
RESET_SECONDS = 6 * 3600.0  # The interval at which the controller starts afresh, which forgets deleted tags.
MAX_TAGS = 200  # Per command.
MAX_SCANNED_TAGS = 10_000  # Per round.
MAX_RECHECKED_BLOBS = 100  # Per round.
MAX_BLOBS = 100_000  # An image with more blobs or manifests than this is never reported.

_Image = tuple[int, int]  # The ids of a repository and of a manifest's content.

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

log = logging.getLogger(__name__)


class ReplicatedImageTracker:
    """The tags that this member's region has not reported yet. A round that fails can be repeated."""

    def __init__(self, context: ControllerContext, inventory: Path) -> None:
        self._context = context
        self._this_member = context.cluster.this_member
        self._inventory = inventory
        self._mark = region_mark(context.config.node.region)
        self._scanned = 0  # The log index up to which tags have been seen.
        self._position = ("", 0, 0)  # The arguments for the next page of the inventory.
        self._due: dict[_Image, None] = {}  # The images to examine. The last one is first.
        self._waiting: OrderedDict[bytes, list[_Image]] = OrderedDict()  # Keyed by one blob that the images lack.
        self._absent: set[Digest] = set()  # Blobs that are listed, but that the store did not have.
        self._complete: dict[_Image, tuple[list[Digest], list[TaggedImage]]] = {}  # Not yet confirmed by the store.
        self._ready: dict[TaggedImage, None] = {}

    async def run_round(self) -> bool:
        """Examine the images that may have become complete, and propose at most one command.

        Return whether another round may find something without a new tag, for example because a blob arrives.
        """
        scanned_before = self._scanned
        await self._this_member.read(self._examine)
        digests = list({digest for blobs, _ in self._complete.values() for digest in blobs})
        present = set((await self._this_member.presence(digests, include_report=False)).present)
        self._absent.update(digest for digest in digests if str(digest) not in present)
        for image, (blobs, tags) in reversed(self._complete.items()):
            if self._absent.isdisjoint(blobs):
                self._ready |= dict.fromkeys(tags)
            else:
                self._due[image] = None
        self._complete.clear()
        if batch := tuple(islice(self._ready, MAX_TAGS)):
            await self._context.propose(RecordReplicated(batch))
            for each in batch:
                del self._ready[each]
        return self._scanned != scanned_before or bool(self._due or self._waiting or self._ready)

    def _examine(self, txn: ReadTxn) -> None:
        with closing(InventoryReader(self._inventory)) as inventory:
            self._notice_blobs(txn, inventory)
            if end := txn.rows(_SCAN_END, self._scanned, MAX_SCANNED_TAGS)[0][0]:
                self._due |= dict.fromkeys(txn.rows(_SCAN, self._scanned, end, self._mark, *_tracked_since(txn)))
                self._scanned = end
            deadline = clock.monotonic() + WORK_SECONDS
            while self._due and len(self._ready) + len(self._complete) < MAX_TAGS and clock.monotonic() < deadline:
                image = next(reversed(self._due))
                self._examine_image(txn, inventory, image)
                self._due.popitem()

    def _notice_blobs(self, txn: ReadTxn, inventory: InventoryReader) -> None:
        """Find the blobs that have arrived. Uploads are not in the inventory, so a few others are checked in turn."""
        deadline = clock.monotonic() + WORK_SECONDS
        while True:
            page = inventory.page(*self._position)
            arrived = [Digest.from_bytes(each) for each in page.added]
            self._absent.difference_update(arrived)
            self._wake(arrived)
            self._position = page.incarnation, page.end, page.compacted
            if not page.more or clock.monotonic() > deadline:
                break
        oldest = list(islice(self._waiting, MAX_RECHECKED_BLOBS))
        for packed in oldest:
            self._waiting.move_to_end(packed)
        self._wake([*self._listed(txn, inventory, [Digest.from_bytes(each) for each in oldest])])

    def _wake(self, arrived: Sequence[Digest]) -> None:
        for digest in arrived:
            self._due |= dict.fromkeys(self._waiting.pop(digest.packed, ()))

    def _examine_image(self, txn: ReadTxn, inventory: InventoryReader, image: _Image) -> None:
        unreported = txn.rows(_TAGS, *image, self._mark, *_tracked_since(txn))
        rows = [row for row in unreported if not attachment_subject(row[1])]
        if not rows or self._this_member.region in denied_regions(txn.policy().policy, rows[0][0]):
            return
        if len(found := txn.rows(_BLOBS, *image, MAX_BLOBS + 1)) > MAX_BLOBS:
            return
        blobs = list({Digest.from_bytes(packed) for (packed,) in found if packed})
        if missing := set(blobs) - self._listed(txn, inventory, blobs):
            self._waiting.setdefault(missing.pop().packed, []).append(image)
        else:
            tags = [
                TaggedImage(RepositoryName(name), Tag(tag), Digest.from_bytes(packed)) for name, tag, packed in rows
            ]
            self._complete[image] = blobs, tags

    def _listed(self, txn: ReadTxn, inventory: InventoryReader, digests: Sequence[Digest]) -> set[Digest]:
        listed = txn.blobs_in_store(self._this_member.store_id, digests) | inventory.advertised(digests)
        return listed - self._absent


def _tracked_since(txn: ReadTxn) -> tuple[int, int]:
    """Return the Unix milliseconds and the log index that exclude the tags from before an upgrade or a restore."""
    ((time_ms,),) = txn.rows(_TRACKED_SINCE)
    if not clock.is_future(time_ms, clock.cluster_ms()):
        return time_ms, 0
    # The clock was fast. A restore records its store as the first one, at the last index of the backup.
    rows = txn.rows(_FIRST_STORE_INDEX)
    return 0, rows[0][0] if rows else 0


async def report_replicated_images(context: ControllerContext) -> None:
    """Report complete images until cancelled. A standalone node has no inventory, and reports nothing."""
    changes = context.watch(EVENTS)
    last_reason = ""
    while context.inventory:
        tracker = ReplicatedImageTracker(context, context.inventory)
        reset_at = clock.monotonic() + RESET_SECONDS
        while clock.monotonic() < reset_at:
            await asyncio.sleep(INTERVAL_SECONDS)
            try:
                if not await tracker.run_round():
                    await changes.wait()
            except (ConsensusError, RegistryError, StoreError, sqlite3.Error) as error:
                if str(error) != last_reason:  # A restart of the controller would examine every tag again.
                    log.info("replication_report_delayed", extra={"reason": (last_reason := str(error))})


CONTROLLER = Controller("image-replicated", report_replicated_images, on_every_member=True)
