"""Tests that applying commands enforces tag rules and quotas."""

import json
import tempfile
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from consensus.db.reader import open_reader
from consensus.log.port import Entry
from consensus.model import globs
from consensus.model.manifest import OCI_INDEX
from consensus.model.names import RepositoryName
from consensus.model.rules import PIN_KIND, QUOTA_KIND, TAG_RULE_KIND, Violation
from consensus.state.commands.base import Command, CommandResult, ResultReason, ResultStatus
from consensus.state.commands.codec import decode, encode_command
from consensus.state.commands.images import PromoteImages, Promotion, PurgeImages, RestoreImages
from consensus.state.commands.manifests import DeleteManifest, DeleteTag, MoveTags, TagMove
from consensus.state.commands.repositories import RenameRepository, RestoreRepository
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.machine import StateMachine
from consensus.state.read.rules import quotas
from consensus.system import sqlite
from tests.support.consensus import invariants
from tests.support.consensus.commands import staged_put
from tests.support.consensus.images import ImageNode, digest, manifest, resource, signature_tag
from tests.support.consensus.state_node import REPOSITORY, V1, snapshot_of
from tests.support.consensus.strategies import MOSTLY_IMAGE_OPERATIONS, logs
from tests.support.seeds import examples


def move(current: str, target: str) -> MoveTags:
    digests = (digest(name) if name else None for name in (current, target))
    return MoveTags((TagMove(REPOSITORY, V1, *digests),), "rollback")


def promotion(name: str, source: str) -> PromoteImages:
    return PromoteImages((Promotion(RepositoryName(source), digest(name), REPOSITORY, (V1,)),), 0)


CHANGES: dict[str, tuple[str, Command]] = {
    "push": ("move", manifest("new", "other", "v1")),
    "media type": ("move", manifest("old", "v1", media_type=OCI_INDEX)),
    "rollback": ("move", move("old", "spare")),
    "promotion": ("move", promotion("spare", "r")),
    "delete tag": ("delete", DeleteTag(REPOSITORY, V1, None)),
    "delete manifest": ("delete", DeleteManifest(REPOSITORY, digest("old"))),
    "rollback to nothing": ("delete", move("old", "")),
}


@pytest.mark.e2e
@pytest.mark.parametrize("allowed", ["", "move", "delete"])
@pytest.mark.parametrize("case", CHANGES)
def test_immutable_tag_changes_only_as_its_rule_allows(images: ImageNode, case: str, allowed: str) -> None:
    change, command = CHANGES[case]
    allowances: dict[str, Any] = {f"allow_{allowed}": True} if allowed else {}
    rule = resource(TAG_RULE_KIND, repositories=["r"], immutable=["v*"], **allowances)
    images.run(rule, manifest("old", "v1"), manifest("spare"))
    if change == allowed:
        images.run(command)
    else:
        result = images.refuse(command)
        assert result.reason is ResultReason.RULE_VIOLATED
        assert result.violation is not None
        assert (result.violation.kind, result.violation.rule, result.violation.tag) == (change, "rule", "v1")


def test_immutable_tag_can_be_pushed_again_and_signed_twice(images: ImageNode) -> None:
    images.run(
        resource(TAG_RULE_KIND, repositories=["**"], immutable=["*"]), manifest("app", "v1"), manifest("app", "v1")
    )
    images.run(manifest("one", signature_tag("app")), manifest("two", signature_tag("app")))
    assert images.tags() == {"v1": "app", signature_tag("app"): "two"}


def test_staged_push_obeys_the_rules_until_they_are_deleted(images: ImageNode) -> None:
    *parts, staged = staged_put(REPOSITORY, encode_command(manifest("new", "v1")))
    images.run(resource(TAG_RULE_KIND, repositories=["r"], immutable=["*"]), manifest("old", "v1"), *parts)
    assert images.refuse(staged).violation == Violation("move", "rule", "r", "v1")
    images.run(resource(TAG_RULE_KIND), staged)
    assert images.tags() == {"v1": "new"}


