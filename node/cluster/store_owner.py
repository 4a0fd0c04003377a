"""The binding of a blob store to the cluster whose log describes its blobs.

The id in the certificates cannot show that a store is this cluster's, because a recovery keeps that id. The store's
record `OWNER` therefore holds the ids that the cluster has generated.
Every process checks the store before it uses it, and the maintenance process writes the record.

A standalone node needs no such record. It generates its ids itself, and opening the store compares them.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import closing, suppress

import msgspec

from consensus.db import files
from consensus.errors import DECODE_ERRORS, StateRejected
from consensus.model.names import StoreId
from consensus.state.read.cluster import get_membership
from consensus.state.read.view import ReadTxn, StateReader
from consensus.system import clock, sqlite
from consensus.system.directories import remove_file
from node.cluster.members import published_stores
from node.config.schema import Config
from node.metadata.watch import ANY_WRITE, MEMBERSHIP, StateWatch
from node.runtime.identity import ADOPT_STORE_FILE, STORE_REFUSAL_FILE
from node.storage.base import NodeStore, StoreRecord
from node.storage.protection import protect_blobs
from replication.stores import StoreError
from replication.timing import RECHECK_SECONDS

INSPECT_SECONDS = 3.0  # The pause between reads of the store, which may cost money.
TAKEOVER_CHECK_SECONDS = 300.0  # The pause between checks that no other cluster has taken over an accepted store.
UNCONFIRMED = "this node has not confirmed yet that its blob store belongs to this cluster"
FOREIGN = "the blob store of this node belongs to another cluster: run `meridian doctor` on the node"

log = logging.getLogger(__name__)


class StoreOwner(msgspec.Struct, frozen=True):
    """The generated ids of a cluster, and of its current and former members. See `Membership` for `original_id`."""

    cluster_id: str
    member_ids: frozenset[str] = frozenset()
    original_id: str = ""

    def shares_history_with(self, other: StoreOwner) -> bool:
        """Return whether both began as one cluster, and have had the same member. A recovery changes neither fact.

        Neither is enough alone. Two restores can have the same id, and two clusters can both add one empty node.
        """
        common_ids = {self.cluster_id, self.original_id} & {other.cluster_id, other.original_id}
        return any(common_ids) and not self.member_ids.isdisjoint(other.member_ids)


class _LogFacts(msgspec.Struct, frozen=True):
    cluster: StoreOwner | None = None  # None until the node has joined.
    knows_store: bool = False


class StoreGuard:
    """Decides whether one process may use the node's store.

    Nothing is written to a refused store, so its own cluster finds it unchanged. `is_bound` is set while the store
    is known to record this cluster as its owner.
    """

    def __init__(self, config: Config, blobs: NodeStore) -> None:
        self._config = config
        self._blobs = blobs
        self._is_accepted = not config.is_member
        self._owner: StoreOwner | None = None
        self._is_inspected = False
        self._inspect_at = float("-inf")
        self._reported = ""
        self.is_bound = asyncio.Event()

    def refusal(self) -> str:
        """Return UNCONFIRMED, FOREIGN, or "" if the store may be used. These texts are safe to show to any client."""
        if self._is_accepted:
            return ""
        facts = self._read_log()
        self._is_accepted = self._is_own(facts) or (self._config.data / ADOPT_STORE_FILE).exists()
        if self._is_accepted:
            return ""
        return FOREIGN if facts.cluster and self._is_inspected else UNCONFIRMED

    def explain(self) -> str:
        """Return the refusal with its details and its remedy, for an operator, or "" if the store may be used."""
        refusal = self.refusal()
        if refusal != FOREIGN:
            return refusal
        bucket = self._config.bucket
        location = f"the bucket {bucket.location}" if bucket else f"the store {self._blobs.directory}"
        prefix_key = f"{(bucket or self._config.s3).section}.prefix"
        owner = f" ({self._owner.cluster_id})" if self._owner else ""
        return (
            f"{location} belongs to another cluster{owner}, so this node does not use it. If the nodes started with "
            "empty or wrong volumes, stop them and mount the original volumes. If those are lost, use `meridian backup "
            f"restore`. Give a new cluster an empty store, such as another {prefix_key}, or run `meridian admin "
            "adopt-store` on this node. See docs/how-to/repair-blobs.md."
        )

    async def inspect(self) -> None:
        """Read the owner of a store that this node has not accepted, and accept the store if it has never been used."""
        if not self._config.is_member or clock.monotonic() < self._inspect_at:
            return
        if not self.refusal() and not (self._config.data / STORE_REFUSAL_FILE).exists():
            return
        self._inspect_at = clock.monotonic() + INSPECT_SECONDS
        try:
            self._owner = await self._read_owner()
            self._is_accepted = self._owner is None and await self._blobs.is_empty()
            self._is_inspected = True
        except StoreError as error:
            log.warning("store_check_failed", extra={"reason": str(error)})

    async def wait(self, watch: StateWatch, on_check: Callable[[], None] = lambda: None) -> None:
        """Wait until the store is accepted."""
        changes = watch.subscribe(ANY_WRITE)
        while True:
            await self.inspect()
            is_accepted = not self.refusal()
            on_check()
            if is_accepted:
                return
            await changes.wait(INSPECT_SECONDS)

    async def watch(self) -> None:
        """Keep `refusal` up to date until cancelled. This includes a refusal that another process reports."""
        if not self._config.is_member:
            return
        while True:
            await self.inspect()
            await asyncio.sleep(RECHECK_SECONDS if self.refusal() else INSPECT_SECONDS)

    def report(self) -> None:
        """Publish a refusal, or its end, in the log and in the file that `meridian doctor` reads."""
        refusal = self.refusal()
        file = self._config.data / STORE_REFUSAL_FILE
        with suppress(OSError):
            if not refusal:
                self._reported = ""
                file.unlink(missing_ok=True)
            elif refusal == FOREIGN and not self._reported:
                self._reported = self.explain()
                log.critical("store_refused", extra={"reason": self._reported})
                file.write_text(self._reported, "utf-8")

    async def hold(self, watch: StateWatch) -> None:
        """Keep this cluster recorded as the owner of the accepted store, and return if another cluster owns it."""
        if not self._config.is_member:
            self.is_bound.set()
            await asyncio.Future()

        changes = watch.subscribe(MEMBERSHIP)
        while self._read_log().cluster is None:
            await changes.wait()

        while not self.refusal():
            try:
                pause_seconds = await self._bind()
            except StoreError as error:
                log.warning("store_check_failed", extra={"reason": str(error)})
                pause_seconds = INSPECT_SECONDS
            await asyncio.sleep(pause_seconds)

    async def _bind(self) -> float:
        """Write the record `OWNER`, or end the acceptance. Return the seconds until the next check."""
        cluster = self._read_log().cluster
        if cluster is None:
            return INSPECT_SECONDS
        previous = await self._read_owner()
        is_adopted = (self._config.data / ADOPT_STORE_FILE).exists()
        if self._is_another_cluster(previous, cluster) and not is_adopted:
            self._owner = previous
            self._is_inspected = True
            self._is_accepted = False
            self.is_bound.clear()
            return 0.0

        if previous != cluster:
            had_another_log = not previous.shares_history_with(cluster) if previous else is_adopted
            if had_another_log:
                await protect_blobs(self._blobs, clock.wall_ms())
            await self._blobs.write_record(StoreRecord.OWNER, msgspec.json.encode(cluster, order="sorted"))
            log.info("store_bound", extra={"cluster_id": cluster.cluster_id})
        if is_adopted:
            remove_file(self._config.data / ADOPT_STORE_FILE)
        self.is_bound.set()
        # Two clusters may have written the record at once, so a write is read back soon.
        return TAKEOVER_CHECK_SECONDS if previous == cluster else INSPECT_SECONDS

    def _is_own(self, facts: _LogFacts) -> bool:
        if facts.cluster is None:
            return False
        if self._owner and self._owner.member_ids:
            return not self._is_another_cluster(self._owner, facts.cluster)
        if facts.knows_store:  # Only an accepted store enters the log.
            return True
        # `cluster create` and a restore give a cluster the id of its node, which opening the store has compared.
        return self._is_inspected and facts.cluster.cluster_id == self._config.cluster.id

    def _is_another_cluster(self, owner: StoreOwner | None, cluster: StoreOwner) -> bool:
        if owner is None or not owner.member_ids:  # The record is missing or damaged.
            return False
        has_same_generated_id = owner.cluster_id == cluster.cluster_id != self._config.cluster.id
        return not has_same_generated_id and not owner.shares_history_with(cluster)

    async def _read_owner(self) -> StoreOwner | None:
        content = await self._blobs.read_record(StoreRecord.OWNER)
        try:
            return msgspec.json.decode(content, type=StoreOwner) if content else None
        except DECODE_ERRORS:
            return StoreOwner("its record OWNER is damaged")

    def _read_log(self) -> _LogFacts:
        directory = self._config.data / "state"
        with suppress(StateRejected, sqlite.Error, OSError):
            if files.current(directory):
                with closing(StateReader(directory)) as reader:
                    return reader.read_blocking(lambda txn: _log_facts(txn, self._blobs.store_id))
        return _LogFacts()


def _log_facts(txn: ReadTxn, store: StoreId) -> _LogFacts:
    membership = get_membership(txn)
    if membership is None:
        return _LogFacts()
    members = [*membership.members, *(removed.member for removed in membership.removed)]
    cluster = StoreOwner(membership.cluster_id, frozenset(member.id for member in members), membership.original_id)
    is_member_store = any(record.store == store for record in published_stores(txn))
    return _LogFacts(cluster, knows_store=is_member_store or txn.has_store(store))
