"""`MoveTags` is atomic and restores deleted manifests, until `ExpireManifests` removes them."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from chaos.harness.images import IMAGE_MANIFEST, descriptor
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.rules import SETTINGS_KIND
from consensus.state.apply import history
from consensus.state.commands.base import ResultReason
from consensus.state.commands.blobs import DeleteBlob, MarkBlobs, SweepBlobs
from consensus.state.commands.manifests import DeleteManifest, ExpireManifests, MoveTags, PutManifest, TagMove
from consensus.state.read import catalog
from consensus.state.read.view import ReadTxn
from tests.support.consensus import invariants
from tests.support.consensus.state_node import StateNode
from tests.support.consensus.timeline import APP, DAY_MS, OTHER, START_MS, Timeline, image, index

OLD, NEW = image("old"), image("new")


@pytest.fixture
def state(node: StateNode) -> Iterator[Timeline]:
    yield Timeline(node)
    node.views.read_blocking(lambda txn: txn.inspect(invariants.check))


def restore(manifest: PutManifest, *, sparse: bool = False) -> MoveTags:
    """Return a command that creates the tag `v1` for the manifest."""
    return MoveTags((TagMove(manifest.repository, Tag("v1"), None, manifest.digest),), "rollback", sparse)


def delete(state: Timeline, *manifests: PutManifest) -> None:
    for each in manifests:
        state.apply(DeleteManifest(each.repository, each.digest))


def push_and_delete(state: Timeline, *manifests: PutManifest) -> None:
    for each in manifests:
        state.push(each)
    delete(state, *manifests)


def restored(state: Timeline, command: MoveTags) -> list[str]:
    """Apply the command, and return the digests that it restored, in order."""
    cursor = state.cursor()
    state.apply(command)
    return [each.digest for each in state.events(cursor) if each.type == "manifest.restored"]


def visible(state: Timeline, repository: RepositoryName = APP) -> object:
    """Return everything that clients can see of a repository's tags and manifests, apart from times and actors."""

    def read(txn: ReadTxn) -> object:
        repository_id = txn.repository_id(repository) or 0
        manifests = catalog.manifests(txn, repository_id, 0, 100)
        digests = [Digest.from_bytes(each.digest) for each in manifests]
        return (
            [each[:4] for each in catalog.repositories(txn, "", 100) if each.name == repository.value],
            [each[:4] for each in catalog.tags(txn, repository_id, "", 100)],
            [each[:6] for each in manifests],
            [(txn.manifest(repository, digest) or ())[1:] for digest in digests],
            [sorted(txn.image_blobs(repository, digest, 100).blobs, key=str) for digest in digests],
            [txn.referrers(repository, digest, None, None, 100) for digest in digests],
        )

    return state.read(read)


def assert_refused(state: Timeline, command: MoveTags, reason: ResultReason, *digests: Digest) -> None:
    before = visible(state), state.cursor()
    result = state.attempt(command)
    assert (result.reason, result.digests) == (reason, digests)
    assert (visible(state), state.cursor()) == before


def keeps_blob(state: Timeline, manifest: PutManifest) -> bool:
    """Run garbage collection, and return whether the manifest's blob is still in its repository."""
    repository, blobs = manifest.repository, manifest.facts.blobs
    state.apply(MarkBlobs(repository, blobs, state.node.state.applied))
    state.apply(SweepBlobs(repository, blobs, state.now_ms))
    return state.read(lambda txn: txn.blob(repository, blobs[0])) is not None


def stored_contents(state: Timeline) -> int:
    return len(state.read(lambda txn: txn.query("SELECT id FROM contents")))


def test_tags_of_several_repositories_move_in_one_entry(state: Timeline) -> None:
    for command in (OLD, image("new", "moved", "deleted"), image("old", repository=OTHER)):
        state.push(command)
    moves = (
        TagMove(APP, Tag("moved"), NEW.digest, OLD.digest),
        TagMove(APP, Tag("deleted"), NEW.digest, None),
        TagMove(OTHER, Tag("created"), None, OLD.digest),
    )
    cursor, entry = state.cursor(), state.apply(MoveTags(moves, "rollback"))
    with state.node.views.snapshot() as txn:
        found = [txn.resolve(move.repository, move.tag) for move in moves]
    assert [each and each.digest for each in found] == [move.target for move in moves]
    assert [(each.entry, each.tag) for each in state.events(cursor)] == [(entry, move.tag.value) for move in moves]


