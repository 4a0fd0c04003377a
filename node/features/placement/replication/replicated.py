"""The controller that reports the tagged images whose blobs are all on this member, as `image.replicated` events.

An image is examined when it gets a tag. If it lacks a blob, it waits in memory until that blob appears in the
inventory's list of changes, so an image that is never pulled here costs almost nothing. The inventory and the recorded
locations together list the blobs in the store. The store itself is asked only to confirm an image that seems complete.

If the rules of the region select only some platforms of an index, the blobs of those platforms are enough. An index
also waits for the images that the repository lacks, such as those that a pull-through cache has not fetched yet.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from contextlib import closing
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

from consensus.errors import ConsensusError
from consensus.model.names import Digest, RepositoryName
from consensus.model.policy import ReplicationRule
from consensus.state.commands.images import RecordReplicated, TaggedImage
from consensus.state.read.view import ReadTxn
from consensus.system import clock, sqlite
from node.cluster.inventory_db import InventoryReader
from node.cluster.roles import limited_roles
from node.errors import RegistryError
from node.features.placement.replication.queries import ImageId, blobs_to_pull, unreported_images, unreported_tags
from node.management.controllers import Controller, ControllerContext
from node.metadata.watch import EVENTS, MEMBERSHIP
from replication.placement.platforms import PlatformFilter
from replication.placement.rules import denied_regions
from replication.placement.scan import RequiredPart, required_parts
from replication.stores import StoreError

INTERVAL_SECONDS = 1.0
WORK_SECONDS = 0.2  # How long one round may examine images.
RESET_SECONDS = 6 * 3600.0  # The interval at which the controller starts afresh, which forgets deleted tags.
MAX_TAGS = 200  # Per command.
MAX_SCANNED_TAGS = 10_000  # Per round.
MAX_RECHECKED_BLOBS = 100  # Per round.
MAX_RECHECKED_MANIFESTS = 100  # Per round.
MAX_BLOBS = 100_000  # An image with more blobs or manifests than this is never reported.

log = logging.getLogger(__name__)


class _Candidate(NamedTuple):
    """The blobs and the unreported tags of an image that seems to be complete."""

    blobs: list[Digest]
    tags: list[TaggedImage]


class ReplicatedImageTracker:
    """The tags that this member's region has not reported yet. A round that fails can be repeated."""

    def __init__(self, context: ControllerContext, inventory: Path) -> None:
        self._context = context
        self._this_member = context.this_member
        self._inventory = inventory
        self._region = context.config.node.region
        self._scanned = 0  # The log index up to which tags have been seen.
        self._rules: list[ReplicationRule] = []  # The rules of the region, if any of them has platforms.
        self._position = ("", 0, 0)  # The arguments for the next page of the inventory.
        self._due: dict[ImageId, None] = {}  # The images to examine. The last one is first.
        self._waiting: OrderedDict[bytes, list[ImageId]] = OrderedDict()  # Keyed by one blob that the images lack.
        self._sparse: dict[ImageId, tuple[RepositoryName, Digest]] = {}  # Indexes, each with one child that it lacks.
        self._absent: set[Digest] = set()  # Blobs that are listed, but that the store did not have.
        self._complete: dict[ImageId, _Candidate] = {}  # Not yet confirmed by the store.
        self._ready: dict[TaggedImage, None] = {}

    async def run_round(self) -> bool:
        """Examine the images that may have become complete, and propose at most one command.

        Return whether another round may find something without a new tag, for example because a blob arrives.
        """
        scanned_before = self._scanned
        await self._this_member.read_local(self._examine)
        await self._confirm_candidates()

        if batch := tuple(islice(self._ready, MAX_TAGS)):
            await self._context.propose_or_raise(RecordReplicated(batch))
            for reported in batch:
                del self._ready[reported]
        return self._scanned != scanned_before or bool(self._due or self._waiting or self._sparse or self._ready)

    async def _confirm_candidates(self) -> None:
        if not self._complete:
            return
        digests = list({digest for candidate in self._complete.values() for digest in candidate.blobs})
        presence = await self._this_member.presence(digests, include_report=False)
        present = set(presence.present)
        self._absent.update(digest for digest in digests if str(digest) not in present)

        for image, candidate in reversed(self._complete.items()):
            if self._absent.isdisjoint(candidate.blobs):
                self._ready |= dict.fromkeys(candidate.tags)
            else:
                self._due[image] = None
        self._complete.clear()

    def _examine(self, txn: ReadTxn) -> None:
        with closing(InventoryReader(self._inventory)) as inventory:
            self._notice_blobs(txn, inventory)
            self._notice_manifests(txn)
            self._notice_rules(txn)
            images, self._scanned = unreported_images(txn, self._region, self._scanned, MAX_SCANNED_TAGS)
            self._due |= dict.fromkeys(images)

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
            arrived = [Digest.from_bytes(packed) for packed in page.added]
            self._absent.difference_update(arrived)
            self._wake(arrived)
            self._position = page.incarnation, page.end, page.compacted
            if not page.more or clock.monotonic() > deadline:
                break

        oldest = list(islice(self._waiting, MAX_RECHECKED_BLOBS))
        for packed in oldest:
            self._waiting.move_to_end(packed)
        rechecked = [Digest.from_bytes(packed) for packed in oldest]
        self._wake(self._listed(txn, inventory, rechecked))

    def _notice_manifests(self, txn: ReadTxn) -> None:
        """Check a few of the sparse indexes in turn, and examine those whose absent child has arrived."""
        for image in list(islice(self._sparse, MAX_RECHECKED_MANIFESTS)):
            if txn.resolve(*self._sparse[image]):
                self._due[image] = None
                del self._sparse[image]
            else:
                self._sparse[image] = self._sparse.pop(image)  # Move it to the end.

    def _notice_rules(self, txn: ReadTxn) -> None:
        """Examine the waiting images again if they may no longer need the blob or manifest that they wait for."""
        rules = [rule for rule in txn.policy().policy.rules if self._region in rule.regions]
        if not any(rule.platforms for rule in rules):
            rules = []
        if rules != self._rules:
            self._due = dict.fromkeys(self._sparse) | self._due
            self._sparse.clear()
        if rules and rules != self._rules:
            self._due = dict.fromkeys(chain.from_iterable(self._waiting.values())) | self._due  # New tags stay first.
            self._waiting.clear()
        self._rules = rules

    def _wake(self, arrived: Iterable[Digest]) -> None:
        for digest in arrived:
            self._due |= dict.fromkeys(self._waiting.pop(digest.packed, ()))

    def _examine_image(self, txn: ReadTxn, inventory: InventoryReader, image: ImageId) -> None:
        tags = unreported_tags(txn, self._region, image)
        if not tags or self._region in denied_regions(txn.policy().policy, str(tags[0].repository)):
            return
        part = required_parts(txn, txn.policy().policy, tags[0].repository, tags[0].digest).get(self._region)
        blobs = list(part.pulled) if part and part.pulled else blobs_to_pull(txn, image, MAX_BLOBS)
        if blobs is None:
            return
        if child := _absent_child(txn, tags[0], part):
            self._sparse[image] = tags[0].repository, child
            return

        missing = set(blobs) - self._listed(txn, inventory, blobs)
        if missing:
            self._waiting.setdefault(missing.pop().packed, []).append(image)
        else:
            self._complete[image] = _Candidate(blobs, tags)

    def _listed(self, txn: ReadTxn, inventory: InventoryReader, digests: Sequence[Digest]) -> set[Digest]:
        listed = txn.blobs_in_store(self._this_member.store_id, digests) | inventory.advertised(digests)
        return listed - self._absent


