"""Renaming, deleting, restoring and describing repositories. Closing a node checks the invariants of its state."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from consensus.model.names import RepositoryName, Tag
from consensus.model.rules import PINS_BY_REPOSITORY, automatic_pin_name
from consensus.state.apply import history
from consensus.state.apply.repositories import deletion, rename
from consensus.state.commands.base import Command, ResultReason, ResultStatus
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.commands.images import LastPull, RecordPulls
from consensus.state.commands.manifests import DeleteManifest, ExpireManifests
from consensus.state.commands.repositories import (
    DeleteRepository,
    DescribeRepository,
    RenameRepository,
    RestoreRepository,
)
from consensus.state.commands.scans import AssignJobs, Job, JobKind, JobPriority
from consensus.state.read import events
from consensus.state.read.catalog import read_texts
from consensus.state.read.lookup_cache import LookupCache
from consensus.state.read.rules.quotas import usage
from consensus.state.read.view import ReadTxn
from tests.support.consensus import invariants
from tests.support.consensus.images import BLOB_BYTES, ImageNode, digest, manifest, resource, signature_tag
from tests.support.consensus.state_node import STORES

pytestmark = pytest.mark.e2e

OLD = RepositoryName("r")
NEW = RepositoryName("s")
TAGS = {"v1": "index", signature_tag("index"): "signature"}
MANIFESTS = {"image", "index", "sbom", "signature", "untagged"}
PIN = {"repository": "r", "digest": str(digest("image")), "expires": "2999-01-01T00:00:00Z"}


@pytest.fixture
def node(tmp_path: Path) -> Iterator[ImageNode]:
    with closing(ImageNode(tmp_path / "state")) as node:
        node.run(
            manifest("image", "v1", blobs=["base", "layer"]),
            manifest("index", "v1", children=["image"]),
            manifest("sbom", subject="image"),
            manifest("signature", signature_tag("index")),
            manifest("untagged", blobs=["base"]),
            DescribeRepository(OLD, "Zoë's app", "# App"),
        )
        yield node


def checked_rename(node: ImageNode) -> RenameRepository:
    return RenameRepository(OLD, 1, NEW, node.state.applied)


def last_deletion(node: ImageNode) -> int:
    return int(node.connection.execute("SELECT max(id) FROM repository_deletions").fetchone()[0])


def test_every_read_of_both_names_changes_at_the_index_of_the_rename(node: ImageNode) -> None:
    def reads(name: RepositoryName) -> list[Callable[[ReadTxn], object]]:
        return [
            lambda txn: txn.resolve(name, Tag("v1")),
            lambda txn: txn.manifest(name, digest("image")),
            lambda txn: txn.blob(name, digest("layer")),
            lambda txn: txn.tags(name, None, 9),
            lambda txn: txn.referrers(name, digest("image"), None, None, 9),
        ]

    cache = LookupCache(node.views, ReadTxn.resolve)
    assert cache.find(OLD, Tag("v1")).value
    node.run(checked_rename(node))

    assert cache.find(OLD, Tag("v1")).value is None
    assert all(map(node.views.read_blocking, reads(NEW)))
    assert not any(map(node.views.read_blocking, reads(OLD)))
    assert set(map(node.mod_index, reads(OLD) + reads(NEW))) == {node.state.applied}


def test_history_follows_the_repository_and_not_its_old_name(node: ImageNode) -> None:
    node.run(checked_rename(node), manifest("unrelated", "v1"), manifest("newer", "v1", into="s"))
    with node.views.snapshot() as txn:
        assert [event.repository for event in events.tag_history(txn, "s", "v1", None, 9)] == ["s", "r", "r"]
        assert len(events.tag_history(txn, "r", "v1", None, 9)) == 1
        assert events.targets_at(txn, "s", 2)["v1"] == digest("image")
        assert events.targets_at(txn, "r", 2) == {"v1": None}


def test_usage_moves_to_the_other_project_with_the_deleted_blobs(node: ImageNode) -> None:
    node.run(manifest("gone", blobs=["gone layer"]), DeleteManifest(OLD, digest("gone")))
    before = usage(node.connection, "r")
    node.run(checked_rename(node))
    assert before.deleted_bytes == BLOB_BYTES
    assert usage(node.connection, "s") == before
    assert not any(usage(node.connection, "r")._replace(metadata_bytes=0))


@pytest.mark.parametrize(
    ("rule", "violation"),
    [
        (resource("TagRule", repositories=["**"], immutable=["late"]), "delete"),
        (resource("TagRule", repositories=["s"], deny=["late"]), "name"),
        (resource("Quota", "s", max_tags=2), "tags"),
        (resource("ClusterSettings", "default", require_project=True), "project"),
    ],
)
def test_rules_apply_to_a_push_that_overtakes_the_rename(node: ImageNode, rule: Command, violation: str) -> None:
    command = checked_rename(node)
    node.run(manifest("late", "late"), resource("Pin", "pin", **PIN), rule)
    result = node.refuse(command)
    assert result.violation
    assert result.violation.kind == violation


@pytest.mark.parametrize(
    "change",
    [
        resource("ResidencyRule", repositories=["r"], denied_regions=["us"]),
        RecordBlobs(NEW, STORES[0], (BlobDescriptor(digest("upload"), BLOB_BYTES),), create_links=True),
        manifest("first", into="s"),
        RenameRepository(OLD, 1, RepositoryName("third")),
    ],
)
def test_rename_conflicts_with_a_change_to_what_was_checked(node: ImageNode, change: Command) -> None:
    command = replace(checked_rename(node), policy_kinds=("ResidencyRule",))
    node.run(change)
    assert node.refuse(command).status is ResultStatus.CONFLICT


def test_size_limits_only_a_rename_to_another_project(node: ImageNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rename, "MAX_MOVED_ROWS", 3)
    assert node.refuse(checked_rename(node)).reason is ResultReason.TOO_MANY_REFERENCES
    node.run(replace(checked_rename(node), target=RepositoryName("r/app")))


def test_rename_does_not_take_the_name_of_a_restorable_repository(node: ImageNode) -> None:
    node.run(manifest("former", "v0", into="s"), DeleteRepository(NEW, 2))
    assert node.refuse(checked_rename(node)).status is ResultStatus.CONFLICT
    node.run(RestoreRepository(NEW, last_deletion(node)))
    assert node.tags("s") == {"v0": "former"}


def test_pins_jobs_and_late_records_follow(node: ImageNode) -> None:
    job = Job(JobKind.SCAN, OLD, digest("image"))
    node.run(resource("Pin", automatic_pin_name("system", "r", PIN["digest"]), **PIN))
    node.run(AssignJobs(((job, "eu"),), JobPriority.PUSH), checked_rename(node))
    copy = RecordBlobs(OLD, STORES[1], (BlobDescriptor(digest("layer"), BLOB_BYTES),), create_links=False)
    node.run(copy, RecordPulls((LastPull(OLD, digest("image"), 7), LastPull(OLD, digest("index"), 10**9))))

    with node.views.snapshot() as txn:
        assert list(txn.indexed(PINS_BY_REPOSITORY).group("s")) == [automatic_pin_name("system", "s", PIN["digest"])]
        assert txn.query("SELECT repository FROM jobs") == [("s",)]
        assert txn.query("SELECT max(pulled_ms) FROM manifests") == [(7,)]
        assert STORES[1] in txn.blob_locations(digest("layer"))


def test_retention_plan_does_not_apply_to_the_next_repository_with_the_name(node: ImageNode) -> None:
    planned = replace(node.removal("untagged"), repository=NEW)
    node.run(checked_rename(node), planned)
    assert node.manifests("s") == MANIFESTS


def test_tags_stay_pullable_between_batches(node: ImageNode, monkeypatch: pytest.MonkeyPatch) -> None:
    def run_batches(command: Command, count: int) -> None:
        for remaining in reversed(range(count)):
            assert node.propose(command).created == (remaining == 0)
            assert not invariants.incomplete_tags(node.connection)
            invariants.check(node.connection)

    monkeypatch.setattr(deletion, "BATCH_SIZE", 2)
    node.run(DeleteRepository(OLD, 1), manifest("index", "racing", children=["image"]))
    run_batches(DeleteRepository(OLD, 1), 3)
    assert (node.manifests(), read_texts(node.connection, 1)) == (set(), ("", ""))

    run_batches(RestoreRepository(OLD, last_deletion(node)), 4)
    assert (node.manifests(), node.tags()) == (MANIFESTS, TAGS | {"racing": "index"})
    assert read_texts(node.connection, 1) == ("Zoë's app", "# App")


@pytest.mark.parametrize(
    "rule", [resource("TagRule", repositories=["r"], immutable=["*"]), resource("Pin", "pin", **PIN)]
)
def test_rule_or_pin_that_overtakes_a_deletion_stops_it(node: ImageNode, rule: Command) -> None:
    node.run(rule)
    node.refuse(DeleteRepository(OLD, 1))


def test_deletion_expires_with_its_texts_and_belongs_to_one_repository(node: ImageNode) -> None:
    node.run(manifest("other", into="s"), DeleteRepository(OLD, 1))
    number = last_deletion(node)
    node.refuse(RestoreRepository(NEW, number))
    node.run(ExpireManifests(999, 0))
    node.refuse(RestoreRepository(OLD, number))


def test_index_with_separately_deleted_children_is_restored_in_batches(
    node: ImageNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "RESTORE_BATCH_COST", 400)
    children = [f"child-{number}" for number in range(110)]
    referrers = [f"referrer-{number}" for number in range(50)]
    signature = signature_tag("child-0")
    node.run(*map(manifest, children), manifest("wide", children=children), manifest("inner", signature))
    node.run(*(manifest(name, subject="child-0") for name in referrers))
    before = node.manifests(), node.tags()
    node.run(*(DeleteManifest(OLD, digest(name)) for name in children))
    node.run(node.removal(*referrers, f"{signature}=inner", "inner"))
    assert node.manifests() == MANIFESTS | {"wide"}
    node.run(DeleteRepository(OLD, 1))

    command = RestoreRepository(OLD, last_deletion(node))
    is_complete = False
    while not is_complete:
        count = len(node.manifests())
        is_complete = node.propose(command).created
        assert len(node.manifests()) - count <= 20
        assert not invariants.incomplete_tags(node.connection)
        invariants.check(node.connection)
    assert (node.manifests(), node.tags()) == before


def test_restore_skips_only_the_tree_that_is_too_large_to_read(
    node: ImageNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "MAX_READ_COST", 90)
    children = [f"child-{number}" for number in range(95)]
    node.run(replace(manifest("wide", children=children), sparse=True), DeleteRepository(OLD, 1))
    command = RestoreRepository(OLD, last_deletion(node), sparse=True)
    results = [node.propose(command) for _ in range(15)]
    assert [result.digests for result in results if result.digests] == [(digest("wide"),)]
    assert any(result.created for result in results)
    assert (node.manifests(), node.tags()) == (MANIFESTS, TAGS)


def test_readme_counts_as_metadata(node: ImageNode) -> None:
    limit = usage(node.connection, "r").metadata_bytes + 100
    node.run(resource("Quota", "r", max_metadata_bytes=limit), DescribeRepository(OLD, readme="x" * 100))
    assert node.refuse(DescribeRepository(OLD, readme="é" * 100)).violation