@pytest.mark.parametrize(
    ("move", "reason", "digests"),
    [
        (TagMove(APP, Tag("v2"), OLD.digest, None), ResultReason.TAG_MOVED, [NEW.digest]),
        (TagMove(APP, Tag("v2"), None, OLD.digest), ResultReason.TAG_MOVED, [NEW.digest]),
        (TagMove(APP, Tag("v3"), NEW.digest, OLD.digest), ResultReason.TAG_MOVED, []),
        (TagMove(APP, Tag("v3"), None, image("x").digest), ResultReason.MANIFEST_UNKNOWN, [image("x").digest]),
        (TagMove(OTHER, Tag("v1"), None, NEW.digest), ResultReason.REPOSITORY_UNKNOWN, []),
        (TagMove(APP, Tag("v1"), None, NEW.digest), ResultReason.MALFORMED, []),
    ],
    ids=["moved", "created", "deleted", "unknown target", "unknown repository", "repeated tag"],
)
def test_one_impossible_move_prevents_all_changes(
    state: Timeline, move: TagMove, reason: ResultReason, digests: list[Digest]
) -> None:
    push_and_delete(state, OLD)
    state.push(image("new", "v2"))
    assert_refused(state, MoveTags((*restore(OLD).moves, move), "rollback"), reason, *digests)


def test_nested_indexes_with_shared_children_are_restored_exactly(state: Timeline) -> None:
    shared, kept = image("shared"), image("kept")
    left, right = index([shared, OLD]), index([shared, kept])
    root = index([left, right, shared], "v1")
    for each in (shared, kept, OLD, left, right, root):
        state.push(each)
    before = visible(state)
    delete(state, root, shared, left, OLD, right)
    assert keeps_blob(state, shared)
    order = restored(state, restore(root))
    assert visible(state) == before
    assert sorted(order) == sorted(str(each.digest) for each in (shared, OLD, left, right, root))
    for parent, child in ((left, shared), (left, OLD), (right, shared), (root, left), (root, right)):
        assert order.index(str(child.digest)) < order.index(str(parent.digest))


def test_child_of_two_targets_is_restored_once(state: Timeline) -> None:
    first, second = index([OLD]), index([OLD, NEW])
    push_and_delete(state, OLD, NEW, first, second)
    targets = {"a": first, "b": second, "c": second}
    command = MoveTags(tuple(TagMove(APP, Tag(tag), None, each.digest) for tag, each in targets.items()), "rollback")
    assert restored(state, command) == [str(each.digest) for each in (OLD, first, NEW, second)]
    assert [each.manifests for each in state.read(lambda txn: catalog.repositories(txn, "", 10))] == [4]


def test_deleted_child_of_an_existing_index_is_restored(state: Timeline) -> None:
    state.push(OLD)
    parent = state.push(index([OLD]))
    delete(state, OLD)
    assert restored(state, restore(parent)) == [str(OLD.digest)]


@pytest.mark.parametrize("annotations", [{"signer": "alice", "é": "ü"}, {}])
def test_restored_referrer_is_listed_with_its_annotations(state: Timeline, annotations: dict[str, str]) -> None:
    state.push(OLD)
    subject = descriptor(str(OLD.digest), OLD.size_bytes, IMAGE_MANIFEST)
    signature = state.push(image("sig", "v1", subject=subject, artifactType="text/sig", annotations=annotations))
    before = visible(state)
    delete(state, signature)
    assert state.read(lambda txn: txn.referrers(APP, OLD.digest, None, None, 10)) == []
    state.apply(restore(signature))
    (referrer,) = state.read(lambda txn: txn.referrers(APP, OLD.digest, "text/sig", None, 10))
    assert (referrer.digest, referrer.annotations) == (signature.digest, annotations)
    assert visible(state) == before


def test_sparse_index_is_restored_only_where_sparse_indexes_are_allowed(state: Timeline) -> None:
    parent = index([OLD, NEW], sparse=True)
    push_and_delete(state, OLD, parent)
    assert_refused(state, restore(parent), ResultReason.MANIFEST_UNKNOWN, NEW.digest)
    assert_refused(state, restore(NEW, sparse=True), ResultReason.MANIFEST_UNKNOWN, NEW.digest)
    assert restored(state, restore(parent, sparse=True)) == [str(OLD.digest), str(parent.digest)]


def test_restore_is_refused_while_a_blob_is_deleted(state: Timeline) -> None:
    parent, (blob,) = index([OLD, NEW]), OLD.facts.blobs
    push_and_delete(state, OLD, NEW, parent)
    state.apply(DeleteBlob(APP, blob))
    for target in (OLD, parent):
        assert_refused(state, restore(target), ResultReason.MANIFEST_UNKNOWN, blob)
    state.push(image("old", annotations={"same": "blob"}))
    assert len(restored(state, restore(parent))) == 3