def _absent_child(txn: ReadTxn, image: TaggedImage, part: RequiredPart | None) -> Digest | None:
    """Return one descendant of an index that the region needs and that the repository lacks."""
    platform_filter = PlatformFilter(txn, image.repository)
    absent = platform_filter.absent_images(image.digest, part.platforms if part else ())
    if part and not part.pulled and not absent:  # An index without any of the platforms is needed as a whole.
        absent = platform_filter.absent_images(image.digest)
    return next(iter(absent), None)


async def report_replicated_images(context: ControllerContext) -> None:
    """Report complete images until cancelled. A standalone node, a witness and an edge report nothing."""
    changes = context.watch(EVENTS)
    last_reason = ""
    while context.inventory:
        await context.until(lambda txn: context.config.node.name not in limited_roles(txn), MEMBERSHIP)
        tracker = ReplicatedImageTracker(context, context.inventory)
        reset_at = clock.monotonic() + RESET_SECONDS
        while clock.monotonic() < reset_at:
            await asyncio.sleep(max(INTERVAL_SECONDS, context.state_watch.interval_seconds))
            try:
                if not await tracker.run_round():
                    await changes.wait()
            except (ConsensusError, RegistryError, StoreError, sqlite.Error) as error:
                if str(error) != last_reason:  # A restart of the controller would examine every tag again.
                    last_reason = str(error)
                    log.info("replication_report_delayed", extra={"reason": last_reason})


CONTROLLER = Controller("image-replicated", report_replicated_images, on_every_member=True)
