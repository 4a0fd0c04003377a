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
from node.features.security.admission.queries import Push, original_push
from tests.support.consensus.state_node import REPOSITORY, V1, StateNode, put

PUSH = put(b"image", "v1")
REWRITE = replace(PUSH, facts=replace(PUSH.facts, media_type="application/x.other"))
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


def visible_push(node: StateNode) -> Push | None:
    """Return the push that admission policies see."""
    with node.views.snapshot() as txn:
        return original_push(txn, REPOSITORY, PUSH.digest)


def upgrade_and_restore(node: StateNode) -> Push | None:
    apply(node, 8000, "system", RaiseClusterVersion(11))
    apply(node, 9000, "restorer", RESTORE)
    return visible_push(node)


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


def test_push_whose_event_was_trimmed_stays_unknown(node: StateNode) -> None:
    apply(node, 1000, "alice", PUSH)
    apply(node, 2000, "bob", put(b"another image"))
    apply(node, 6000, "system", TrimEvents(upto=3, policy_version=0))
    apply(node, 7000, "deleter", DELETE)
    assert upgrade_and_restore(node) is None

    apply(node, 10_000, "deleter", DELETE)
    apply(node, 11_000, "restorer", RESTORE)
    assert visible_push(node) is None

    apply(node, 12_000, "deleter", DELETE)
    apply(node, 13_000, "carol", PUSH)
    assert visible_push(node) == (13_000, "carol")


@pytest.mark.parametrize(
    ("last_write", "trimmed", "expected"),
    [(RESTORE, 0, (1000, "alice")), (RESTORE, 2, None), (PUSH, 0, (3000, "bob")), (PUSH, 100, (3000, "bob"))],
)
def test_live_manifest_has_the_same_push_before_and_after_the_upgrade(
    node: StateNode, last_write: Command, trimmed: int, expected: Push | None
) -> None:
    apply(node, 1000, "alice", PUSH)
    apply(node, 2000, "deleter", DELETE)
    apply(node, 3000, "bob", last_write)
    apply(node, 4000, "carol", put(b"another image"))
    apply(node, 5000, "system", TrimEvents(upto=trimmed, policy_version=0))
    assert visible_push(node) == expected

    apply(node, 8000, "system", RaiseClusterVersion(11))
    assert visible_push(node) == expected


@pytest.mark.parametrize("pause_ms", [0, 1000])
@pytest.mark.parametrize("commands", [(DELETE, RESTORE, REWRITE), (REWRITE, DELETE, RESTORE)])
def test_repeated_push_neither_hides_a_restore_nor_replaces_the_push(
    node: StateNode, commands: list[Command], pause_ms: int
) -> None:
    apply(node, 1000, "alice", PUSH)
    for number, command in enumerate(commands):
        apply(node, 2000 + number * pause_ms, "bob", command)
    assert visible_push(node) == (1000, "alice")

    apply(node, 8000, "system", RaiseClusterVersion(11))
    assert visible_push(node) == (1000, "alice")
