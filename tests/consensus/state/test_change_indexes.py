"""Tests for the mod index that a read transaction reports.

A read returns the same result at every index from its mod index onwards. Therefore, if its results at two indexes
differ, the mod index of the later read is greater than the earlier index.
"""

import tempfile
from collections.abc import Callable
from contextlib import closing
from functools import partial
from itertools import product
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from consensus.db import files
from consensus.errors import CursorExpired, CursorUnknown
from consensus.log.port import Entry
from consensus.model.names import Digest, Tag
from consensus.model.parts import MIN_MULTIPART_BYTES, part_count
from consensus.model.project_limits import ProjectLimits
from consensus.model.resource_index import ResourceIndex
from consensus.model.rules import SETTINGS_KIND
from consensus.state.apply import tombstones
from consensus.state.apply.history import plan_restore
from consensus.state.commands.blobs import BlobDescriptor, DeleteBlob, RecordBlobs
from consensus.state.commands.cluster import AddLeaseHolder, RemoveLeaseHolder
from consensus.state.commands.events import SaveCursor, TrimEvents
from consensus.state.commands.manifests import DeleteManifest, DeleteTag, ExpireManifests, MoveTags, TagMove
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.machine import StateMachine
from consensus.state.read import catalog, events, gc_queries, queries, resources
from consensus.state.read.view import ReadTxn, StateReader
from tests.support.consensus.state_node import (
    BLOB_DIGESTS,
    NAMES,
    REPOSITORY,
    STORES,
    StateNode,
    compact_tombstones,
    open_state,
    put,
    record,
    snapshot_of,
)
from tests.support.consensus.strategies import ARTIFACT, ATTACHMENT_TAGS, DIGESTS, logs
from tests.support.content import typed_digest
from tests.support.seeds import examples

Query = tuple[str | Callable[..., object], tuple[object, ...]]  # A method of `ReadTxn` or a function, with arguments.
QueryResults = dict[Query, object]

# With all their examples, the property tests can take over a minute on a busy machine.
pytestmark = pytest.mark.timeout(300)

ALL = tuple(DIGESTS)
NONE: tuple[Digest, ...] = ()
UNKNOWN = typed_digest(b"never")
KINDS = ("ReplicationRule", "DurabilityRule", SETTINGS_KIND)
ANCHOR: Query = (events.anchor, ())
# Trimming has no mod index. Between two trims, these results must follow the same rule as all others.
RETAINED_EVENT_QUERIES: list[Query] = [
    ANCHOR,
    *((events.read_events, page) for page in ((None, 99), (0, 2), (3, 99))),
    (partial(events.read_events, repositories="r", types="tag.*"), (None, 99)),
    (events.tag_history, ("r", "v1", None, 9)),
    (events.targets_at, ("r", 5)),
]
QUERIES: list[Query] = [
    *(("resolve", each) for each in product(NAMES, [Tag("latest"), Tag("v1"), Tag("never"), *DIGESTS, UNKNOWN])),
    *(("manifest", each) for each in product(NAMES, [*DIGESTS, UNKNOWN])),
    *(("has_repository", (name,)) for name in NAMES),
    *(("blob", each) for each in product(NAMES, [*BLOB_DIGESTS, UNKNOWN])),
    *((method, (digest,)) for method in ("blob_locations", "blob_metadata") for digest in [*BLOB_DIGESTS, UNKNOWN]),
    *(("query", (queries.BLOBS, store, *page)) for store in STORES for page in ((0, 9), (1, 2))),
    *(("recorded_blobs", (digests,)) for digests in (BLOB_DIGESTS, (UNKNOWN,))),
    *(
        ("blobs_in_store", (store, digests))
        for store in STORES
        for digests in (BLOB_DIGESTS, BLOB_DIGESTS[:1], (UNKNOWN,))
    ),
    *(
        (method, (blob, limit))
        for method in ("repositories_with", "manifests_referencing")
        for blob in BLOB_DIGESTS
        for limit in (1, 9)
    ),
    *(
        (method, (*each, 9))
        for method in ("image_blobs", "related_manifests", "manifest_tags")
        for each in product(NAMES, DIGESTS)
    ),
    *(("pushed_manifests", span) for span in ((0, 99, 9), (0, 99, 2), (3, 8, 3))),
    *(("sibling_layers", (*each, 9)) for each in product(NAMES, BLOB_DIGESTS)),
    *(("tags", (name, after, limit)) for name in NAMES for after, limit in ((None, 9), ("latest", 1))),
    *(("repositories", (after, limit)) for after, limit in ((None, 9), ("r", 1))),
    *(("referrers", (*each, None, 9)) for each in product(NAMES, DIGESTS, [None, ARTIFACT])),
    *(("has_store", (store,)) for store in STORES),
    *((method, (name, BLOB_DIGESTS, ALL)) for method in ("missing", "check_references") for name in NAMES),
    *(("missing", (name, (blob,), NONE)) for name in NAMES for blob in BLOB_DIGESTS),
    *(("missing", (name, NONE, (digest,))) for name in NAMES for digest in DIGESTS),
    ("lease_holders", ()),
    ("policy", ()),
    ("rules", ()),
    ("project_limits", ()),
    *(("check_tag", (name.value, tag.value, "move")) for name in NAMES for tag in (Tag("v1"), *ATTACHMENT_TAGS)),
    *(("repository_id", (name,)) for name in NAMES),
    *(("kind_mod_index", (kind,)) for kind in KINDS),
    ("compiled", (KINDS, sorted)),
    *(("indexed", (ResourceIndex(kind, lambda stored: stored),)) for kind in KINDS),
    *(
        ("inspect", (lambda db, digest=digest: plan_restore(db, 1, digest, set(), sparse=False),))
        for digest in DIGESTS[:3]
    ),
    *((resources.list_resources, (kind,)) for kind in KINDS),
    (resources.get_resource, ("ReplicationRule", "other")),
    (catalog.repositories, ("", 9)),
    (catalog.repositories_with_prefix, ("r",)),
    (catalog.tags, (1, "", 9)),
    (catalog.manifests, (1, 0, 9)),
    (gc_queries.has_expired_manifests, (30_000,)),
    (events.latest_cursor, ()),
    (events.event_times, (0, 99)),
    (events.controller_cursor, ("gc",)),
    *RETAINED_EVENT_QUERIES,
]


