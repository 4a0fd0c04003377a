"""The upgrade to cluster version 11 finds the pusher and the push time of manifests that were deleted before it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from consensus.log.port import Entry
from consensus.model.names import RepositoryName
from consensus.state.codec import encode
from consensus.state.commands import (
    Actor,
    Command,
    DeleteManifest,
    Envelope,
    MoveTags,
    RaiseClusterVersion,
    ResultStatus,
    TagMove,
    TrimEvents,
)
from node.registry.images import queries
from tests.support.consensus.state_node import REPOSITORY, V1, StateNode, put

PUSH = put(b"image", "v1")
DELETE = DeleteManifest(REPOSITORY, PUSH.digest)
RESTORE = MoveTags((TagMove(REPOSITORY, V1, None, PUSH.digest),), "rollback")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[StateNode]:
    with closing(StateNode(tmp_path / "state", cluster_version=10)) as node:
        yield node


def apply(node: StateNode, time_ms: int, actor: str, command: Command) -> None:
    index = node.state.applied + 1
    envelope = Envelope(1, index, index - 1, time_ms, command, Actor(actor))
    (result,) = node.state.apply([Entry(index, encode(envelope))])
    assert result.status is ResultStatus.DONE


def upgrade_and_restore(node: StateNode) -> tuple[int, str]:
    """Return the push time and the pusher that admission policies see afterwards."""
    apply(node, 8000, "system", RaiseClusterVersion(11))
    apply(node, 9000, "restorer", RESTORE)
    with node.views.snapshot() as txn:
        ((repository,),) = txn.rows("SELECT id FROM repositories WHERE name = ?", REPOSITORY.value)
        manifest = queries.manifest(txn, repository, PUSH.digest)
    assert manifest
    return manifest.pushed_ms, manifest.pushed_by


def test_last_push_of_that_manifest_to_that_repository_counts(node: StateNode) -> None:
    apply(node, 1000, "alice", PUSH)
    apply(node, 2000, "deleter", DELETE)
    apply(node, 3000, "bob", PUSH)
    apply(node, 4000, "carol", replace(PUSH, repository=RepositoryName("other/app")))
    apply(node, 5000, "dave", put(b"another image"))
    apply(node, 6000, "deleter", DELETE)
    assert upgrade_and_restore(node) == (3000, "bob")


def test_restore_before_the_upgrade_is_not_a_push(node: StateNode) -> None:
    apply(node, 1000, "alice", PUSH)
    apply(node, 2000, "deleter", DELETE)
    apply(node, 3000, "restorer", RESTORE)
    apply(node, 4000, "deleter", DELETE)
    assert upgrade_and_restore(node) == (1000, "alice")


def test_push_whose_event_was_trimmed_is_as_old_as_the_history(node: StateNode) -> None:
    apply(node, 1000, "alice", PUSH)
    apply(node, 2000, "bob", put(b"another image"))
    apply(node, 6000, "system", TrimEvents(upto=3, policy_version=0))
    apply(node, 7000, "deleter", DELETE)
    assert upgrade_and_restore(node) == (2000, "")
