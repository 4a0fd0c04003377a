"""Tests for removing, restoring and purging images, and for the expiry of their attachments."""

from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from consensus.model.names import Tag
from consensus.model.rules import PIN_KIND, RETENTION_KIND, TAG_RULE_KIND
from consensus.state.apply import history, removal
from consensus.state.commands.base import MAX_TIME_MS, Command, ResultReason
from consensus.state.commands.images import LastPull, PurgeImages, RecordPulls, RestoreImages
from consensus.state.commands.manifests import DeleteManifest, ExpireManifests, MoveTags, TagMove
from consensus.state.commands.resources import WriteResources
from consensus.state.read import events
from tests.support.consensus.images import ImageNode, digest, manifest, resource, signature_tag, steps
from tests.support.consensus.state_node import REPOSITORY, V1

SIGNATURE_TAG = signature_tag("app")
SIGNED = (
    manifest("app", "v1", blobs=["layer"]),
    manifest("sig", SIGNATURE_TAG),
    manifest("sbom", subject="app"),
    manifest("sbom-sig", subject="sbom"),
)
SIGNED_STEPS = ("v1=app", "app", f"{SIGNATURE_TAG}=sig", "sig", "sbom", "sbom-sig")
ROLLBACK = MoveTags((TagMove(REPOSITORY, V1, None, digest("app")),), "rollback")
EXPIRE = ExpireManifests(MAX_TIME_MS, 0)


def delete(name: str) -> DeleteManifest:
    return DeleteManifest(REPOSITORY, digest(name))


def restore(*words: str) -> RestoreImages:
    return RestoreImages(REPOSITORY, steps(*words), "undo")


def purge(*words: str, force: bool = False) -> PurgeImages:
    return PurgeImages(REPOSITORY, steps(*words), (digest("layer"), digest("shared"), digest("layer")), force)


def pin(name: str) -> WriteResources:
    return resource(PIN_KIND, name, repository="r", digest=str(digest(name)), expires="1970-01-01T00:00:01Z")


def links(images: ImageNode) -> set[str]:
    with images.views.snapshot() as txn:
        return {name for name in ("layer", "shared") if txn.blob(REPOSITORY, digest(name))}


def test_removal_and_restore_can_list_each_step_twice(images: ImageNode) -> None:
    images.run(*SIGNED)
    before = images.tags(), images.manifests()
    images.run(images.removal(*SIGNED_STEPS * 2))
    assert (images.tags(), images.manifests()) == ({}, set())
    removed = images.views.read_blocking(lambda txn: events.read_events(txn, None, 99, types="*.deleted").events)
    assert [event.detail for event in removed] == ["retention"] * len(SIGNED_STEPS)
    images.run(restore(*SIGNED_STEPS[::-1] * 2))
    assert (images.tags(), images.manifests()) == before


def test_removal_keeps_whatever_a_tag_an_index_or_a_subject_needs(images: ImageNode) -> None:
    images.run(*SIGNED, manifest("child"), manifest("index", "multi", children=["child"]))
    before = images.tags(), images.manifests()
    images.run(images.removal(*SIGNED_STEPS[1:], "child", "index", "multi=child", "never", "never=app"))
    assert (images.tags(), images.manifests()) == before


@pytest.mark.parametrize(
    ("race", "tags"),
    [
        (manifest("app", "v1"), {"v1"}),
        (manifest("app"), {"v1"}),
        (RecordPulls((LastPull(REPOSITORY, digest("app"), 2), LastPull(REPOSITORY, digest("app"), 0))), {"v1"}),
        (manifest("newer", "v1"), {"v1"}),
        (MoveTags((TagMove(REPOSITORY, Tag("v2"), None, digest("app")),), "rollback"), {"v2"}),
        (manifest("index", children=["app"]), set()),
        (pin("app"), {"v1"}),
        (resource(TAG_RULE_KIND, repositories=["r"], immutable=["*"], allow_move=True), {"v1"}),
    ],
    ids=["push", "push by digest", "pull", "move", "new tag", "new index", "pin", "immutability"],
)
def test_removal_skips_an_image_that_was_used_after_the_plan(images: ImageNode, race: Command, tags: set[str]) -> None:
    images.run(manifest("app", "v1"), manifest("unused"))
    images.run(race, images.removal("v1=app", "app", "unused"))
    assert (images.manifests() & {"app", "unused"}, set(images.tags())) == ({"app"}, tags)


