"""Admission and tag rules together with promotions, sparse indexes, and headers or names that a client chose."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from node.features.lifecycle.promotion import api as promotion_api
from tests.support.management import document, managed_node
from tests.support.security.images import image_of, index_of, referrer
from tests.support.security.node import ScanningNode, scanning_node
from tests.support.security.signing import SigningKey

pytestmark = pytest.mark.e2e

KEY = SigningKey()
SIGNED = {"require_signature": {"public_keys": [KEY.public_pem]}}
NO_DEBUG = {"expression": '!("debug" in image.annotations)'}
GOOD = image_of(b"good")
DEBUG = image_of(b"debug", annotations={"debug": "true"})
DIGEST_TAG = GOOD.digest.replace(":", "-")
PROMOTION = {"images": [{"source": "staging/app:v1", "target": "prod/app"}]}


def policy(repository: str, rule: dict[str, Any]) -> dict[str, Any]:
    return document("AdmissionPolicy", "policy", {"repositories": [repository], **rule})


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ScanningNode]:
    async with scanning_node(tmp_path, monkeypatch) as node:
        yield node


async def test_expression_refuses_an_index_whose_platform_is_only_a_blob(node: ScanningNode) -> None:
    await node.api.apply(policy("app", NO_DEBUG))
    await node.api.node.push_blob("app", DEBUG.manifest)
    index = index_of(DEBUG)
    disguised = index.manifest.replace(DEBUG.media_type.encode(), b"application/octet-stream")
    (await node.api.node.push_manifest("app", "v1", disguised, media_type=index.media_type)).raise_for_status()
    assert "is not a manifest in this repository" in await node.refusal("app", "v1")


@pytest.mark.parametrize("repository", ["staging/app", "prod/app"])
async def test_promotion_leaves_out_blocked_attachments(node: ScanningNode, repository: str) -> None:
    subject = {"mediaType": GOOD.media_type, "digest": GOOD.digest, "size": len(GOOD.manifest)}
    signature = referrer(GOOD, KEY.bundle_signature(GOOD.digest))
    unsigned = image_of(b"unsigned", subject=subject)
    await node.api.apply(policy(repository, SIGNED))
    for manifest, tag in ((GOOD, "v1"), (signature, ""), (unsigned, ""), (DEBUG, f"{DIGEST_TAG}.sbom")):
        await node.push("staging/app", manifest, tag)

    response = await node.api.client.post("/promotions", json=PROMOTION)

    for reference in (unsigned.digest, DEBUG.digest, f"{DIGEST_TAG}.sbom"):
        assert (await node.pull("prod/app", reference)).status_code == 404
    assert not await node.refusal("prod/app", "v1")
    assert not await node.refusal("prod/app", signature.digest)
    (promoted,) = response.json()["images"]
    assert promoted["attachments"] == 1
    assert ["is left out" in warning for warning in promoted["warnings"]] == [True, True]


@pytest.mark.parametrize("has_blocked_attachment", [False, True])
async def test_promotion_checks_an_attachment_that_arrives_after_its_check(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch, has_blocked_attachment: bool
) -> None:
    await node.api.apply(policy("staging/app", NO_DEBUG))
    await node.push("staging/app", GOOD, "v1")
    if has_blocked_attachment:
        await node.push("staging/app", image_of(b"early", annotations={"debug": "true"}), f"{DIGEST_TAG}.att")
    check = promotion_api._blocked_attachments

    async def check_and_attach(*arguments: Any) -> object:
        blocked = await check(*arguments)
        await node.push("staging/app", DEBUG, f"{DIGEST_TAG}.sbom")
        return blocked

    monkeypatch.setattr(promotion_api, "_blocked_attachments", check_and_attach)
    await node.api.post("/promotions", **PROMOTION)

    assert (await node.pull("prod/app", DEBUG.digest)).status_code == 404
    assert not await node.refusal("prod/app", "v1")


async def test_tag_with_the_digest_of_its_own_image_is_immutable(tmp_path: Path) -> None:
    async with managed_node(tmp_path) as api:
        await api.apply(document("TagRule", "all", {"repositories": ["app"], "immutable": ["*"]}))
        await ScanningNode(api).push("app", GOOD, DIGEST_TAG)
        await ScanningNode(api).push("app", DEBUG)
        for response in (
            await api.node.push_manifest("app", DIGEST_TAG, DEBUG.manifest, media_type=DEBUG.media_type),
            await api.node.client.delete(f"/v2/app/manifests/{DIGEST_TAG}"),
            await api.node.client.delete(f"/v2/app/manifests/{GOOD.digest}"),
        ):
            assert "is immutable" in response.text
