"""Tests for the inventory database, and for the exchange of pages between two inventories."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from consensus.model.names import Digest, StoreId
from consensus.system import sqlite
from node.cluster import inventory_db
from node.cluster.inventory_db import Inventory, InventoryReader, advertised_locations, read_inventory_page
from replication.peers import inventory as pages
from replication.peers.directory import PeerProtocolError
from replication.peers.inventory import InventoryCursor, InventoryPage
from tests.support.seeds import examples

pytestmark = pytest.mark.e2e

STORE, OTHER = StoreId("a" * 32), StoreId("b" * 32)


def digest(number: int) -> Digest:
    return Digest("sha256", f"{number:064x}")


def advertised(inventory: Inventory) -> set[bytes]:
    return {packed for (packed,) in inventory._connection.execute("SELECT digest FROM copies").fetchall()}


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


def open_inventory(stack: ExitStack, file: Path, store: StoreId = STORE) -> Inventory:
    opened = Inventory.open(file, store)
    stack.callback(opened.close)
    return opened


def next_page(sender: Inventory, cursor: InventoryCursor) -> InventoryPage:
    return sender.page(cursor.incarnation, cursor.position, cursor.compacted)


def exchange(sender: Inventory, receiver: Inventory) -> int:
    """Transfer pages until there are no more, and return their number."""
    for count in range(1, 1000):
        cursor = receiver.cursor("us")
        page = InventoryPage.decode(next_page(sender, cursor).encode())
        receiver.apply_page("us", page)
        if not page.more:
            return count
    raise AssertionError("the exchange did not finish")


class InventoryExchange(RuleBasedStateMachine):
    """`us` advertises its blobs to `ap`, while responses are lost and either node restarts."""

    PAGE, MAX_TOMBSTONES = 3, 4

    def __init__(self) -> None:
        super().__init__()
        self.stack = ExitStack()
        self.patch = self.stack.enter_context(pytest.MonkeyPatch.context())
        self.patch.setattr(inventory_db, "PAGE_ENTRIES", self.PAGE)
        self.patch.setattr(inventory_db, "MAX_TOMBSTONES", self.MAX_TOMBSTONES)
        self.stored: set[bytes] = set()  # The blobs in the store of `us`.
        self.expected: set[bytes] = set()  # The blobs that its inventory should list.
        self.us, self.ap = self.new_inventory(STORE), self.new_inventory(OTHER)

    def new_inventory(self, store: StoreId) -> Inventory:
        new_inventory = Inventory(Path(":memory:"), store)
        self.stack.callback(new_inventory.close)
        return new_inventory

    def teardown(self) -> None:
        self.stack.close()

    @rule(numbers=st.sets(st.integers(0, 12), max_size=6))
    def store_blobs(self, numbers: set[int]) -> None:
        for packed in {digest(number).packed for number in numbers} - self.stored:
            self.stored.add(packed)
            self.us.add_copy(packed)

    @rule(numbers=st.sets(st.integers(0, 12), max_size=6))
    def delete_blobs(self, numbers: set[int]) -> None:
        digests = {digest(number).packed for number in numbers}
        self.stored -= digests
        self.us.set_present(digests, present=False)

    @rule(number=st.integers(0, 12), present=st.booleans())
    def change_without_recording(self, number: int, present: bool) -> None:
        """Change the store without updating the inventory, as if the replicator had died in between.

        One case is excluded: a blob is stored, deleted by hand, reported missing by a peer, and stored again. Peers may
        not learn of that copy until the node restarts.
        """
        if present and digest(number).packed in self.us.advertised_with_prefix(b""):
            return
        (self.stored.add if present else self.stored.discard)(digest(number).packed)

    @rule()
    def scan(self) -> None:
        self.us.set_present(self.stored, present=True)
        self.us.mark_scanned()
        self.us.set_present(
            [each for each in self.us.advertised_with_prefix(b"") if each not in self.stored], present=False
        )

    @rule()
    def restart_us(self) -> None:
        self.us = self.new_inventory(STORE)

    @rule()
    def restart_ap(self) -> None:
        self.ap = self.new_inventory(OTHER)

    @rule(count=st.integers(1, 4))
    def receive_pages(self, count: int) -> None:
        for _ in range(count):
            cursor = self.ap.cursor("us")
            self.ap.apply_page("us", next_page(self.us, cursor))

    @rule()
    def lose_response(self) -> None:
        cursor = self.ap.cursor("us")
        next_page(self.us, cursor)

    @rule(number=st.integers(0, 12))
    def report_missing(self, number: int) -> None:
        blob = digest(number)
        if blob.packed not in self.stored:
            self.ap.remove_stale(STORE, blob)

    @invariant()
    def counts_match(self) -> None:
        assert self.ap.count("us") == len(advertised(self.ap))
        (tombstones,) = self.us._connection.execute("SELECT count(*) FROM local_blobs WHERE NOT present").fetchone()
        assert tombstones <= self.MAX_TOMBSTONES

    @invariant()
    def converges(self) -> None:
        """Check, on copies of both inventories, that a scan and an exchange make them agree."""
        with ExitStack() as stack:
            us, ap = (stack.enter_context(_copied(each)) for each in (self.us, self.ap))
            us.set_present(self.stored, present=True)
            us.mark_scanned()
            us.set_present([each for each in us.advertised_with_prefix(b"") if each not in self.stored], present=False)
            exchange(us, ap)
            assert advertised(ap) == self.stored
            assert ap.count("us") == len(self.stored)


def _copied(inventory: Inventory) -> _Copy:
    return _Copy(inventory)


class _Copy:
    def __init__(self, inventory: Inventory) -> None:
        self.copy = Inventory(Path(":memory:"), STORE)
        sqlite.copy(inventory._connection, self.copy._connection)

    def __enter__(self) -> Inventory:
        return self.copy

    def __exit__(self, *_: object) -> None:
        self.copy.close()


TestInventoryExchange = InventoryExchange.TestCase
TestInventoryExchange.settings = settings(max_examples=examples(60), stateful_step_count=30)


def test_large_inventory_is_paged_and_then_updated_incrementally(tmp_path: Path, stack: ExitStack) -> None:
    us = open_inventory(stack, tmp_path / "us" / "1.sqlite")
    ap = open_inventory(stack, tmp_path / "ap" / "1.sqlite", OTHER)
    us.set_present((digest(number).packed for number in range(10_000)), present=True)
    us.mark_scanned()
    assert exchange(us, ap) == 4
    assert ap.count("us") == 10_000
    assert ap.locations(digest(7)) == (STORE,)
    assert advertised_locations(tmp_path / "ap" / "1.sqlite", digest(7)) == (STORE,)
    assert exchange(us, ap) == 1
    us.set_present([digest(7).packed], present=False)
    assert exchange(us, ap) == 1
    assert ap.locations(digest(7)) == ()
    assert ap.count("us") == 9_999


def test_peer_keeps_old_entries_until_restarted_node_has_scanned(tmp_path: Path, stack: ExitStack) -> None:
    ap = open_inventory(stack, tmp_path / "ap" / "1.sqlite", OTHER)
    us = Inventory.open(tmp_path / "us" / "1.sqlite", STORE)
    us.set_present([digest(1).packed, digest(2).packed], present=True)
    us.mark_scanned()
    exchange(us, ap)
    us.close()
    us = open_inventory(stack, tmp_path / "us" / "2.sqlite")
    assert [each.name for each in (tmp_path / "us").glob("*.sqlite")] == ["2.sqlite"]
    exchange(us, ap)
    assert ap.count("us") == 2
    us.set_present([digest(2).packed], present=True)
    exchange(us, ap)
    assert ap.count("us") == 2
    us.mark_scanned()
    exchange(us, ap)
    assert advertised(ap) == {digest(2).packed}


def test_committed_entries_survive_crash_during_transaction(tmp_path: Path, stack: ExitStack) -> None:
    file = tmp_path / "us" / "1.sqlite"
    first = open_inventory(stack, file)
    first.set_present([digest(1).packed], present=True)
    first._connection.execute("BEGIN IMMEDIATE")  # The process dies during this transaction.
    first._connection.execute("UPDATE meta SET last = 99")
    first.close()
    page = open_inventory(stack, file).page("", 0, 0)
    assert (page.begin, page.end, page.added) == (0, 1, (digest(1).packed,))
    assert read_inventory_page(file, page.incarnation, 1, 0).added == ()


def test_advertised_blobs_per_member_are_bounded(
    tmp_path: Path, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inventory_db, "MAX_ADVERTISED_BLOBS", 5)
    us = open_inventory(stack, tmp_path / "us" / "1.sqlite")
    ap = open_inventory(stack, tmp_path / "ap" / "1.sqlite", OTHER)
    us.set_present((digest(number).packed for number in range(4)), present=True)
    exchange(us, ap)
    us.set_present((digest(number).packed for number in range(4, 8)), present=True)
    with pytest.raises(PeerProtocolError, match="more than 5"):
        exchange(us, ap)
    assert ap.count("us") == 4
    us.set_present((digest(number).packed for number in range(4, 8)), present=False)
    exchange(us, ap)
    assert ap.count("us") == 4


def test_blob_stored_again_is_advertised_again(tmp_path: Path, stack: ExitStack) -> None:
    """In between, the blob was deleted, and a peer that requested it dropped the stale entry."""
    us = open_inventory(stack, tmp_path / "us" / "1.sqlite")
    ap = open_inventory(stack, tmp_path / "ap" / "1.sqlite", OTHER)
    us.add_copy(digest(1).packed)
    exchange(us, ap)
    ap.remove_stale(STORE, digest(1))
    exchange(us, ap)
    assert ap.locations(digest(1)) == ()
    us.add_copy(digest(1).packed)
    exchange(us, ap)
    assert ap.locations(digest(1)) == (STORE,)


def test_missing_inventory_has_no_locations(tmp_path: Path) -> None:
    with pytest.raises(sqlite.Error):
        InventoryReader(tmp_path / "none.sqlite")
    assert advertised_locations(tmp_path / "none.sqlite", digest(1)) == ()
    assert pages.CacheIndex().locations(digest(1)) == ()
