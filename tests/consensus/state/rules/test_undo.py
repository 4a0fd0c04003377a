"""No quota refuses the undo of a deletion."""

import pytest

from consensus.model.names import Tag
from consensus.model.rules import QUOTA_KIND
from consensus.state.apply import enforcement
from consensus.state.commands.base import Command
from consensus.state.commands.images import RestoreImages
from consensus.state.commands.manifests import MoveTags, TagMove
from consensus.state.commands.repositories import DeleteRepository, RestoreRepository
from consensus.version import MAX_CLUSTER_VERSION
from tests.support.consensus.images import ImageNode, digest, manifest, resource, steps
from tests.support.consensus.state_node import REPOSITORY


def rollback(**targets: str) -> MoveTags:
    return MoveTags(tuple(TagMove(REPOSITORY, Tag(tag), None, digest(name)) for tag, name in targets.items()), "undo")


def delete_all_and_fill_the_quota(images: ImageNode) -> dict[str, Command]:
    """Return the commands that undo the deletion."""
    images.run(manifest("a", "v1"), manifest("b", "v2"), DeleteRepository(REPOSITORY, 1))
    images.run(resource(QUOTA_KIND, "r", max_bytes=0, max_tags=0, max_repositories=0, max_metadata_bytes=0))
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
    for command in (rollback(new="a"), rollback(v1="b"), rollback(v1="a", new="a")):
        assert images.refuse(command).violation
