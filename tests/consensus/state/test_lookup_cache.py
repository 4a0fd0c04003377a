"""Tests that the lookup cache returns the same values and indexes as a fresh read, and keeps unaffected entries."""

import shutil
import tempfile
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from consensus.log.port import Entry
from consensus.model.names import RepositoryName, Tag
from consensus.model.policy import BandwidthLimit, ReplicationPolicy
from consensus.state.commands.base import Command
from consensus.state.commands.blobs import DeleteBlob, MarkBlobs, SweepBlobs
from consensus.state.commands.manifests import DeleteManifest, DeleteTag, ExpireManifests, MoveTags, TagMove
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.lookup_cache import MAX_INVALIDATIONS, LookupCache
from consensus.state.read.view import ReadTxn
from tests.support.consensus.policies import prefetch_rules, write_policy
from tests.support.consensus.state_node import (
    BLOB_DIGESTS,
    REPOSITORY,
    V1,
    StateNode,
    compact_tombstones,
    lookup_cache_checker,
    open_state,
    put,
    record,
    snapshot_of,
)
from tests.support.consensus.strategies import DIGESTS, OPAQUE, logs
from tests.support.seeds import examples

pytestmark = pytest.mark.e2e

SETUP: list[Command] = [
    record(),
    put(b"plain", "v1"),
    put(b"index"),
    put(b"layered"),
    DeleteManifest(REPOSITORY, DIGESTS[1]),
    write_policy(ReplicationPolicy(prefetch=prefetch_rules("**"))),
]
CHANGES: dict[str, list[Command]] = {
    "tag moved to an existing manifest": [put(b"index", "v1")],
    "tag deleted": [DeleteTag(REPOSITORY, V1, None)],
    "media type changed": [replace(put(b"plain", "v1"), facts=OPAQUE)],
    "tagged manifest deleted": [DeleteManifest(REPOSITORY, DIGESTS[0])],
    "blob deleted and pushed again": [DeleteBlob(REPOSITORY, BLOB_DIGESTS[0]), record()],
    "blobs swept": [MarkBlobs(REPOSITORY, BLOB_DIGESTS, 99), SweepBlobs(REPOSITORY, BLOB_DIGESTS, 99)],
    "policy set": [write_policy(ReplicationPolicy(limits=(BandwidthLimit(bytes_per_second=10**6),)))],
    "policy deleted": [WriteResources((ResourceWrite("ReplicationRule", "images", None),))],
    "tag rolled back": [MoveTags((TagMove(REPOSITORY, V1, DIGESTS[0], DIGESTS[2]),), "rollback")],
    "manifest restored": [MoveTags((TagMove(REPOSITORY, Tag("latest"), None, DIGESTS[1]),), "rollback")],
    "manifest expired": [ExpireManifests(99, 0)],
    "too many invalidations": [put(b"index", *map(str, range(MAX_INVALIDATIONS))), DeleteTag(REPOSITORY, V1, None)],
}


@pytest.mark.parametrize("compact", [False, True], ids=["tombstones kept", "tombstones compacted"])
@pytest.mark.parametrize("change", CHANGES)
def test_each_kind_of_change_invalidates_the_cache(node: StateNode, change: str, compact: bool) -> None:
    compare = lookup_cache_checker(node.views)
    for commands in (SETUP, CHANGES[change]):
        for command in commands:
            node.apply(command)
        compact_tombstones(node.state, node.state.applied if compact else 0)
        compare()


@settings(max_examples=examples(30))
@given(logs(), st.data())
def test_cache_matches_fresh_reads_for_any_log_and_compaction(entries: list[Entry], data: st.DataObject) -> None:
    with tempfile.TemporaryDirectory() as directory, open_state(Path(directory) / "state") as (state, reader):
        compare = lookup_cache_checker(reader)
        for entry in entries:
            state.apply([entry])
            compact_tombstones(state, data.draw(st.integers(0, entry.index)))
            if not data.draw(st.booleans()):
                compare()


def test_snapshot_install_invalidates_the_cache(node: StateNode, tmp_path: Path) -> None:
    compare = lookup_cache_checker(node.views)
    node.apply(record())
    compare()
    with closing(StateNode(tmp_path / "ahead")) as ahead:
        ahead.apply(record())
        ahead.apply(put(b"plain"))
        node.state.install(snapshot_of(ahead.state, tmp_path / "copy"))
    compare()


def test_replacing_state_with_the_same_generation_invalidates_the_cache(node: StateNode, tmp_path: Path) -> None:
    compare = lookup_cache_checker(node.views)
    node.apply(put(b"plain", "v1"))
    compare()
    node.state.close()
    shutil.rmtree(tmp_path / "state")
    with closing(StateNode(tmp_path / "state")) as restored:
        restored.apply(record())
        compare()


def test_commit_during_a_lookup_is_visible_to_the_next(node: StateNode) -> None:
    def lookup(txn: ReadTxn, repository: RepositoryName, tag: Tag) -> object:
        if found := txn.resolve(repository, tag):
            node.apply(DeleteTag(REPOSITORY, V1, None))
        return found

    node.apply(put(b"plain", "v1"))
    cache = LookupCache(node.views, lookup)
    assert cache.find(REPOSITORY, V1).value
    assert cache.find(REPOSITORY, V1).value is None


def test_unrelated_writes_keep_the_cached_entry(node: StateNode) -> None:
    node.apply(put(b"plain", "v1"))
    cache = LookupCache(node.views, ReadTxn.resolve)
    first = cache.find(REPOSITORY, V1).value
    node.apply(record())
    node.apply(put(b"layered", "v2"))
    node.apply(DeleteTag(REPOSITORY, Tag("v2"), None))
    assert cache.find(REPOSITORY, V1).value is first