def test_queries_cover_every_read_txn_method() -> None:
    methods = {name for name, each in vars(ReadTxn).items() if callable(each) and not name.startswith("_")}
    building_blocks = {
        "unobserved_rows",
        "unobserved_rows_in",
        "observe",
    }  # The functions in QUERIES are built from these.
    assert methods - building_blocks == {method for method, _ in QUERIES if isinstance(method, str)}


def run_query(reader: StateReader, query: Query) -> tuple[object, int]:
    """Run a query, and return its result and mod index."""
    method, arguments = query
    with reader.snapshot() as txn:
        try:
            result = (getattr(ReadTxn, method) if isinstance(method, str) else method)(txn, *arguments)
        except (CursorExpired, CursorUnknown) as error:
            result = type(error)
        assert txn.applied == files.read_meta(txn._connection).applied
    assert txn.mod_index <= txn.applied
    if isinstance(result, ResourceIndex):
        result = result.all
    if isinstance(result, ProjectLimits):
        result = vars(result)
    return result, txn.mod_index


def check_all_queries(reader: StateReader, history: list[QueryResults]) -> None:
    """Run every query, and check its mod index against the results at all earlier indexes."""
    results: QueryResults = {}
    for query in QUERIES:
        results[query], mod_index = run_query(reader, query)
        for index, before in enumerate(history):
            if before[query] == results[query]:
                continue
            if query not in RETAINED_EVENT_QUERIES or before[ANCHOR] == results[ANCHOR]:
                assert mod_index > index, f"{query} was {before[query]} at {index}; now {results[query]}"
    history.append(results)


@pytest.mark.e2e
@settings(max_examples=examples(40))
@given(logs(), st.data())
def test_changed_result_has_a_newer_mod_index(entries: list[Entry], data: st.DataObject) -> None:
    with tempfile.TemporaryDirectory() as directory, open_state(Path(directory) / "state") as (state, reader):
        history: list[QueryResults] = []
        check_all_queries(reader, history)
        for entry in entries:
            state.apply([entry])
            if data.draw(st.integers(0, 3)) == 0:
                compact_tombstones(state, data.draw(st.integers(0, entry.index)))
            check_all_queries(reader, history)


