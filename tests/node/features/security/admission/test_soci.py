"""SOCI indexes under admission policies."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from consensus.model.manifest import DOCKER_MANIFEST
from tests.support.management import document
from tests.support.security.advisories import osv_record
from tests.support.security.disguises import OCI_LAYER, STATEMENT, config_of, labeled
from tests.support.security.images import Pushable, index_of, python_image, referrer
from tests.support.security.node import ScanningNode, scanning_node
from tests.support.security.signing import IN_TOTO, SigningKey
from tests.support.security.soci import SOCI_V1, SOCI_V2, ZTOC, soci_v1, soci_v2

CLEAN = python_image(flask="3.0")
VULNERABLE = python_image(flask="1.0")
KEY = SigningKey()
SIGNERS = {"public_keys": [KEY.public_pem]}


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ScanningNode]:
    async with scanning_node(tmp_path, monkeypatch) as node:
        yield node


async def require(node: ScanningNode, **rules: object) -> None:
    await node.api.apply(document("AdmissionPolicy", "rules", {"repositories": ["app"], **rules}))


async def deny_old_flask(node: ScanningNode) -> None:
    await node.advise(osv_record("PYSEC-1", "PyPI", "flask", severity="critical", fixed="2.0"))
    await require(node, vulnerabilities={})


async def refusal(node: ScanningNode, manifest: Pushable) -> str:
    return await node.refusal("app", await node.push("app", manifest))


async def sign(node: ScanningNode, manifest: Pushable, repository: str = "app") -> None:
    await node.push(repository, manifest)
    await node.push(repository, referrer(manifest, KEY.bundle_signature(manifest.digest)))


async def test_a_soci_index_shares_the_scan_of_its_image(node: ScanningNode) -> None:
    await deny_old_flask(node)
    clean, vulnerable = soci_v2(CLEAN), soci_v2(VULNERABLE)
    for manifest in (clean, *clean.children, CLEAN, soci_v1(CLEAN)):
        assert await refusal(node, manifest) == ""
    report = await node.report("app", clean.digest)
    assert (report["status"], report["packages"], report["not_covered"]) == ("completed", 1, [])

    for manifest in (vulnerable, *vulnerable.children, VULNERABLE, soci_v1(VULNERABLE)):
        assert "PYSEC-1" in await refusal(node, manifest)

    both = index_of(*clean.children, *vulnerable.children)
    assert "PYSEC-1" in await refusal(node, both)
    assert await refusal(node, clean.children[1]) == ""
    assert f"its image {vulnerable.children[0].digest[:19]} is refused" in await refusal(node, vulnerable.children[1])


@pytest.mark.e2e
async def test_the_label_of_a_soci_index_admits_nothing_else(node: ScanningNode) -> None:
    await deny_old_flask(node)
    await node.push("app", CLEAN)
    layers = [VULNERABLE.blobs[1]]
    config = config_of(*layers)
    subject = CLEAN.descriptor
    for disguise, reason in (
        (labeled(config, layers, OCI_LAYER, SOCI_V2), "PYSEC-1"),
        (labeled(b"{}", layers, OCI_LAYER, SOCI_V1, subject=subject), "PYSEC-1"),
        (labeled(config, layers, ZTOC, SOCI_V2, mediaType=DOCKER_MANIFEST), "PYSEC-1"),
        (labeled(config, layers, ZTOC, artifactType=SOCI_V1, subject=subject), "PYSEC-1"),
        (labeled(config, layers, ZTOC, SOCI_V1, subject=subject), "not a container image"),
        (labeled(b"{}", layers, "application/x-tar", SOCI_V2), "not a container image"),
    ):
        assert reason in await refusal(node, index_of(CLEAN, disguise))
        assert reason in await refusal(node, disguise)

    without_image = soci_v2(VULNERABLE).children[1]
    for manifest in (without_image, index_of(without_image), soci_v1(VULNERABLE)):
        assert "not a container image" in await refusal(node, manifest)


@pytest.mark.parametrize("signed", ["index", "image"])
async def test_a_signature_covers_the_soci_index_that_its_image_names(node: ScanningNode, signed: str) -> None:
    await require(node, require_signature=SIGNERS)
    index = soci_v2(CLEAN)
    image, soci_index = index.children
    assert "not signed" in await refusal(node, index)
    assert "not signed" in await refusal(node, soci_index)

    await sign(node, index if signed == "index" else image)
    assert await refusal(node, soci_index) == ""

    forged = soci_v2(CLEAN, b"forged")
    for parent in (forged, index_of(image, forged.children[1])):
        assert "not signed" in await refusal(node, parent)
        assert "not signed" in await refusal(node, forged.children[1])
    assert "not signed" in await refusal(node, soci_v1(image))


async def test_a_soci_index_that_is_a_referrer_needs_its_own_signature(node: ScanningNode) -> None:
    await require(node, require_signature=SIGNERS)
    await node.push("app", CLEAN)
    await sign(node, soci_v1(CLEAN))
    assert f"its image {CLEAN.digest[:19]} is refused" in await refusal(node, soci_v1(CLEAN))

    await sign(node, CLEAN)
    assert "not signed" in await refusal(node, soci_v1(CLEAN, b"forged"))
    assert await refusal(node, soci_v1(CLEAN)) == ""
    assert await refusal(node, CLEAN) == ""

    posing_as_attestation = labeled(b"{}", [STATEMENT], IN_TOTO, SOCI_V1, subject=CLEAN.descriptor)
    assert "not signed" in await refusal(node, posing_as_attestation)


async def test_provenance_and_expressions_apply_to_the_image(node: ScanningNode) -> None:
    await require(node, require_provenance=SIGNERS, expression='image.type in ["image", "index"]')
    index = soci_v2(CLEAN)
    image, soci_index = index.children
    await node.push("app", index)
    await node.push("app", referrer(image, KEY.bundle_attestation(image.digest, "https://slsa.dev/provenance/v1", {})))
    assert await refusal(node, index) == ""
    assert await refusal(node, soci_index) == ""

    forged = soci_v2(CLEAN, b"forged").children[1]
    for manifest in (index_of(image, forged), forged, soci_v1(image)):
        assert "no SLSA provenance" in await refusal(node, manifest)


async def test_blocking_a_build_spares_another_with_the_same_soci_index(node: ScanningNode) -> None:
    old, new = soci_v2(python_image(flask="3.0", app="1")), soci_v2(python_image(flask="3.0", app="2"))
    soci_index = old.children[1]
    assert soci_index == new.children[1]
    await require(node, blocked_digests=[old.digest])
    for manifest in (old, soci_index, soci_v1(old.children[0])):
        assert f"{old.digest} is blocked" in await refusal(node, manifest)

    assert await refusal(node, new) == ""
    assert await refusal(node, soci_index) == ""

    await require(node, blocked_digests=[soci_index.digest])
    for manifest in (new, soci_index):
        assert f"{soci_index.digest} is blocked" in await refusal(node, manifest)


async def test_a_promotion_copies_only_the_signed_soci_indexes(node: ScanningNode) -> None:
    await require(node, require_signature=SIGNERS)
    index = soci_v2(CLEAN)
    image, named = index.children
    signed, forged = soci_v1(image), soci_v1(image, b"forged")
    await sign(node, index, "staging")
    await sign(node, signed, "staging")
    await node.push("staging", forged)

    await node.api.post("/promotions", images=[{"source": f"staging@{index.digest}", "target": "app:v1"}])
    statuses = [(await node.pull("app", manifest.digest)).status_code for manifest in (index, named, signed, forged)]
    assert statuses == [200, 200, 200, 404]