def test_restore_is_refused_once_a_child_has_expired(state: Timeline) -> None:
    state.push(OLD)
    parent = state.push(index([OLD]))
    delete(state, OLD)
    state.now_ms += DAY_MS
    delete(state, parent)
    state.apply(ExpireManifests(START_MS, 0))
    assert_refused(state, restore(parent), ResultReason.MANIFEST_UNKNOWN, OLD.digest)


def test_restore_is_refused_for_too_many_descendants(state: Timeline, monkeypatch: pytest.MonkeyPatch) -> None:
    parent = index([OLD, NEW])
    push_and_delete(state, OLD, NEW, parent)
    monkeypatch.setattr(history, "MAX_TREE_MANIFESTS", 2)
    assert state.attempt(restore(parent, sparse=True)).reason is ResultReason.MANIFEST_UNKNOWN


def test_deleted_manifest_keeps_its_blobs_until_it_expires(state: Timeline) -> None:
    state.push(NEW)
    state.push(OLD)
    state.now_ms += 30 * DAY_MS  # The window starts at the deletion, even after a quiet period.
    delete(state, OLD)
    state.apply(ExpireManifests(state.now_ms - 1, 0))
    assert (keeps_blob(state, OLD), stored_contents(state)) == (True, 2)
    state.apply(ExpireManifests(state.now_ms, 0))
    assert_refused(state, restore(OLD), ResultReason.MANIFEST_UNKNOWN, OLD.digest)
    assert (keeps_blob(state, OLD), keeps_blob(state, NEW), stored_contents(state)) == (False, True, 1)


def test_slow_clock_does_not_shorten_the_rollback_window(state: Timeline) -> None:
    state.push(OLD)
    state.now_ms -= 30 * DAY_MS
    delete(state, OLD)
    state.apply(ExpireManifests(START_MS - 1, 0))
    assert keeps_blob(state, OLD)


def test_one_command_expires_only_the_oldest_batch(state: Timeline, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "EXPIRE_BATCH_SIZE", 1)
    state.push(NEW)
    push_and_delete(state, OLD)
    state.now_ms += 1
    delete(state, NEW)
    state.apply(ExpireManifests(state.now_ms, 0))
    assert (keeps_blob(state, OLD), keeps_blob(state, NEW)) == (False, True)


def test_changed_history_policy_stops_a_stale_expiry(state: Timeline) -> None:
    push_and_delete(state, OLD)
    stale = state.put_resource(SETTINGS_KIND, b'{"history":{"rollback_window_seconds":0}}')
    current = state.put_resource(SETTINGS_KIND, None)
    for version in (0, stale):
        assert state.attempt(ExpireManifests(START_MS, version)).reason is ResultReason.RESOURCE_CHANGED
    assert keeps_blob(state, OLD)
    state.apply(ExpireManifests(START_MS, current))
    assert not keeps_blob(state, OLD)


def test_window_starts_at_the_last_deletion(state: Timeline) -> None:
    push_and_delete(state, OLD)
    state.now_ms += DAY_MS
    push_and_delete(state, OLD)
    state.apply(ExpireManifests(START_MS, 0))
    assert keeps_blob(state, OLD)
    assert restored(state, restore(OLD)) == [str(OLD.digest)]


@pytest.mark.parametrize("command", [OLD, restore(OLD)], ids=["pushed", "restored"])
def test_manifest_that_exists_again_does_not_expire(state: Timeline, command: PutManifest | MoveTags) -> None:
    push_and_delete(state, OLD)
    state.apply(command)
    before = visible(state)
    state.apply(ExpireManifests(START_MS, 0))
    assert keeps_blob(state, OLD)
    assert visible(state) == before


@pytest.mark.parametrize("is_deleted_elsewhere", [False, True])
def test_same_content_expires_separately_in_each_repository(state: Timeline, is_deleted_elsewhere: bool) -> None:
    elsewhere = state.push(image("old", "v1", repository=OTHER))
    before = visible(state, OTHER)
    push_and_delete(state, OLD)
    state.now_ms += DAY_MS
    if is_deleted_elsewhere:
        delete(state, elsewhere)
    state.apply(ExpireManifests(START_MS, 0))
    assert_refused(state, restore(OLD), ResultReason.MANIFEST_UNKNOWN, OLD.digest)
    assert (keeps_blob(state, OLD), keeps_blob(state, elsewhere)) == (False, True)
    if is_deleted_elsewhere:
        state.apply(restore(elsewhere))
    assert visible(state, OTHER) == before


def test_large_manifests_expire_in_several_entries(state: Timeline, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "MAX_EXPIRED_ROWS", 1)
    push_and_delete(state, OLD, NEW)
    state.apply(ExpireManifests(state.now_ms, 0))
    assert stored_contents(state) == 1
