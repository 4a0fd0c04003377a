"""Tests for `StateReader` and `ReadTxn`: repository isolation, ordering, pagination and reads during writes."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgpack
import pytest

from consensus.db import files
from consensus.errors import StateRejected
from consensus.log.port import Entry
from consensus.model.manifest import OCI_INDEX, OCI_MANIFEST, ManifestFacts
from consensus.model.names import Digest, RepositoryName, StoreId, Tag
from consensus.model.parts import MIN_MULTIPART_BYTES, part_count
from consensus.state.commands.base import Command, Envelope, ResultStatus
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.commands.cluster import RegisterProposer
from consensus.state.commands.codec import encode
from consensus.state.commands.manifests import DeleteManifest, DeleteTag, PutManifest
from consensus.state.machine import StateMachine
from consensus.state.read.view import (
    MAX_REFERENCING_MANIFESTS,
    MAX_REFERRERS_BYTES,
    BlobMetadata,
    BlobView,
    ManifestView,
    Referrer,
    StateReader,
)
from tests.support.consensus.reads import SingleReads
from tests.support.consensus.state_node import create_state
from tests.support.content import typed_digest

APP = RepositoryName("team/app")
OTHER = RepositoryName("team/other")
SUBJECT = Digest("sha256", "5" * 64)


class Node:
    """A state machine and a reader of the same directory."""

    def __init__(self, directory: Path) -> None:
        create_state(directory, "cluster")
        self.directory = directory
        self.state = StateMachine.open(directory, "cluster")
        self.state.apply([Entry(1, encode(Envelope(0, 0, 0, 1, RegisterProposer("test"))))])
        self.reader = StateReader(directory)
        self.reads = SingleReads(self.reader)

    def apply(self, *commands: Command) -> int:
        """Apply the commands one at a time, assert that each succeeds, and return the last index."""
        for command in commands:
            index = self.state.applied + 1
            (result,) = self.state.apply([Entry(index, encode(Envelope(1, index, index - 1, 1, command)))])
            assert result.status is ResultStatus.DONE, result
        return self.state.applied

    def close(self) -> None:
        self.reader.close()
        self.state.close()


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    opened = Node(tmp_path / "state")
    yield opened
    opened.close()


def record(repository: RepositoryName, *contents: bytes) -> RecordBlobs:
    return RecordBlobs(repository, StoreId("0" * 32), tuple(BlobDescriptor(typed_digest(c), len(c)) for c in contents))


def put(
    repository: RepositoryName,
    content: bytes,
    *tags: str,
    media_type: str = OCI_MANIFEST,
    subject: Digest | None = None,
    artifact_type: str | None = None,
    annotations: tuple[tuple[str, str], ...] = (),
    blobs: tuple[Digest, ...] = (),
    children: tuple[Digest, ...] = (),
) -> PutManifest:
    facts = ManifestFacts(media_type, artifact_type, subject, blobs, children, annotations)
    names = tuple(map(Tag, tags))
    return PutManifest(repository, typed_digest(content), len(content), content, facts, names, None, sparse=True)


def test_reader_requires_an_existing_state(tmp_path: Path) -> None:
    with pytest.raises(StateRejected, match="the metadata server creates it"):
        StateReader(tmp_path / "state")


def test_store_is_known_after_its_first_blob(node: Node) -> None:
    node.apply(put(APP, b"one", "latest"))
    assert not node.reads.has_store(StoreId("0" * 32))
    node.apply(record(APP, b"blob"))
    assert node.reads.has_store(StoreId("0" * 32))
    assert not node.reads.has_store(StoreId("1" * 32))


def test_tags_and_digests_resolve_only_in_their_repository(node: Node) -> None:
    index = node.apply(put(APP, b"one", "latest"), put(OTHER, b"one", media_type=OCI_INDEX))
    view = ManifestView(typed_digest(b"one"), OCI_MANIFEST, 3, index - 1)
    assert node.reads.resolve(APP, Tag("latest")) == view
    assert node.reads.resolve(APP, typed_digest(b"one")) == view
    assert node.reads.manifest(APP, typed_digest(b"one")) == (view, b"one")
    assert node.reads.resolve(OTHER, Tag("latest")) is None
    other = node.reads.resolve(OTHER, typed_digest(b"one"))
    assert other is not None
    assert other.media_type == OCI_INDEX
    absent = typed_digest(b"absent")
    assert node.reads.resolve(APP, absent) is None
    assert node.reads.manifest(APP, absent) is None
    assert node.reads.resolve(RepositoryName("nowhere"), typed_digest(b"one")) is None


def test_resolved_mod_index_covers_tag_and_manifest(node: Node) -> None:
    node.apply(put(APP, b"one", "t"))
    moved = node.apply(put(APP, b"two", "t"))
    assert resolved_mod_index(node, "t") == moved
    back = node.apply(put(APP, b"one", "t"))
    assert resolved_mod_index(node, "t") == back
    retyped = node.apply(put(APP, b"one", "t", media_type=OCI_INDEX))  # The tag itself does not change.
    assert resolved_mod_index(node, "t") == retyped


def resolved_mod_index(node: Node, tag: str) -> int:
    with node.reader.snapshot() as txn:
        view = txn.resolve(APP, Tag(tag))
    assert view is not None
    assert view.mod_index == txn.mod_index
    return view.mod_index


def test_blob_locations_list_the_stores_that_recorded_it(node: Node) -> None:
    blob, other = BlobDescriptor(typed_digest(b"blob"), 4), BlobDescriptor(typed_digest(b"other"), 5)
    first, second = StoreId("f" * 32), StoreId("0" * 32)
    node.apply(RecordBlobs(APP, first, (blob, other)), RecordBlobs(OTHER, second, (blob,)))
    assert node.reads.blob_locations(blob.digest) == [first, second]
    assert node.reads.blob_locations(other.digest) == [first]
    assert node.reads.blob_locations(typed_digest(b"unknown")) == []
    digests = [typed_digest(b"unknown"), blob.digest, other.digest]
    assert node.reads.blobs_in_store(first, digests) == {blob.digest, other.digest}
    assert node.reads.blobs_in_store(second, digests) == {blob.digest}
    assert node.reads.blobs_in_store(StoreId("9" * 32), digests) == set()


def test_first_recorded_part_digests_are_kept(node: Node) -> None:
    digest, size = typed_digest(b"large"), MIN_MULTIPART_BYTES
    part_digests = [b"", b"1" * 16 * part_count(size), b"2" * 16 * part_count(size), b""]
    found = []
    for parts in part_digests:
        node.apply(RecordBlobs(APP, StoreId("0" * 32), (BlobDescriptor(digest, size, parts),)))
        facts = node.reads.blob_metadata(digest)
        found.append(facts and facts.parts)
    assert found == [b"", part_digests[1], part_digests[1], part_digests[1]]
    assert node.reads.blob_metadata(typed_digest(b"unknown")) is None


def test_sibling_layers_come_from_the_newest_referencing_manifest(node: Node) -> None:
    blobs = [b"config", b"base", b"layer", b"later"]
    for blob in blobs:
        node.apply(record(APP, blob), record(OTHER, blob))
    config, base, layer, later = map(typed_digest, blobs)
    node.apply(put(APP, b"old", blobs=(config, base, layer)), put(OTHER, b"elsewhere", blobs=(base, later)))
    assert node.reads.sibling_layers(APP, base, 10) == [(config, 6), (layer, 5)]
    node.apply(put(APP, b"new", blobs=(base, later)))
    assert node.reads.sibling_layers(APP, base, 10) == [(later, 5)]
    assert node.reads.sibling_layers(APP, config, 10) == [(base, 4), (layer, 5)]
    assert node.reads.sibling_layers(APP, config, 1) == [(base, 4)]
    assert node.reads.sibling_layers(APP, typed_digest(b"unknown"), 10) == []
    assert node.reads.sibling_layers(RepositoryName("no/such"), base, 10) == []
    for number in range(MAX_REFERENCING_MANIFESTS):
        node.apply(put(APP, b"another %d" % number, blobs=(base, config)))
    assert node.reads.sibling_layers(APP, base, 10) == []  # A widely shared layer predicts nothing about the image.


def test_blob_push_time_is_that_of_its_first_record(node: Node) -> None:
    digest = typed_digest(b"layer")
    assert node.reads.blob_metadata(digest) is None
    for time_ms in (5000, 9000):
        index = node.state.applied + 1
        node.state.apply([Entry(index, encode(Envelope(1, index, index - 1, time_ms, record(APP, b"layer"))))])
        assert node.reads.blob_metadata(digest) == BlobMetadata(5, 5000, b"")


def test_recorded_blobs_agree_with_the_lookups_of_single_blobs(node: Node) -> None:
    contents = [b"%d" % number for number in range(250)]  # More than one statement takes.
    node.apply(record(APP, *contents))
    known = [typed_digest(content) for content in reversed(contents)]
    expected = [(blob, node.reads.blob_metadata(blob), tuple(node.reads.blob_locations(blob))) for blob in known]
    assert all(locations for _, _, locations in expected)
    assert node.reads.recorded_blobs([typed_digest(b"unknown"), *known]) == expected


def test_repositories_and_manifests_are_found_by_blob(node: Node) -> None:
    layer = typed_digest(b"layer")
    node.apply(record(OTHER, b"layer"), record(APP, b"layer"), put(APP, b"one", blobs=(layer,)))
    node.apply(put(APP, b"two", blobs=(layer,)), put(OTHER, b"one", blobs=(layer,)))
    assert node.reads.repositories_with(layer, 10) == ["team/other", "team/app"]
    assert node.reads.repositories_with(layer, 1) == ["team/other"]
    referencing = {
        ("team/app", typed_digest(b"one")),
        ("team/app", typed_digest(b"two")),
        ("team/other", typed_digest(b"one")),
    }
    assert set(node.reads.manifests_referencing(layer, 10)) == referencing
    assert len(node.reads.manifests_referencing(layer, 2)) == 2
    assert (node.reads.repositories_with(SUBJECT, 10), node.reads.manifests_referencing(SUBJECT, 10)) == ([], [])


def test_image_blobs_include_all_descendants(node: Node) -> None:
    blobs = [b"config", b"base", b"layer", b"other"]
    config, base, layer, other = map(typed_digest, blobs)
    node.apply(record(APP, *blobs), record(OTHER, *blobs))
    node.apply(put(APP, b"amd", blobs=(config, base)), put(APP, b"arm", blobs=(base, layer)))
    node.apply(put(OTHER, b"elsewhere", blobs=(other,)))
    children = tuple(map(typed_digest, (b"amd", b"arm", b"elsewhere", b"nowhere", b"outer")))
    node.apply(put(APP, b"index", media_type=OCI_INDEX, children=children))
    node.apply(put(APP, b"outer", "t", media_type=OCI_INDEX, children=(typed_digest(b"index"), typed_digest(b"outer"))))
    found = node.reads.image_blobs(APP, typed_digest(b"outer"), 10).blobs  # This index lists itself as a child.
    assert sorted(found) == sorted([(config, 6), (base, 4), (layer, 5)])
    assert len(node.reads.image_blobs(APP, typed_digest(b"outer"), 2).blobs) <= 2
    assert node.reads.image_blobs(APP, typed_digest(b"arm"), 10).blobs == [(base, 4), (layer, 5)]
    assert node.reads.image_blobs(OTHER, typed_digest(b"outer"), 10).blobs == []
    assert node.reads.image_blobs(RepositoryName("no/such"), typed_digest(b"outer"), 10).blobs == []


def test_image_blobs_are_truncated_by_too_many_blobs_or_manifests(node: Node) -> None:
    blobs = (b"1", b"2")
    node.apply(record(APP, *blobs), put(APP, b"image", blobs=tuple(map(typed_digest, blobs))))
    node.apply(put(APP, b"index", children=(typed_digest(b"image"),)))
    node.apply(put(APP, b"outer", children=(typed_digest(b"index"),)))
    for manifest, sufficient in (b"image", 2), (b"outer", 3):
        assert not node.reads.image_blobs(APP, typed_digest(manifest), sufficient).is_truncated
        assert node.reads.image_blobs(APP, typed_digest(manifest), sufficient - 1).is_truncated


def test_image_blobs_and_related_manifests_include_referrers(node: Node) -> None:
    blobs = [b"layer", b"signature", b"bill", b"of the signature"]
    layer, signature, sbom, countersignature = map(typed_digest, blobs)
    node.apply(record(APP, *blobs), put(APP, b"sbom", "bill", blobs=(sbom,), subject=typed_digest(b"amd")))
    node.apply(put(APP, b"amd", blobs=(layer,)), put(APP, b"index", "v1", children=(typed_digest(b"amd"),)))
    node.apply(put(APP, b"signed", "sig", blobs=(signature,), subject=typed_digest(b"index")))
    node.apply(put(APP, b"countersigned", "twice", blobs=(countersignature,), subject=typed_digest(b"signed")))
    everything = {digest for digest, _ in node.reads.image_blobs(APP, typed_digest(b"index"), 10).blobs}
    assert everything == {layer, signature, sbom, countersignature}
    assert [digest for digest, _ in node.reads.image_blobs(APP, typed_digest(b"amd"), 10).blobs] == [layer, sbom]

    def related_tags(content: bytes) -> list[tuple[str, ...]]:
        return sorted(each.tags for each in node.reads.related_manifests(APP, typed_digest(content), 10))

    assert related_tags(b"index") == [("v1",)]
    assert related_tags(b"amd") == [(), ("v1",)]
    assert related_tags(b"sbom") == [(), ("bill",), ("v1",)]
    assert related_tags(b"countersigned") == [("sig",), ("twice",), ("v1",)]
    assert node.reads.related_manifests(OTHER, typed_digest(b"index"), 10) == []


def test_pushed_manifests_are_paginated_in_log_order(node: Node) -> None:
    names = [b"m%d" % number for number in range(9)]
    first = [node.apply(put(APP, name)) for name in names]
    tagged = node.apply(put(APP, names[0], *(f"t{number}" for number in range(9))))
    node.apply(put(OTHER, names[1]))
    found = [(each.entry, str(each.repository), each.digest) for each in node.reads.pushed_manifests(0, 99, 99)]
    assert found == [
        *((index, "team/app", typed_digest(name)) for index, name in zip(first, names, strict=True)),
        (tagged, "team/app", typed_digest(names[0])),
        (tagged + 1, "team/other", typed_digest(names[1])),
    ]
    for last in (False, True):
        for limit in range(1, 12):
            after, upto, listed = 0, 99, []
            while page := node.reads.pushed_manifests(after, upto, limit, last=last):
                listed += [(each.entry, str(each.repository), each.digest) for each in page]
                after, upto = (after, page[-1].entry - 1) if last else (page[-1].entry, upto)
            assert listed == (found[::-1] if last else found)


def test_blob_is_visible_only_in_its_repository(node: Node) -> None:
    index = node.apply(record(APP, b"layer"))
    assert node.reads.blob(APP, typed_digest(b"layer")) == BlobView(5, index)
    assert node.reads.blob(OTHER, typed_digest(b"layer")) is None
    assert node.reads.blob(APP, typed_digest(b"other")) is None


def test_missing_digests_are_returned_in_request_order(node: Node) -> None:
    node.apply(record(APP, b"layer"), put(APP, b"child"))
    blobs = [typed_digest(content) for content in (b"x", b"layer", b"child", b"y")]
    children = [typed_digest(content) for content in (b"layer", b"child", b"z")]
    absent = [typed_digest(content) for content in (b"x", b"child", b"y", b"layer", b"z")]
    assert node.reads.missing(APP, blobs, children) == absent
    assert node.reads.missing(OTHER, blobs, children) == [*blobs, *children]
    assert node.reads.missing(APP, [], []) == []
    many = [typed_digest(b"%d" % number) for number in range(1000)]
    assert node.reads.missing(APP, [*many, typed_digest(b"layer")], many) == [*many, *many]


def test_check_references_returns_missing_digests_and_sizes(node: Node) -> None:
    node.apply(record(APP, b"layer"), put(APP, b"child!"), record(OTHER, b"others"))
    layer, child, others = [typed_digest(content) for content in (b"layer", b"child!", b"others")]
    assert node.reads.check_references(APP, [layer, others], [child]) == ([others], {layer: 5, child: 6})
    assert node.reads.check_references(RepositoryName("no/such"), [layer], [child]) == ([layer, child], {})


def test_tags_are_paginated_in_ascii_order(node: Node) -> None:
    names = ["0", "A", "Z", "_", "a", "a-1", "a.1", "a0", "b"]
    assert node.reads.tags(APP, None, 10) is None
    node.apply(record(APP, b"layer"))
    assert node.reads.tags(APP, None, 10) == []
    node.apply(*(put(APP, b"m", name) for name in reversed(names)))
    assert node.reads.tags(APP, None, 100) == sorted(names)
    pages, after = [], None
    while page := node.reads.tags(APP, after, 2):
        pages += page
        after = page[-1]
    assert pages == sorted(names)
    assert node.reads.tags(APP, "a-", 2) == ["a-1", "a.1"]
    assert node.reads.tags(APP, "zzz", 2) == []
    assert node.reads.tags(APP, None, 0) == []


@pytest.mark.parametrize(
    "after",
    ["", "\x00", "ü" * 300, "\ud800", "~" * 10_000, "' OR 1=1 --"],
    ids=["empty", "NUL", "non-ASCII", "lone surrogate", "very long", "SQL injection"],
)
def test_any_string_is_accepted_as_a_pagination_cursor(node: Node, after: str) -> None:
    node.apply(put(APP, b"m", "t"))
    assert node.reads.tags(APP, after, 5) in ([], ["t"])
    assert node.reads.repositories(after, 5) in ([], ["team/app"])
    assert node.reads.referrers(APP, SUBJECT, after, None, 5) == []


def test_repositories_are_created_on_push_and_listed_while_they_have_manifests(node: Node) -> None:
    assert node.reads.repositories(None, 10) == []
    assert not node.reads.has_repository(APP)
    node.apply(put(RepositoryName("b"), b"m", "t"), record(RepositoryName("a/b"), b"x"), put(RepositoryName("a"), b"m"))
    node.apply(DeleteTag(RepositoryName("b"), Tag("t"), None))
    assert node.reads.repositories(None, 10) == ["a", "b"]
    assert node.reads.repositories("a", 1) == ["b"]
    node.apply(DeleteManifest(RepositoryName("b"), typed_digest(b"m")))
    assert node.reads.repositories(None, 10) == ["a"]
    assert node.reads.tags(RepositoryName("b"), None, 10) == []
    assert node.reads.has_repository(RepositoryName("b"))


def test_referrers_are_listed_filtered_and_paginated(node: Node) -> None:
    annotations = (("k", "ü"), ("org.example", ""))
    node.apply(
        put(APP, b"sig", subject=SUBJECT, artifact_type="application/sig", annotations=annotations),
        put(APP, b"sbom", subject=SUBJECT, artifact_type="application/sbom", media_type=OCI_INDEX),
        put(APP, b"plain", subject=SUBJECT),
        put(APP, b"elsewhere", subject=typed_digest(b"elsewhere")),
        put(OTHER, b"other", subject=SUBJECT),
    )
    signature = Referrer(typed_digest(b"sig"), OCI_MANIFEST, 3, "application/sig", msgpack.packb(annotations))
    sbom = Referrer(typed_digest(b"sbom"), OCI_INDEX, 4, "application/sbom", msgpack.packb(()))
    plain = Referrer(typed_digest(b"plain"), OCI_MANIFEST, 5, None, msgpack.packb(()))
    assert (signature.annotations, plain.annotations) == (dict(annotations), {})
    everything = sorted([signature, sbom, plain], key=lambda referrer: referrer.digest.packed)
    assert node.reads.referrers(APP, SUBJECT, None, None, 10) == everything
    assert node.reads.referrers(APP, SUBJECT, "application/sig", None, 10) == [signature]
    assert node.reads.referrers(APP, SUBJECT, "application/none", None, 10) == []
    assert node.reads.referrers(APP, SUBJECT, None, everything[0].digest, 1) == everything[1:2]
    assert node.reads.referrers(APP, typed_digest(b"absent"), None, None, 10) == []
    assert node.reads.referrers(RepositoryName("nowhere"), SUBJECT, None, None, 10) == []


def test_batch_of_referrers_ends_once_its_annotations_exceed_the_limit(node: Node) -> None:
    annotations = (("k", "v" * (MAX_REFERRERS_BYTES // 10)),)
    node.apply(*(put(APP, b"%d" % number, subject=SUBJECT, annotations=annotations) for number in range(12)))
    first = node.reads.referrers(APP, SUBJECT, None, None, 99)
    assert [len(first), len(node.reads.referrers(APP, SUBJECT, None, first[-1].digest, 99))] == [10, 2]


def test_reads_see_the_latest_commit_and_leave_no_transaction_open(node: Node) -> None:
    for number in range(1, 20):
        index = node.apply(put(APP, b"%d" % number, "t", f"v{number}"))
        assert node.reader.applied() == index
        view = node.reads.resolve(APP, Tag("t"))
        assert view is not None
        assert (view.digest, view.mod_index) == (typed_digest(b"%d" % number), index)
        assert len(node.reads.tags(APP, None, 100) or []) == number + 1
        assert node.reads.blob(APP, SUBJECT) is None
        # A transaction left open by any of the reads would prevent SQLite from truncating its WAL.
        node.state.checkpoint()
        assert (node.directory / "db-1.sqlite-wal").stat().st_size == 0


def test_reader_keeps_working_across_writer_restart(node: Node) -> None:
    node.apply(put(APP, b"m", "t"))
    node.state.close()
    assert node.reads.tags(APP, None, 10) == ["t"]
    late = StateReader(node.directory)
    assert late.read_blocking(lambda txn: txn.tags(APP, None, 10)) == ["t"]
    late.close()
    node.state = StateMachine.open(node.directory, "cluster")
    index = node.apply(put(APP, b"m", "u"))
    assert (node.reader.applied(), node.reads.tags(APP, None, 10)) == (index, ["t", "u"])


def test_reader_connection_is_read_only(node: Node) -> None:
    path = files.current(node.directory)
    assert path is not None
    connection = files.open_reader(path)
    with pytest.raises(Exception, match="readonly"):
        connection.execute("DELETE FROM tags")
    connection.close()


def test_reader_computes_the_state_hash_in_another_thread(node: Node) -> None:
    node.apply(put(APP, b"m", "t"))
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(node.reader.hash).result() == (node.state.applied, node.state.hash())
    assert node.reader.cluster_id == "cluster"


def test_push_time_comes_from_the_proposer_clock(node: Node) -> None:
    """Log time advances by at most a minute per command, so it lags when there are few writes."""
    index = node.state.applied + 1
    node.state.apply([Entry(index, encode(Envelope(1, index, 0, 86_400_000, record(APP, b"a"))))])
    assert node.reader.read_blocking(lambda txn: txn.blob_metadata(typed_digest(b"a"))) == BlobMetadata(
        1, 86_400_000, b""
    )
