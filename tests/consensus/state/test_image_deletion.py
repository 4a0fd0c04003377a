"""The deletion of a whole image, whose parts are determined when the command is applied."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from consensus.model.names import Tag
from consensus.state.apply import removal
from consensus.state.commands.base import Command
from consensus.state.commands.images import DeleteImage
from consensus.state.commands.resources import WriteResources
from tests.support.consensus.images import ImageNode, digest, manifest, resource
from tests.support.consensus.state_node import REPOSITORY

DELETION = DeleteImage(REPOSITORY, digest("index"), (Tag("v1"),))


def pin(name: str) -> WriteResources:
    return resource("Pin", repository=REPOSITORY.value, digest=str(digest(name)), expires="2100-01-01T00:00:00Z")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[ImageNode]:
    with closing(ImageNode(tmp_path)) as node:
        node.run(manifest("amd"), manifest("arm"), manifest("sbom", subject="arm"))
        node.run(manifest("attestation", subject="amd"))
        node.run(manifest("index", "v1", children=["amd", "arm", "attestation"]))
        yield node


@pytest.mark.parametrize("use", [manifest("arm", "own"), manifest("other", children=["arm"]), pin("arm")])
def test_child_that_something_else_needs_stays_with_its_attachments(node: ImageNode, use: Command) -> None:
    node.run(use)
    assert node.propose(DELETION).digests == (digest("arm"),)
    assert node.manifests() - {"other"} == {"arm", "sbom"}


@pytest.mark.parametrize(
    "change",
    [
        manifest("index", "v2", children=["amd", "arm", "attestation"]),
        manifest("outer", children=["index"]),
        pin("index"),
        resource("TagRule", repositories=["**"], immutable=["v*"]),
    ],
)
def test_change_since_the_plan_prevents_the_deletion(node: ImageNode, change: Command) -> None:
    node.run(change)
    node.refuse(DELETION)


def test_replaced_signatures_go_but_an_image_with_a_digest_tag_stays(node: ImageNode) -> None:
    tag = f"sha256-{digest('index').hex}"
    node.run(manifest("first", f"{tag}.sig"), manifest("second", f"{tag}.sig"), manifest("image", tag), DELETION)
    assert node.manifests() == {"image"}


def test_parts_beyond_the_limit_stay_and_are_reported(node: ImageNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(removal, "MAX_REMOVED_ROWS", 1)
    assert set(node.propose(DELETION).digests) == set(map(digest, ["amd", "arm", "attestation"]))
    assert not node.tags()