@pytest.mark.e2e
@settings(max_examples=examples(20))
@given(logs(), st.data())
def test_changed_result_has_a_newer_mod_index_after_snapshot_install(entries: list[Entry], data: st.DataObject) -> None:
    """A snapshot carries the tombstones of its source node, and the index up to which that node compacted them."""
    receiver_index, snapshot_index = sorted(
        (data.draw(st.integers(0, len(entries))), data.draw(st.integers(1, len(entries))))
    )
    with tempfile.TemporaryDirectory() as name, open_state(Path(name) / "source") as (source, source_reader):
        directory, history = Path(name), list[QueryResults]()
        check_all_queries(source_reader, history)
        for entry in entries[:snapshot_index]:
            source.apply([entry])
            if data.draw(st.integers(0, 3)) == 0:
                compact_tombstones(source, data.draw(st.integers(0, entry.index)))
            check_all_queries(source_reader, history)
        with open_state(directory / "receiver") as (receiver, reader):
            receiver.apply(entries[: min(receiver_index, snapshot_index - 1)])
            compact_tombstones(receiver, data.draw(st.integers(0, snapshot_index)))
            receiver.install(snapshot_of(source, directory / "copy"))
            assert receiver.hash() == source.hash()
            history.pop()
            check_all_queries(reader, history)
            for entry in entries[snapshot_index:]:
                receiver.apply([entry])
                check_all_queries(reader, history)


# The mod index of each kind of read


def resolves(reference: Tag | Digest) -> Callable[[ReadTxn], object]:
    return lambda txn: txn.resolve(REPOSITORY, reference)


def test_key_that_never_existed_has_mod_index_zero(node: StateNode) -> None:
    node.apply(put(b"plain", "v1"))
    node.apply(DeleteTag(REPOSITORY, Tag("v1"), None))
    assert node.mod_index(resolves(Tag("v2"))) == 0
    assert node.mod_index(resolves(UNKNOWN), lambda txn: txn.blob(REPOSITORY, UNKNOWN)) == 0
    # The repository was created at index 2.
    assert node.mod_index(lambda txn: txn.missing(REPOSITORY, [UNKNOWN], [UNKNOWN])) == 2
    assert node.mod_index(lambda txn: txn.tags(NAMES[2], None, 9), lambda txn: txn.blob_metadata(UNKNOWN)) == 0
    assert node.mod_index() == 0


def test_existing_key_has_the_index_of_its_last_change(node: StateNode) -> None:
    tagged = node.apply(put(b"plain", "v1"))
    recorded = node.apply(record())
    node.apply(put(b"layered", "v2"))
    node.apply(DeleteTag(REPOSITORY, Tag("v2"), None))
    assert node.mod_index(resolves(Tag("v1"))) == node.mod_index(resolves(DIGESTS[0])) == tagged
    assert node.mod_index(lambda txn: txn.blob(REPOSITORY, BLOB_DIGESTS[0])) == recorded
    assert node.mod_index(lambda txn: txn.missing(REPOSITORY, BLOB_DIGESTS, DIGESTS[:1])) == recorded


def test_deleted_key_has_the_index_of_its_deletion(node: StateNode) -> None:
    node.apply(put(b"plain", "v1", "v2"))
    node.apply(record())
    tag = node.apply(DeleteTag(REPOSITORY, Tag("v1"), None))
    manifest = node.apply(DeleteManifest(REPOSITORY, DIGESTS[0]))
    blob = node.apply(DeleteBlob(REPOSITORY, BLOB_DIGESTS[0]))
    assert node.mod_index(resolves(Tag("v1"))) == tag
    assert node.mod_index(resolves(Tag("v2"))) == node.mod_index(resolves(DIGESTS[0])) == manifest
    assert node.mod_index(lambda txn: txn.blob(REPOSITORY, BLOB_DIGESTS[0])) == blob
    assert node.mod_index(lambda txn: txn.missing(REPOSITORY, BLOB_DIGESTS[:1], [])) == blob
    assert node.mod_index(lambda txn: txn.missing(REPOSITORY, [], DIGESTS[:1])) == manifest
    assert node.mod_index(lambda txn: txn.tags(REPOSITORY, None, 9)) == manifest
    again = node.apply(put(b"plain", "v1"))
    assert node.mod_index(resolves(Tag("v1"))) == again


