"""The undo of a deletion may exceed a quota."""

import pytest

from consensus.model.names import Tag
from consensus.model.rules import QUOTA_KIND, Violation
from consensus.state.apply import enforcement
from consensus.state.commands.base import Actor, Command
from consensus.state.commands.images import RestoreImages
from consensus.state.commands.manifests import MoveTags, TagMove
from consensus.state.commands.repositories import DeleteRepository, RestoreRepository
from consensus.version import MAX_CLUSTER_VERSION
from tests.support.consensus.images import ImageNode, digest, manifest, resource, signature_tag, steps
from tests.support.consensus.state_node import REPOSITORY


def rollback(**targets: str) -> MoveTags:
    return MoveTags(tuple(TagMove(REPOSITORY, Tag(tag), None, digest(name)) for tag, name in targets.items()), "undo")


def delete_all_and_fill_the_quota(images: ImageNode) -> dict[str, Command]:
    """Return the commands that undo the deletion."""
    images.run(manifest("a", "v1"), manifest("b", "v2"), DeleteRepository(REPOSITORY, 1))
    images.run(resource(QUOTA_KIND, "r", max_tags=1))
    ((deletion,),) = images.connection.execute("SELECT id FROM repository_deletions").fetchall()
    return {
        "tags": rollback(v1="a", v2="b"),
        "images": RestoreImages(REPOSITORY, steps("v1=a", "v2=b"), "undo"),
        "repository": RestoreRepository(REPOSITORY, deletion),
    }


@pytest.mark.parametrize("way", ["tags", "images", "repository"])
def test_undo_exceeds_a_quota_from_its_cluster_version_on(
    images: ImageNode, way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    undo = delete_all_and_fill_the_quota(images)[way]
    with monkeypatch.context() as older:
        older.setattr(enforcement, "UNDO_OVER_QUOTA_VERSION", MAX_CLUSTER_VERSION + 1)
        assert images.refuse(undo).violation

    images.run(undo)
    assert set(images.tags()) == {"v1", "v2"}


def test_rollback_that_adds_anything_else_obeys_the_quota(images: ImageNode) -> None:
    delete_all_and_fill_the_quota(images)
    images.run(resource(QUOTA_KIND, "r", max_tags=0))
    for command in (rollback(new="a"), rollback(v1="b"), rollback(v1="a", new="a")):
        assert images.refuse(command).violation


@pytest.mark.parametrize("way", ["tags", "images", "repository"])
def test_only_an_administrators_undo_exceeds_twice_the_quota(images: ImageNode, way: str) -> None:
    undo = delete_all_and_fill_the_quota(images)[way]
    images.run(manifest("c", "v3"))

    violation = images.refuse(undo).violation
    assert violation == Violation("tags", "r", usage=1, needed=2, limit=2, is_undo=True)

    images.actor = Actor("root", is_administrator=True)
    images.run(undo)
    assert set(images.tags()) == {"v1", "v2", "v3"}


def test_a_tag_of_a_deleted_repository_comes_back_with_its_attachments(images: ImageNode) -> None:
    images.run(manifest("a", "v1"), manifest("b", "v2"), manifest("signature", signature_tag("a")))
    images.run(manifest("sbom", subject="a"), manifest("signed", subject="sbom"), manifest("other", subject="b"))
    images.run(DeleteRepository(REPOSITORY, 1), rollback(v1="a"))

    assert images.tags() == {"v1": "a", signature_tag("a"): "signature"}
    assert images.manifests() == {"a", "signature", "sbom", "signed"}