def test_naming_rule_refuses_new_tags_but_old_ones_can_be_deleted(images: ImageNode) -> None:
    images.run(manifest("old", "v1"), resource(TAG_RULE_KIND, repositories=["*"], allow_versions=True))
    assert images.refuse(manifest("new", "1.0.0", "v2", into="s")).violation == Violation("name", "rule", "s", "v2")
    images.run(manifest("new", "1.0.0"), DeleteTag(REPOSITORY, V1, None))


def test_quota_counts_shared_content_once_and_no_history(images: ImageNode) -> None:
    images.run(manifest("a", "v1", into="t/a", blobs=["base"]), manifest("x", "v1", blobs=["base", "x"]))
    assert quotas.usage(images.connection, "t")[:3] == (101, 101, 1)
    second = manifest("b", "v1", "v2", into="t/b", blobs=["base", "own"])
    images.run(second, manifest("a", into="t/b", blobs=["base"]))
    assert quotas.usage(images.connection, "t")[:3] == (202, 403, 3)
    assert [quotas.is_counted(images.connection, "t", digest(each)) for each in ("own", "x")] == [True, False]
    images.run(DeleteManifest(second.repository, second.digest))
    assert quotas.usage(images.connection, "t")[:3] == (101, 202, 1)


def test_new_quota_limits_earlier_content_without_counting_it_again(images: ImageNode) -> None:
    images.run(manifest("a", "v1", blobs=["x"]), resource("Project", "r", public=False))
    queries = ("SELECT * FROM quotas", "SELECT * FROM quota_items")
    before = [images.connection.execute(query).fetchall() for query in queries]
    images.run(resource(QUOTA_KIND, "r", max_tags=1))
    assert [images.connection.execute(query).fetchall() for query in queries] == before
    assert images.refuse(manifest("a", "v2")).violation == Violation("tags", "r", usage=1, needed=1, limit=1)


def test_quota_can_be_reached_but_not_exceeded(images: ImageNode) -> None:
    images.run(resource(QUOTA_KIND, "r", max_bytes=102, max_tags=1), manifest("a", "v1", blobs=["x"]))
    assert images.refuse(manifest("bb", into="r/new")).violation == Violation("bytes", "r", "", "", 101, 2, 102)
    assert images.refuse(manifest("b", "v2")).violation == Violation("tags", "r", "", "", 1, 1, 1)
    images.run(manifest("b", "v1", blobs=["x"]))


def test_quota_that_is_exceeded_allows_whatever_adds_nothing(images: ImageNode) -> None:
    images.run(manifest("a", "v1", "v2"), manifest("b"), manifest("c", into="s"))
    images.run(resource(QUOTA_KIND, "r", max_bytes=0, max_tags=0))
    images.run(manifest("a", "v1"), move("a", "b"), DeleteManifest(REPOSITORY, digest("a")))
    for command in (move("b", "a"), promotion("c", "s")):
        assert images.refuse(command).violation == Violation("bytes", "r", usage=1, needed=1)


def test_installed_snapshot_brings_its_own_rules(images: ImageNode, tmp_path: Path) -> None:
    with closing(ImageNode(tmp_path / "other")) as other:
        other.run(resource(TAG_RULE_KIND, repositories=["r"], deny=["v1"]), manifest("a"))
        images.run(resource(TAG_RULE_KIND, repositories=["r"], deny=["v2"]), manifest("a"), manifest("b"))
        other.state.install(snapshot_of(images.state, tmp_path / "snapshot"))
        assert [other.propose(manifest("a", tag)).violation is None for tag in ("v1", "v2")] == [True, False]


@pytest.mark.parametrize("kind", [TAG_RULE_KIND, QUOTA_KIND, PIN_KIND])
@pytest.mark.parametrize("spec", [b"", b"{}", b"\xff", b'{"repositories":["r"],"unknown":1}'])
def test_spec_that_would_stop_every_member_is_refused(images: ImageNode, kind: str, spec: bytes) -> None:
    assert images.refuse(WriteResources((ResourceWrite(kind, "bad", spec),))).reason is ResultReason.MALFORMED


def specs(connection: sqlite.Connection, kind: str) -> dict[str, Any]:
    rows = connection.execute("SELECT name, spec FROM resources WHERE kind = ?", (kind,))
    return {name: json.loads(spec) for name, spec in rows}