def test_transaction_has_the_highest_mod_index_of_its_reads(node: StateNode) -> None:
    first = node.apply(put(b"plain", "v1"))
    second = node.apply(put(b"plain", "v2"))
    assert node.mod_index(resolves(Tag("v1"))) == first
    assert node.mod_index(resolves(Tag("v2")), resolves(Tag("v1"))) == second


def test_list_has_the_index_of_its_last_change(node: StateNode) -> None:
    created = node.apply(put(b"plain", "v1"))
    signed = node.apply(put(b"signature of index"))
    node.apply(put(b"index", "v1"))  # Moving a tag does not change the list of tag names.
    assert node.mod_index(lambda txn: txn.tags(REPOSITORY, None, 9)) == created
    assert node.mod_index(lambda txn: txn.repositories(None, 9)) == created
    assert node.mod_index(lambda txn: txn.referrers(REPOSITORY, DIGESTS[2], None, None, 9)) == signed
    assert node.mod_index(lambda txn: txn.referrers(REPOSITORY, DIGESTS[0], None, None, 9)) == 0
    deleted = node.apply(DeleteManifest(REPOSITORY, typed_digest(b"signature of index")))
    assert node.mod_index(lambda txn: txn.referrers(REPOSITORY, DIGESTS[2], None, None, 9)) == deleted


def test_referrers_list_has_the_index_at_which_its_subject_was_deleted_restored_or_expired(tmp_path: Path) -> None:
    def referrers(txn: ReadTxn) -> int:
        return len(txn.referrers(REPOSITORY, DIGESTS[2], None, None, 9))

    with closing(StateNode(tmp_path / "own")) as node:
        node.apply(put(b"index"))
        node.apply(put(b"signature of index", "tagged"))
        assert node.views.read_blocking(referrers) == 1
        for command, count in (
            (DeleteManifest(REPOSITORY, DIGESTS[2]), 0),
            (put(b"index"), 1),
            (DeleteManifest(REPOSITORY, DIGESTS[2]), 0),
            (ExpireManifests(99, 0), 1),
        ):
            index = node.apply(command)
            assert (node.views.read_blocking(referrers), node.mod_index(referrers)) == (count, index)


def list_catalog(txn: ReadTxn) -> list[str]:
    return txn.repositories(None, 9)


def test_catalog_has_the_index_at_which_a_repository_became_empty_or_nonempty(node: StateNode) -> None:
    def catalog_and_mod_index() -> tuple[list[str], int]:
        return node.views.read_blocking(list_catalog), node.mod_index(list_catalog)

    node.apply(record())
    assert node.views.read_blocking(list_catalog) == []
    first = node.apply(put(b"plain"))
    for command in (put(b"layered"), put(b"plain", "v1"), DeleteManifest(REPOSITORY, DIGESTS[0])):
        node.apply(command)
        assert catalog_and_mod_index() == (["r"], first)
    emptied = node.apply(DeleteManifest(REPOSITORY, DIGESTS[1]))
    node.apply(record(STORES[1]))
    assert catalog_and_mod_index() == ([], emptied)
    restored = node.apply(MoveTags((TagMove(REPOSITORY, Tag("v1"), None, DIGESTS[0]),), "rollback"))
    assert catalog_and_mod_index() == (["r"], restored)


def test_blob_has_the_index_of_its_newest_location(node: StateNode) -> None:
    one = node.apply(record(STORES[0]))
    other = node.apply(record(STORES[1], count=1))
    node.apply(record(STORES[0]))
    assert [node.mod_index(partial(ReadTxn.blob_locations, digest=blob)) for blob in BLOB_DIGESTS[:2]] == [other, one]
    assert [node.mod_index(partial(ReadTxn.blob_metadata, digest=blob)) for blob in BLOB_DIGESTS[:2]] == [other, one]
    assert node.mod_index(lambda txn: txn.blobs_in_store(STORES[0], BLOB_DIGESTS[1:])) == one
    assert node.mod_index(lambda txn: txn.blobs_in_store(STORES[1], BLOB_DIGESTS[1:])) == 0