def test_pin_protects_until_it_expires(images: ImageNode) -> None:
    images.run(manifest("app"), pin("app"))
    for images.now_ms, expected in ((999, {"app"}), (1000, set())):
        images.run(images.removal("app"))
        assert images.manifests() == expected


def test_removal_is_a_conflict_after_a_policy_has_changed(images: ImageNode) -> None:
    images.run(manifest("app"), resource(RETENTION_KIND, repositories=["r"]))
    assert images.refuse(images.removal("app")).reason is ResultReason.RESOURCE_CHANGED


def test_removal_stops_after_too_many_rows(images: ImageNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(removal, "MAX_REMOVED_ROWS", 50)
    images.run(*(manifest(name, blobs=[f"layer-{number}" for number in range(30)]) for name in "abc"))
    images.run(images.removal(*"abc"))
    assert images.manifests() == {"b", "c"}


def test_restore_skips_what_has_expired_and_tags_that_exist(images: ImageNode) -> None:
    images.run(manifest("gone"), manifest("kept"), manifest("index", "multi", children=["gone", "kept"]))
    images.run(manifest("app", "v1"))
    images.run(images.removal("multi=index", "index", "gone", "kept", "v1=app", "app"))
    images.run(purge("gone"), manifest("newer", "v1"), restore("multi=index", "index", "gone", "v1=app"))
    assert (images.tags(), images.manifests()) == ({"v1": "newer"}, {"app", "newer"})
    images.run(replace(restore("multi=index", "other=gone"), sparse=True))
    assert images.tags() == {"v1": "newer", "multi": "index"}
    assert images.manifests() == {"app", "newer", "index", "kept"}


def test_restore_does_not_examine_a_broken_tree_for_every_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "MAX_READ_COST", 600)
    with closing(ImageNode(tmp_path / "state")) as images:
        check_restore_of_broken_trees(images)


def check_restore_of_broken_trees(images: ImageNode) -> None:
    leaves = sorted((f"leaf-{number}" for number in range(50)), key=lambda name: digest(name).packed)
    roots = [f"root-{number}" for number in range(50)]
    images.run(*map(manifest, [*leaves, "app"]), manifest("tree", children=leaves))
    images.run(*(manifest(root, children=["tree"]) for root in roots), delete(leaves[0]), EXPIRE, delete("app"))
    assert images.count_statements(restore(*roots)) < 1000
    assert images.count_statements(restore(*(f"{tag}=tree" for tag in roots), "v1=app")) < 1000
    assert images.tags() == {"v1": "app"}


def test_rollback_of_an_administrator_restores_in_batches_and_then_moves_all_tags(
    images: ImageNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "RESTORE_BATCH_COST", 40)
    images.run(*map(manifest, "abc"), *map(delete, "abc"))
    rollback = MoveTags(tuple(TagMove(REPOSITORY, Tag(name), None, digest(name)) for name in "abc"), "rollback")

    assert images.propose(rollback).reason is ResultReason.UNFINISHED
    assert (images.manifests(), images.tags()) == ({"a", "b"}, {})
    images.run(rollback)
    assert images.tags() == {name: name for name in "abc"}


def test_rollback_restores_the_attachments_that_were_removed_with_the_image(images: ImageNode) -> None:
    images.run(*SIGNED, manifest("revoked", subject="app"), delete("revoked"))
    images.run(images.removal(*SIGNED_STEPS), ROLLBACK)
    assert images.tags() == {"v1": "app", SIGNATURE_TAG: "sig"}
    assert images.manifests() == {"app", "sig", "sbom", "sbom-sig"}
    (sbom,) = images.views.read_blocking(lambda txn: txn.referrers(REPOSITORY, digest("app"), None, None, 9))
    assert sbom.annotations == {"name": "sbom"}


def test_rollback_omits_an_attachment_that_a_client_pushed_again_and_deleted(images: ImageNode) -> None:
    images.run(*SIGNED)
    images.run(images.removal(*SIGNED_STEPS), *SIGNED[1:3], delete("sig"), delete("sbom"), ROLLBACK)
    assert (images.tags(), images.manifests()) == ({"v1": "app"}, {"app"})