def check_tag_change(connection: sqlite.Connection, repository: str, tag: str, change: str, former_name: str) -> None:
    """Assert that the rules allow a tag to be created, moved or deleted.

    `former_name` is the repository from which a rename took the tag, or "". A tag that is older than a tag rule
    survives a rename within that rule's repositories.
    """
    for spec in specs(connection, TAG_RULE_KIND).values():
        if tag.startswith("sha256-") or not globs.matches(tuple(spec["repositories"]), repository):
            continue
        was_covered = former_name and globs.matches(tuple(spec["repositories"]), former_name)
        assert change == "delete" or was_covered or tag not in spec.get("deny", ())
        if change != "create" and globs.matches(tuple(spec.get("immutable", ())), tag):
            assert spec.get(f"allow_{change}"), f"{change} of {repository}:{tag}"


def is_undo(connection: sqlite.Connection, command: object) -> bool:
    """Return whether a command only undoes deletions."""
    if not isinstance(command, MoveTags):
        return isinstance(command, RestoreImages | RestoreRepository)
    query = "SELECT r.name, t.name, t.digest FROM removed_tags t JOIN repositories r ON r.id = t.repository"
    deleted = {(repository, tag, None, packed) for repository, tag, packed in connection.execute(query)}
    moves = {(m.repository.value, m.tag.value, m.current, m.target.packed) for m in command.moves if m.target}
    return moves <= deleted


def apply_and_check(state: StateMachine, connection: sqlite.Connection, entry: Entry) -> CommandResult:
    """Apply an entry, and assert that it has broken no rule."""
    rows, tags = invariants.visible_rows(connection), invariants.tags(connection)
    usages, incomplete = invariants.recount_quotas(connection), invariants.incomplete_tags(connection)
    command = None if entry.is_noop else decode(entry.payload).command
    may_exceed_quotas = isinstance(command, WriteResources) or is_undo(connection, command)
    (result,) = state.apply([entry])
    invariants.check(connection)  # This compares the usage with a recount, and verifies the events and the counters.
    if result.status is not ResultStatus.DONE:
        assert invariants.visible_rows(connection) == rows
    if not getattr(command, "sparse", False):
        assert invariants.incomplete_tags(connection) <= incomplete
    if not may_exceed_quotas:
        recounted = invariants.recount_quotas(connection)
        for name, spec in specs(connection, QUOTA_KIND).items():
            usage = recounted.get(name, (0, 0, 0))
            for position, limit in ((0, "max_bytes"), (2, "max_tags")):
                assert usage[position] <= max(usages.get(name, (0, 0, 0))[position], spec.get(limit, usage[position]))
    after = invariants.tags(connection)
    renamed = command.repository.value if isinstance(command, RenameRepository) else ""
    for key in {key for key, _ in tags.items() ^ after.items()}:
        if not (isinstance(command, PurgeImages) and command.force):
            repository, tag = key
            change = "create" if key not in tags else "move" if key in after else "delete"
            former_name = renamed if (renamed, tag) in tags else ""
            check_tag_change(connection, repository, tag, change, former_name)
    return result


@pytest.mark.e2e
@pytest.mark.filterwarnings("ignore:Generating overly large repr")  # As an error, it would hide a failure.
@settings(max_examples=examples(60))
@given(logs(MOSTLY_IMAGE_OPERATIONS, min_size=15), st.data())
def test_no_sequence_of_commands_breaks_a_rule(entries: list[Entry], data: st.DataObject) -> None:
    with tempfile.TemporaryDirectory() as name:
        single, batched = Path(name, "single"), Path(name, "batched")
        with closing(StateMachine.open(single, "cluster")) as state, closing(open_reader(single)) as connection:
            results = [apply_and_check(state, connection, entry) for entry in entries]
            expected = state.hash()
        boundaries = sorted(data.draw(st.sets(st.integers(0, len(entries)), max_size=3)) | {0, len(entries)})
        for start, end in pairwise(boundaries):
            with closing(StateMachine.open(batched, "cluster")) as state:
                assert state.apply(entries[start:end]) == results[start:end]
                assert end < len(entries) or state.hash() == expected