def test_recording_a_copy_does_not_relink_a_deleted_blob(node: StateNode) -> None:
    """A push that waited for copies records their locations, and one of its blobs may have been deleted by then."""
    node.apply(record(count=2))
    deleted = node.apply(DeleteBlob(REPOSITORY, BLOB_DIGESTS[0]))
    copied = node.apply(replace(record(STORES[1], count=2), create_links=False))
    node.apply(replace(record(STORES[1], count=2), repository=NAMES[1], create_links=False))
    with node.views.snapshot() as txn:
        assert [txn.blob_locations(blob) for blob in BLOB_DIGESTS[:2]] == [[STORES[0]], [STORES[0], STORES[1]]]
        assert txn.missing(REPOSITORY, BLOB_DIGESTS[:2], []) == [BLOB_DIGESTS[0]]
        assert not txn.has_repository(NAMES[1])
    assert node.mod_index(lambda txn: txn.blob(REPOSITORY, BLOB_DIGESTS[0])) == deleted
    assert node.mod_index(partial(ReadTxn.blob_locations, digest=BLOB_DIGESTS[1])) == copied


def test_adding_part_digests_raises_the_blob_mod_index(node: StateNode) -> None:
    size, changes = MIN_MULTIPART_BYTES, []
    for parts in (b"", bytes(16 * part_count(size)), b""):
        node.apply(RecordBlobs(REPOSITORY, STORES[0], (BlobDescriptor(UNKNOWN, size, parts),)))
        changes.append(node.mod_index(lambda txn: txn.blob_metadata(UNKNOWN)))
    assert changes == [2, 3, 3]


def test_read_without_its_own_mod_index_reports_the_applied_index(node: StateNode) -> None:
    reads: list[Callable[[ReadTxn], object]] = [
        lambda txn: txn.repositories_with(BLOB_DIGESTS[0], 9),
        lambda txn: txn.manifests_referencing(BLOB_DIGESTS[0], 9),
        lambda txn: txn.image_blobs(REPOSITORY, DIGESTS[1], 9),
        lambda txn: txn.sibling_layers(REPOSITORY, BLOB_DIGESTS[0], 9),
        lambda txn: txn.related_manifests(REPOSITORY, BLOB_DIGESTS[0], 9),
        lambda txn: txn.pushed_manifests(0, 99, 9),
    ]
    node.apply(record())
    for command in (put(b"layered"), DeleteManifest(REPOSITORY, DIGESTS[1]), put(b"plain")):
        index = node.apply(command)
        assert [node.mod_index(read) for read in reads] == [index] * len(reads)


def test_lease_holder_list_has_the_index_of_its_last_change(node: StateNode) -> None:
    assert node.mod_index(ReadTxn.lease_holders) == 0
    node.apply(AddLeaseHolder("eu"))
    second = node.apply(AddLeaseHolder("us"))
    node.apply(AddLeaseHolder("eu"))
    assert node.mod_index(ReadTxn.lease_holders) == second
    third = node.apply(RemoveLeaseHolder("eu"))
    node.apply(RemoveLeaseHolder("eu"))
    assert node.mod_index(ReadTxn.lease_holders) == third
    assert node.views.read_blocking(ReadTxn.lease_holders) == node.state.lease_holders() == ("us",)


def test_restored_manifest_and_its_tag_have_the_index_of_the_rollback(node: StateNode) -> None:
    node.apply(put(b"plain", "v1"))
    untouched = node.apply(put(b"layered" * 9, "v2"))
    node.apply(DeleteManifest(REPOSITORY, DIGESTS[0]))
    restored = node.apply(MoveTags((TagMove(REPOSITORY, Tag("v1"), None, DIGESTS[0]),), "rollback"))
    assert node.mod_index(resolves(Tag("v1"))) == node.mod_index(resolves(DIGESTS[0])) == restored
    assert node.mod_index(lambda txn: txn.tags(REPOSITORY, None, 9)) == restored
    assert node.mod_index(resolves(Tag("v2"))) == untouched


