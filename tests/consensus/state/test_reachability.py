"""Tests for the bounds of the checks that keep tags pullable, and for rollback. See also scenarios/reachability.txt."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from consensus.model.names import Tag
from consensus.state.commands.base import ResultReason
from consensus.state.commands.manifests import (
    DeleteManifest,
    DeleteTag,
    ExpireManifests,
    MoveTags,
    PutManifest,
    TagMove,
)
from consensus.state.read import reachability
from tests.support.consensus.state_node import StateNode
from tests.support.consensus.timeline import APP, Timeline, image, index

V1 = Tag("v1")


@pytest.fixture
def timeline(node: StateNode) -> Timeline:
    return Timeline(node)


def push_chain(timeline: Timeline, depth: int) -> list[PutManifest]:
    """Push an image and `depth` untagged indexes, each of which contains the manifest before it."""
    chain = [timeline.push(image("leaf"))]
    for _ in range(depth):
        chain.append(timeline.push(index(chain[-1:])))
    return chain


def delete(manifest: PutManifest) -> DeleteManifest:
    return DeleteManifest(APP, manifest.digest)


@pytest.mark.e2e
def test_depth_is_not_limited_by_recursion(timeline: Timeline) -> None:
    chain = [timeline.push(image("leaf"))]
    for _ in range(1100):  # Sparse pushes are not checked, which keeps this loop linear.
        chain.append(timeline.push(index(chain[-1:], sparse=True)))
    timeline.apply(index(chain[-1:], "v1"))
    assert timeline.attempt(delete(chain[0])).tags == (V1,)
    timeline.apply(DeleteTag(APP, V1, None))
    timeline.apply(delete(chain[0]))
    assert timeline.attempt(index(chain[-1:], "v1")).digests == (chain[0].digest,)


def test_shared_descendants_are_examined_once(timeline: Timeline, monkeypatch: pytest.MonkeyPatch) -> None:
    """The graph has 2**30 paths, but only 120 references."""
    monkeypatch.setattr(reachability, "MAX_REFERENCES", 120)
    left, right = leaves = timeline.push(image("left")), timeline.push(image("right"))
    for _ in range(30):
        left, right = timeline.push(index([left, right])), timeline.push(index([right, left]))
    timeline.apply(index([left, right], "v1"))
    assert timeline.attempt(delete(leaves[0])).tags == (V1,)


def test_push_is_refused_beyond_the_bound(timeline: Timeline, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reachability, "MAX_REFERENCES", 3)
    chain = push_chain(timeline, 4)
    cursor = timeline.cursor()
    assert timeline.attempt(index(chain[-1:], "v1")).reason is ResultReason.TOO_MANY_REFERENCES
    assert not timeline.events(cursor)
    timeline.apply(index([timeline.push(image(str(number))) for number in range(5)]))  # Direct children do not count.


def test_deletion_is_refused_beyond_the_bound(timeline: Timeline, monkeypatch: pytest.MonkeyPatch) -> None:
    leaf, *_, outermost = push_chain(timeline, 4)
    monkeypatch.setattr(reachability, "MAX_REFERENCES", 3)
    assert timeline.attempt(delete(leaf)).reason is ResultReason.TOO_MANY_REFERENCES
    timeline.apply(delete(outermost))
    timeline.apply(delete(leaf))


def test_tag_that_is_found_within_the_bound_is_named(timeline: Timeline, monkeypatch: pytest.MonkeyPatch) -> None:
    leaf, parent, *_ = push_chain(timeline, 5)
    timeline.apply(replace(parent, tags=(V1,)))
    monkeypatch.setattr(reachability, "MAX_REFERENCES", 3)
    result = timeline.attempt(delete(leaf))
    assert (result.reason, result.tags) == (ResultReason.MANIFEST_IN_USE, (V1,))


def test_refusal_names_a_bounded_number_of_tags(timeline: Timeline) -> None:
    names = [f"t{number:02}" for number in range(3 * reachability.MAX_TAGS)]
    leaf = timeline.push(image("leaf"))
    timeline.apply(index([leaf], *names[:3]))
    timeline.apply(index([leaf, leaf], *names[3:]))
    assert timeline.attempt(delete(leaf)).tags == tuple(map(Tag, names[: reachability.MAX_TAGS]))


@pytest.mark.parametrize("is_expired", [False, True])
def test_rollback_restores_a_deleted_grandchild_or_fails(timeline: Timeline, is_expired: bool) -> None:
    leaf, _, outer = push_chain(timeline, 2)
    timeline.apply(delete(leaf))
    if is_expired:
        timeline.apply(ExpireManifests(timeline.now_ms, 0))
    result = timeline.attempt(MoveTags((TagMove(APP, V1, None, outer.digest),), "rollback"))
    if is_expired:
        assert (result.reason, result.digests) == (ResultReason.MANIFEST_UNKNOWN, (leaf.digest,))
        assert timeline.read(lambda txn: txn.resolve(APP, V1)) is None
    else:
        assert timeline.attempt(delete(leaf)).tags == (V1,)
