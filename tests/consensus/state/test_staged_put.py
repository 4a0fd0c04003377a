"""Tests for `PutStagedManifest`, which applies a `PutManifest` that does not fit in one log entry."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from consensus.model.names import Tag
from consensus.state.commands.base import CommandResult, ResultReason, ResultStatus
from consensus.state.commands.codec import encode_command, split_manifest
from consensus.state.commands.manifests import ABSENT, DeleteTag, PutManifest, PutStagedManifest, StageContent
from tests.support.consensus.commands import staged_put
from tests.support.consensus.state_node import StateNode
from tests.support.consensus.timeline import APP, OTHER, Timeline, image, index
from tests.support.content import typed_digest

SUBJECT = typed_digest(b"subject")
ANNOTATIONS = {f"key-{number}": "x" * 100 for number in range(2000)}
LARGE = image("config", "v1", subject={"digest": str(SUBJECT), "size": 7}, annotations=ANNOTATIONS)
*PARTS, LAST = split_manifest(LARGE)
EMPTY = index([], "v1")


@pytest.fixture
def timeline(node: StateNode) -> Timeline:
    timeline = Timeline(node)
    timeline.push(image("config"))
    return timeline


def stage_and_put(timeline: Timeline, command: PutManifest) -> CommandResult:
    *_, result = map(timeline.attempt, split_manifest(command))
    return result


def staged_parts(timeline: Timeline) -> int:
    return len(timeline.read(lambda txn: txn.unobserved_rows("SELECT 1 FROM staged")))


def is_tagged(timeline: Timeline) -> bool:
    return timeline.read(lambda txn: txn.resolve(APP, Tag("v1"))) is not None


def test_large_command_is_applied_and_its_parts_are_dropped(timeline: Timeline) -> None:
    assert isinstance(LAST, PutStagedManifest)
    cursor, result = timeline.cursor(), stage_and_put(timeline, LARGE)
    assert (result.status, result.created, result.mod_index) == (ResultStatus.DONE, True, result.index)
    assert [event.type for event in timeline.events(cursor)] == ["manifest.pushed", "tag.set"]
    with timeline.node.views.snapshot() as txn:
        assert (txn.manifest(APP, LARGE.digest) or (None, b""))[1] == LARGE.content
        assert [each.annotations for each in txn.referrers(APP, SUBJECT, None, None, 9)] == [ANNOTATIONS]
    assert staged_parts(timeline) == 0


@pytest.mark.parametrize("lost", [0, len(PARTS) - 1], ids=["content", "command"])
def test_missing_part_is_reported_and_staging_again_succeeds(timeline: Timeline, lost: int) -> None:
    for part in PARTS[:lost] + PARTS[lost + 1 :]:
        timeline.apply(part)
    assert timeline.attempt(LAST).reason is ResultReason.STAGE_INCOMPLETE
    assert not is_tagged(timeline)
    assert stage_and_put(timeline, LARGE).created
    assert staged_parts(timeline) == 0


def test_duplicate_entry_returns_the_stored_result(timeline: Timeline) -> None:
    for part in PARTS:
        timeline.apply(part)
    envelope = timeline.envelope(LAST)
    result = timeline.deliver(envelope)
    timeline.apply(DeleteTag(APP, Tag("v1"), None))
    assert result.created
    assert timeline.deliver(envelope) == result
    assert not is_tagged(timeline)


def test_second_of_two_identical_pushes_stages_again(timeline: Timeline) -> None:
    for command in (*PARTS, *PARTS, LAST):
        timeline.apply(command)
    assert timeline.attempt(LAST).reason is ResultReason.STAGE_INCOMPLETE
    result = stage_and_put(timeline, LARGE)
    assert (result.status, result.created, staged_parts(timeline)) == (ResultStatus.DONE, False, 0)


def test_staged_command_is_checked_like_any_other(timeline: Timeline) -> None:
    timeline.apply(EMPTY)
    conflict = stage_and_put(timeline, LARGE.expecting(ABSENT))
    assert (conflict.reason, conflict.digests) == (ResultReason.TAG_MOVED, (EMPTY.digest,))
    assert stage_and_put(timeline, replace(LARGE, repository=OTHER)).reason is ResultReason.BLOB_UNKNOWN


@pytest.mark.parametrize(
    "encoded",
    [
        b"\xc1 not a command",
        encode_command(EMPTY)[:-1],
        encode_command(EMPTY).replace(b"\xa2v1", b"\xa2!!"),
        encode_command(replace(EMPTY, repository=OTHER)),
        encode_command(PutStagedManifest(APP, SUBJECT)),
    ],
    ids=["garbage", "truncated", "invalid tag", "other repository", "other command"],
)
def test_anything_but_a_put_into_the_same_repository_is_malformed(timeline: Timeline, encoded: bytes) -> None:
    cursor = timeline.cursor()
    *_, result = map(timeline.attempt, staged_put(APP, encoded))
    assert (result.reason, timeline.events(cursor), staged_parts(timeline)) == (ResultReason.MALFORMED, [], 0)


def test_valid_command_under_another_digest_is_malformed(timeline: Timeline) -> None:
    timeline.apply(StageContent(APP, SUBJECT, 0, 1, encode_command(EMPTY)))
    assert timeline.attempt(PutStagedManifest(APP, SUBJECT)).reason is ResultReason.MALFORMED
    assert (is_tagged(timeline), staged_parts(timeline)) == (False, 0)
