"""Tests for the command that copies images between repositories."""

import pytest
from msgspec.structs import replace

from consensus.model.manifest import OCI_INDEX
from consensus.model.names import RepositoryName, Tag
from consensus.model.rules import TAG_RULE_KIND
from consensus.state.apply import promotion
from consensus.state.commands.base import ResultReason
from consensus.state.commands.images import PromoteImages, Promotion
from consensus.state.read import events, reachability
from tests.support.consensus.images import ImageNode, digest, manifest, resource, signature_tag
from tests.support.consensus.state_node import REPOSITORY

MULTI = (
    manifest("amd", blobs=["layer"]),
    manifest("arm", blobs=["layer", "other"]),
    manifest("index", "rc", children=["amd", "arm"]),
    manifest("sig", signature_tag("index")),
    manifest("sbom", subject="amd"),
    manifest("sbom-sig", signature_tag("sbom")),
)


def image(name: str, *tags: str, source: str = "r", target: str = "prod") -> Promotion:
    return Promotion(RepositoryName(source), digest(name), RepositoryName(target), tuple(map(Tag, tags)))


def promote(*images: Promotion) -> PromoteImages:
    return PromoteImages(images, 0)


def test_promotion_copies_descendants_attachments_and_blobs(images: ImageNode) -> None:
    images.run(*MULTI, manifest("unrelated"))
    assert [images.propose(promote(image("index", "v1"))).created for _ in range(2)] == [True, False]
    assert images.manifests("prod") == images.manifests() - {"unrelated"}
    assert images.tags("prod") == {"v1": "index", signature_tag("index"): "sig", signature_tag("sbom"): "sbom-sig"}
    with images.views.snapshot() as txn:
        assert txn.missing(RepositoryName("prod"), [digest("layer"), digest("other")], []) == []
        (sbom,) = txn.referrers(RepositoryName("prod"), digest("amd"), None, None, 9)
        assert sbom.annotations == {"name": "sbom"}
        assert events.read_events(txn, None, 99).events[-1].tag == "v1"
    sizes = "SELECT count(DISTINCT image_bytes) FROM manifests GROUP BY content"
    assert set(images.connection.execute(sizes)) == {(1,)}


def test_promotion_within_one_repository_only_changes_tags(images: ImageNode) -> None:
    images.run(*MULTI, manifest("old", "v1"))
    tags, manifests = images.tags(), images.manifests()
    images.run(promote(image("index", "v1", target="r"), image("old", "rc", target="r")))
    assert (images.tags(), images.manifests()) == (tags | {"v1": "index", "rc": "old"}, manifests)


def test_promotion_keeps_the_signature_tag_of_the_target(images: ImageNode) -> None:
    images.run(*MULTI, manifest("own", signature_tag("index"), into="prod"), promote(image("index", "v1")))
    assert images.tags("prod")[signature_tag("index")] == "own"


def test_every_image_is_read_from_the_state_before_the_promotion(images: ImageNode) -> None:
    images.run(*MULTI, manifest("amd", into="test", blobs=["layer"]))
    chain = promote(image("arm", target="test"), image("arm", source="test"))
    assert images.refuse(chain).reason is ResultReason.MANIFEST_UNKNOWN
    images.run(promote(image("amd", target="test"), image("amd", "v1", source="test")))
    assert (images.manifests("test"), images.manifests("prod")) == ({"amd", "sbom", "sbom-sig"}, {"amd"})


@pytest.mark.parametrize(
    ("last", "reason"),
    [
        (image("never"), ResultReason.MANIFEST_UNKNOWN),
        (image("amd", source="never"), ResultReason.MANIFEST_UNKNOWN),
        (image("amd", "v1"), ResultReason.MALFORMED),
        (image("amd", "denied"), ResultReason.RULE_VIOLATED),
        (image("amd", target="odd"), ResultReason.MANIFEST_IN_USE),
        (image("amd", source="odd"), ResultReason.MANIFEST_IN_USE),  # The first image has it with another media type.
    ],
)
def test_refused_promotion_copies_nothing(images: ImageNode, last: Promotion, reason: ResultReason) -> None:
    images.run(*MULTI, manifest("amd", into="odd", media_type=OCI_INDEX))
    images.run(resource(TAG_RULE_KIND, repositories=["prod"], deny=["denied"]))
    assert images.refuse(promote(image("index", "v1"), last)).reason is reason


def test_promotion_is_a_conflict_after_a_residency_rule_has_changed(images: ImageNode) -> None:
    images.run(*MULTI, resource("ResidencyRule", repositories=["prod"], denied_regions=["eu"]))
    assert images.refuse(promote(image("index"))).reason is ResultReason.RESOURCE_CHANGED
    images.run(PromoteImages((image("index"),), images.state.applied - 1))


def test_incomplete_index_can_only_be_promoted_as_sparse(images: ImageNode) -> None:
    images.run(manifest("amd"), replace(manifest("index", children=["amd", "arm"]), sparse=True))
    assert images.refuse(promote(image("index", "v1"))).digests == (digest("arm"),)
    images.run(replace(promote(image("index", "v1")), sparse=True))
    assert images.manifests("prod") == {"amd", "index"}


def test_attachments_that_form_cycles_are_copied_once(images: ImageNode) -> None:
    images.run(manifest("a", signature_tag("a"), signature_tag("b"), subject="b"), manifest("b", subject="a"))
    images.run(manifest("index", children=["a"], subject="a"), promote(image("a")))
    assert (images.manifests("prod"), images.tags("prod")) == (images.manifests(), images.tags())


def test_one_limit_covers_all_images(images: ImageNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(promotion, "MAX_PROMOTED_ROWS", 20)
    images.run(*MULTI, promote(image("index")))
    twice = promote(image("index", target="a"), image("index", target="b"))
    assert images.refuse(twice).reason is ResultReason.TOO_MANY_REFERENCES


def test_similar_tags_do_not_count_towards_the_limit_on_attachments(images: ImageNode) -> None:
    tag = signature_tag("app")
    images.run(manifest("app", f"{tag[:-4]}-1", f"{tag[:-4]}-2", tag[:-3]), manifest("sig", tag, tag[:-4]))
    repository = images.views.read_blocking(lambda txn: txn.repository_id(REPOSITORY))
    found = reachability.attachments(images.connection, repository, digest("app"), 2)
    assert found == [(Tag(tag[:-4]), digest("sig")), (Tag(tag), digest("sig"))]