@pytest.mark.parametrize("names", ["ab", "ba"])
def test_rollback_restores_the_latest_target_of_a_signature_tag(images: ImageNode, names: str) -> None:
    images.run(manifest("app"), delete("app"))
    for name in names:
        images.run(manifest(name, SIGNATURE_TAG))
        images.run(images.removal(f"{SIGNATURE_TAG}={name}", name))
    images.run(ROLLBACK)
    assert images.tags()[SIGNATURE_TAG] == names[-1]


def test_attachments_of_a_deleted_image_are_hidden_and_then_expire(images: ImageNode) -> None:
    images.run(*SIGNED, manifest("listed", subject="app"), manifest("list", SIGNATURE_TAG[:-4], children=["listed"]))
    images.run(manifest("tagged", "v2", subject="app"), manifest("pinned", subject="app"), pin("pinned"))
    images.run(manifest("other", f"{SIGNATURE_TAG[:-4]}-other"), delete("app"))
    assert images.views.read_blocking(lambda txn: txn.referrers(REPOSITORY, digest("app"), None, None, 9)) == []
    images.run(EXPIRE)
    assert images.manifests(table="deleted_manifests") == {"sig", "sbom", "sbom-sig", "listed", "list"}
    images.run(EXPIRE, EXPIRE)
    assert (images.manifests(), images.manifests(table="deleted_manifests")) == ({"tagged", "pinned", "other"}, set())


def test_attachments_that_form_cycles_can_expire_and_be_restored(images: ImageNode) -> None:
    cycle = (manifest("a", signature_tag("b"), subject="b"), manifest("b", signature_tag("a"), subject="a"))
    images.run(*cycle, manifest("self", signature_tag("self"), subject="self"), delete("a"), delete("self"))
    images.run(images.removal(f"{signature_tag('a')}=b"))
    images.run(images.removal("b"), restore("a", "self"))
    assert images.manifests() == {"a", "b", "self"}
    images.run(delete("a"), delete("self"), EXPIRE, EXPIRE)
    assert images.manifests() | images.manifests(table="deleted_manifests") == set()


def test_expiry_limits_the_rows_that_attachments_change(images: ImageNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(removal, "MAX_REMOVED_ROWS", 50)
    blobs = [f"layer-{number}" for number in range(30)]
    images.run(manifest("app"), *(manifest(name, blobs=blobs, subject="app") for name in "abc"), delete("app"), EXPIRE)
    assert len(images.manifests()) == 2


def test_expiry_limits_the_attachments_that_it_examines(images: ImageNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(removal, "MAX_EXPIRED_ATTACHMENTS", 4)
    for subject in "abc":
        images.run(manifest(subject), *(manifest(subject + n, subject + n, subject=subject) for n in "12"))
        images.run(delete(subject))
    images.run(EXPIRE)
    assert images.manifests(table="deleted_manifests") == {"c"}


def test_purge_removes_the_content_and_the_blobs_that_nothing_else_needs(images: ImageNode) -> None:
    images.run(manifest("app", "v1", blobs=["layer", "shared"]), manifest("old", blobs=["shared"]), delete("old"))
    images.run(purge("v1=app", "app", "app"))
    assert images.connection.execute("SELECT bytes FROM contents").fetchall() == [(b"old",)]
    assert links(images) == {"shared"}
    assert images.refuse(ROLLBACK).reason is ResultReason.MANIFEST_UNKNOWN
    images.run(purge("old"))
    assert links(images) == set()


def test_purge_needs_force_for_an_immutable_tag_and_never_breaks_a_tag(images: ImageNode) -> None:
    images.run(manifest("app", blobs=["layer"]), manifest("index", "v1", children=["app"]))
    images.run(resource(TAG_RULE_KIND, repositories=["r"], immutable=["*"]))
    images.run(purge("v1=index", "index", "app"), purge("app", "index", force=True))
    assert (images.tags(), images.manifests(), links(images)) == ({"v1": "index"}, {"app", "index"}, {"layer"})
    images.run(purge("v1=index", "index", "app", force=True))
    assert (images.tags(), images.manifests(), links(images)) == ({}, set(), set())
