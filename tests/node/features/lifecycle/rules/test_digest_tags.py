"""An ordinary image whose tag is `sha256-<digest>` is not an attachment of the image with that digest."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.state.commands.images import RemovalStep, RemoveImages, RestoreImages
from consensus.state.commands.manifests import ExpireManifests
from consensus.system import clock
from node.features.security.inspection.model import Evidence
from tests.support.management import document, managed_node
from tests.support.security.images import Pushable, image_of, index_of, referrer
from tests.support.security.node import ScanningNode

pytestmark = [pytest.mark.e2e, pytest.mark.usefixtures("quick_purges")]

SUBJECT = image_of(b"subject")
RELEASE = image_of(b"release")
TAG = SUBJECT.digest.replace(":", "-")
NOTES = [Evidence("text/plain", {}, b"note %d" % number) for number in range(100)]
# The state machine reads the entries of an index in the order of their digests.
FIRST_ENTRY = min((referrer(RELEASE, note) for note in NOTES), key=lambda manifest: manifest.digest)
REFERRER = referrer(SUBJECT, NOTES[0])
REFERRERS = index_of(REFERRER)
ONLY_VERSIONS = document("TagRule", "names", {"repositories": ["app", "prod"], "allow": ["v*"]})

for_each_target = pytest.mark.parametrize(
    ("target", "is_image"),
    [
        pytest.param(RELEASE, True, id="image"),
        pytest.param(index_of(RELEASE, FIRST_ENTRY), True, id="index with an attestation"),
        pytest.param(index_of(RELEASE, FIRST_ENTRY)._replace(children=(RELEASE,)), True, id="sparse index"),
        pytest.param(index_of(RELEASE)._replace(children=()), True, id="index without its platforms"),
        pytest.param(index_of(REFERRER, referrer(REFERRER, NOTES[1])), False, id="list with a nested referrer"),
        pytest.param(REFERRERS, False, id="list of referrers"),
    ],
)


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[ScanningNode]:
    async with managed_node(tmp_path, registry={"sparse_indexes": True}) as api:
        node = ScanningNode(api)
        await node.push("app", SUBJECT, "v1")
        yield node


@for_each_target
async def test_immutability_rules_protect_only_an_image(node: ScanningNode, target: Pushable, is_image: bool) -> None:
    await node.api.apply(document("TagRule", "all", {"repositories": ["app"], "immutable": ["*"]}))
    await node.push("app", target, TAG)
    empty = index_of()
    moved = await node.api.node.push_manifest("app", TAG, empty.manifest, media_type=empty.media_type)
    deleted = await node.api.node.client.delete(f"/v2/app/manifests/{TAG}")
    assert (moved.status_code, deleted.status_code) == ((403, 403) if is_image else (201, 202))


async def test_naming_rules_let_a_list_of_referrers_replace_an_image(node: ScanningNode) -> None:
    await node.push("app", RELEASE, TAG)
    await node.api.apply(ONLY_VERSIONS)
    await node.push("app", REFERRERS, TAG)
    assert (await node.pull("app", TAG)).content == REFERRERS.manifest


@for_each_target
async def test_only_an_image_outlives_the_subject(node: ScanningNode, target: Pushable, is_image: bool) -> None:
    await node.push("app", target, TAG)
    (await node.api.node.client.delete(f"/v2/app/manifests/{SUBJECT.digest}")).raise_for_status()
    await node.api.node.proposer.propose(ExpireManifests(clock.wall_ms() + 1000, 0))
    assert (await node.pull("app", TAG)).status_code == (200 if is_image else 404)


@for_each_target
@pytest.mark.parametrize("is_replaced", [False, True])
async def test_only_an_image_survives_the_purge_of_the_subject(
    node: ScanningNode, target: Pushable, is_image: bool, is_replaced: bool
) -> None:
    await node.push("app", target, TAG)
    if is_replaced:
        await node.push("app", index_of(), TAG)
    (await node.api.client.post("/purges", json={"digest": SUBJECT.digest})).raise_for_status()
    assert (await node.pull("app", target.digest)).status_code == (200 if is_image else 404)


@for_each_target
async def test_an_image_is_not_promoted_with_the_subject(node: ScanningNode, target: Pushable, is_image: bool) -> None:
    await node.push("app", target, TAG)
    promotion = {"images": [{"source": "app:v1", "target": "prod"}]}
    (await node.api.client.post("/promotions", json=promotion)).raise_for_status()
    assert (await node.pull("prod", target.digest)).status_code == (404 if is_image else 200)


@for_each_target
async def test_deleted_image_is_not_purged_with_the_subject(
    node: ScanningNode, target: Pushable, is_image: bool
) -> None:
    await node.push("app", target, TAG)
    await node.push("app", index_of(), TAG)
    (await node.api.node.client.delete(f"/v2/app/manifests/{target.digest}")).raise_for_status()
    purged = await node.api.client.post("/purges", json={"digest": SUBJECT.digest})
    assert (target.digest in purged.raise_for_status().text) != is_image


async def status_of_tagging(node: ScanningNode, target: Pushable, tag: str) -> int:
    response = await node.api.node.push_manifest("app", tag, target.manifest, media_type=target.media_type)
    return response.status_code


@for_each_target
@pytest.mark.parametrize("is_stored", [False, True])
async def test_naming_rules_refuse_only_an_image(
    node: ScanningNode, target: Pushable, is_image: bool, is_stored: bool
) -> None:
    await node.push("app", target, "v2")
    await node.api.apply(ONLY_VERSIONS)
    if not is_stored:  # Only the state machine can classify a new manifest.
        target = target._replace(manifest=target.manifest + b" ")
    assert await status_of_tagging(node, target, TAG) == (403 if is_image else 201)


@pytest.mark.parametrize("spec", [{"allow": ["v*"]}, {"immutable": ["*"]}])
async def test_only_the_suffixes_of_cosign_are_exempt(node: ScanningNode, spec: dict[str, list[str]]) -> None:
    expected = {".sig": 201, ".att": 201, ".sbom": 201, ".latest": 403, ".v2.sig": 403}
    for suffix in expected:
        await node.push("app", RELEASE, TAG + suffix)
    await node.push("app", REFERRER, "v2")
    await node.api.apply(document("TagRule", "all", {"repositories": ["app"], **spec}))
    assert {suffix: await status_of_tagging(node, REFERRER, TAG + suffix) for suffix in expected} == expected


@pytest.mark.parametrize(("denied", "status"), [("sha256-*", 403), ("sha256-*.att", 201), ("*-*", 201)])
async def test_a_rule_can_deny_the_exempt_tags_by_name(node: ScanningNode, denied: str, status: int) -> None:
    await node.push("app", RELEASE, "v2")
    await node.api.apply(document("TagRule", "names", {"repositories": ["app"], "deny": [denied]}))
    assert await status_of_tagging(node, RELEASE, f"{TAG}.sig") == status


async def test_an_immutable_tag_outlives_the_subject(node: ScanningNode) -> None:
    await node.push("app", RELEASE, f"{TAG}.debug")
    (await node.api.node.client.delete(f"/v2/app/manifests/{SUBJECT.digest}")).raise_for_status()
    await node.api.apply(document("TagRule", "all", {"repositories": ["app"], "immutable": ["*"]}))
    await node.api.node.proposer.propose(ExpireManifests(clock.wall_ms() + 1000, 0))
    assert (await node.pull("app", f"{TAG}.debug")).status_code == 200


async def test_a_tag_with_the_own_digest_does_not_block_a_promotion(node: ScanningNode) -> None:
    await node.push("app", SUBJECT, TAG)
    await node.api.apply(ONLY_VERSIONS)
    promotion = {"images": [{"source": "app:v1", "target": "prod"}]}
    (await node.api.client.post("/promotions", json=promotion)).raise_for_status()
    assert (await node.pull("prod", TAG)).status_code == 404


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize("target", ["prod", f"prod:sha256-{'a' * 64}"])
async def test_naming_rules_refuse_a_promotion_and_its_dry_run(node: ScanningNode, target: str, dry_run: bool) -> None:
    if target == "prod":
        await node.push("app", RELEASE, f"{TAG}.src")
    await node.api.apply(ONLY_VERSIONS)
    promotion = {"images": [{"source": "app:v1", "target": target}], "dry_run": dry_run}
    response = await node.api.client.post("/promotions", json=promotion)
    assert response.status_code == 409
    assert "delete it at its source" in response.text


@pytest.mark.parametrize("is_undo", [False, True])
async def test_naming_rules_let_an_image_come_back_with_its_attachments(node: ScanningNode, is_undo: bool) -> None:
    await node.push("app", RELEASE, f"{TAG}.src")
    await node.api.apply(ONLY_VERSIONS)
    steps = tuple(
        RemovalStep(tag, Digest.parse(manifest.digest))
        for name, manifest in (("v1", SUBJECT), (f"{TAG}.src", RELEASE))
        for tag in (Tag(name), None)
    )
    removal = RemoveImages(
        repository=RepositoryName("app"),
        steps=steps,
        policy_version=0,
        planned_index=10**6,
        planned_ms=clock.wall_ms() + 1000,
        reason="retention",
    )
    await node.api.node.proposer.propose(removal)
    assert (await node.pull("app", f"{TAG}.src")).status_code == 404

    if is_undo:
        undo = RestoreImages(repository=removal.repository, steps=steps, reason="undo", sparse=False)
        await node.api.node.proposer.propose(undo)
    else:
        (await node.api.client.post("/rollbacks", json={"repositories": "app", "tags": "v1"})).raise_for_status()
    assert (await node.pull("app", f"{TAG}.src")).status_code == 200


async def test_an_undo_does_not_create_a_refused_tag_for_a_live_image(node: ScanningNode) -> None:
    await node.push("app", RELEASE, "v2")
    await node.api.apply(ONLY_VERSIONS)
    step = RemovalStep(Tag(f"{TAG}.src"), Digest.parse(RELEASE.digest))
    await node.api.node.proposer.propose(RestoreImages(RepositoryName("app"), (step,), "undo", sparse=False))
    assert (await node.pull("app", f"{TAG}.src")).status_code == 404