def test_resource_has_the_index_of_the_last_change_to_its_kind(node: StateNode) -> None:
    spec = b'{"mode":"prefetch","repositories":["r"]}'
    node.apply(
        WriteResources((ResourceWrite("ReplicationRule", "a", spec), ResourceWrite("ReplicationRule", "b", spec)))
    )
    deleted = node.apply(WriteResources((ResourceWrite("ReplicationRule", "b", None),)))
    node.apply(WriteResources((ResourceWrite("ReplicationRule", "a", spec), ResourceWrite("Other", "a", b"{}"))))
    for name in "ab":
        assert node.mod_index(partial(resources.get_resource, kind="ReplicationRule", name=name)) == deleted
    assert node.mod_index(ReadTxn.policy) == deleted
    assert node.mod_index(partial(resources.list_resources, kind="Never")) == 0


def test_expiry_trimming_and_cursors_raise_no_mod_index(node: StateNode) -> None:
    node.apply(put(b"plain", "v1"))
    deleted = node.apply(DeleteManifest(REPOSITORY, DIGESTS[0]))
    for command in (ExpireManifests(99, 0), TrimEvents(1, 0), SaveCursor("gc", 1)):
        node.apply(command)
    assert node.mod_index(resolves(Tag("v1")), resolves(DIGESTS[0]), events.latest_cursor) == deleted


# Tombstone compaction


def test_missing_key_has_the_index_of_the_last_compacted_tombstone(node: StateNode) -> None:
    node.apply(put(b"plain", "v1", "v2"))
    first = node.apply(DeleteTag(REPOSITORY, Tag("v1"), None))
    node.apply(put(b"layered" * 9, "v3"))
    second = node.apply(DeleteTag(REPOSITORY, Tag("v2"), None))
    compact_tombstones(node.state, second - 1)
    assert node.mod_index(resolves(Tag("v1"))) == node.mod_index(resolves(Tag("never"))) == first
    assert node.mod_index(lambda txn: txn.missing(REPOSITORY, [UNKNOWN], [])) == first
    assert node.mod_index(resolves(Tag("v2"))) == second
    assert node.mod_index(resolves(Tag("v3"))) == first + 1
    compact_tombstones(node.state, node.state.applied)
    assert node.mod_index(resolves(Tag("v1"))) == second


def test_tombstones_are_compacted_in_batches_oldest_first(node: StateNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tombstones, "_BATCH_SIZE", 10)
    tags = [f"t{number:02}" for number in range(25)]
    node.apply(put(b"plain", *tags))
    deletions = [node.apply(DeleteTag(REPOSITORY, Tag(tag), None)) for tag in tags]
    before = node.state.hash()
    for done in (10, 20):
        assert node.state.compact_tombstones(deletions[-1])
        assert node.mod_index(resolves(Tag("never"))) == deletions[done - 1]
        assert node.mod_index(resolves(Tag(tags[done]))) == deletions[done]
    assert not node.state.compact_tombstones(deletions[-1])
    assert not node.state.compact_tombstones(deletions[-1])
    assert node.mod_index(resolves(Tag("never"))) == deletions[-1]
    assert node.state.hash() == before


def test_tombstones_of_one_deletion_are_compacted_in_batches(node: StateNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tombstones, "_BATCH_SIZE", 10)
    tags = [f"t{number:02}" for number in range(25)]
    node.apply(put(b"plain", *tags))
    deleted = node.apply(DeleteManifest(REPOSITORY, DIGESTS[0]))
    assert [node.state.compact_tombstones(deleted) for _ in range(3)] == [True, True, False]
    assert all(node.mod_index(resolves(Tag(tag))) == deleted for tag in tags)


def test_compaction_without_tombstones_changes_no_mod_index(node: StateNode) -> None:
    index = node.apply(put(b"plain", "v1"))
    compact_tombstones(node.state, index)
    assert node.mod_index(resolves(Tag("never"))) == 0


def test_compacted_index_survives_restart(node: StateNode, tmp_path: Path) -> None:
    node.apply(put(b"plain", "v1"))
    deleted = node.apply(DeleteTag(REPOSITORY, Tag("v1"), None))
    compact_tombstones(node.state, deleted)
    node.state.close()
    node.state = StateMachine.open(tmp_path / "state", "cluster")
    assert node.mod_index(resolves(Tag("never"))) == deleted
