"""Charts, models and build caches under admission policies."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from chaos.harness.images import build_index, descriptor_of
from node.registry.images.manifests import may_be_image_config
from tests.support.access import SecuredNode, secured_node
from tests.support.management import document
from tests.support.security.advisories import osv_record
from tests.support.security.artifacts import CACHE_CONFIG, known_artifacts
from tests.support.security.disguises import labeled
from tests.support.security.images import INDEX, Pushable, index_of, python_image
from tests.support.security.node import ScanningNode, scanning_node, speed_up
from tests.support.security.signing import SigningKey

VULNERABLE = python_image(flask="1.0")
ARTIFACTS = known_artifacts(b"{}", VULNERABLE.blobs[1])
WITH_ROOTFS = known_artifacts(b'{"RootFS":{}}', VULNERABLE.blobs[1])


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        (b'{"name":"rootfs","annotations":{"rootfs":"x"}}', False),
        (b'{"rootfs":null}', True),
        (b'{"ROOTFS":{}}', True),
        (rb'{"r\u006fotf\u017f":{}}', True),
        (b'{} {"rootfs":{}}', True),
        (b"[]", True),
        (b"", True),
    ],
)
def test_config_with_a_rootfs_in_any_spelling_may_be_an_image(config: bytes, expected: bool) -> None:
    assert may_be_image_config(config) == expected


async def test_vulnerability_rules_do_not_apply(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with scanning_node(tmp_path, monkeypatch) as node:
        await node.advise(osv_record("PYSEC-1", "PyPI", "flask", severity="critical"))
        await node.api.apply(document("AdmissionPolicy", "safe", {"repositories": ["**"], "vulnerabilities": {}}))
        for name, artifact in ARTIFACTS.items():
            await node.push("app", artifact, name)
            assert await node.refusal("app", name) == "", name
            assert (await node.report("app", name))["status"] == "not_applicable"
        (tag,) = await node.api.items("/verdicts/app", digests=ARTIFACTS["chart"].digest)
        assert tag["scan"] == "not_applicable"

        for name in ("chart", "cache-index"):
            assert "has a rootfs" in await node.refusal("app", await node.push("app", WITH_ROOTFS[name]))
        mixed = await node.push("app", index_of(ARTIFACTS["chart"], VULNERABLE))
        assert "PYSEC-1" in await node.refusal("app", mixed)


async def test_allowing_what_is_not_covered_admits_files_but_no_image_with_the_label_of_a_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = labeled(b"{}", [b"<html>"], "application/vnd.oci.image.layer.v1.tar", "application/vnd.oci.empty.v1+json")
    policy = {"repositories": ["loose"], "vulnerabilities": {"not_covered": "allow"}}
    async with scanning_node(tmp_path, monkeypatch) as node:
        await node.advise(osv_record("PYSEC-1", "PyPI", "flask", severity="critical"))
        await node.api.apply(document("AdmissionPolicy", "loose", policy))
        assert await node.refusal("loose", await node.push("loose", files)) == ""
        assert (await node.report("loose", files.digest))["not_covered"] == ["the artifact is not a container image"]
        assert "is not a build cache" in await node.refusal("loose", await node.push("loose", WITH_ROOTFS["cache"]))


@pytest.fixture
async def secured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SecuredNode]:
    speed_up(monkeypatch)
    async with secured_node(tmp_path) as node:
        yield node


async def test_only_a_writer_reads_an_unsigned_build_cache(secured: SecuredNode) -> None:
    signed = {"repositories": ["**"], "require_signature": {"public_keys": [SigningKey().public_pem]}}
    await secured.admin.apply(document("AdmissionPolicy", "signed", signed))
    writer = await secured.bearer(await secured.robot("writer", "writer"), "repository:app:pull")
    reader = await secured.bearer(await secured.robot("reader", "reader"), "repository:app:pull")
    entries = [VULNERABLE.descriptor, descriptor_of(b"{}", CACHE_CONFIG)]
    cache_with_image = Pushable(build_index(entries), INDEX, (b"{}",), (VULNERABLE,))

    node = ScanningNode(secured.admin)
    async with node.controllers():
        for manifest, writer_status in (
            (ARTIFACTS["cache"], 200),
            (ARTIFACTS["cache-index"], 200),
            (ARTIFACTS["chart"], 403),
            (WITH_ROOTFS["cache"], 403),
            (cache_with_image, 403),
        ):
            path = f"/v2/app/manifests/{await node.push('app', manifest)}"
            assert (await secured.client.get(path, headers=writer)).status_code == writer_status
            assert (await secured.client.get(path, headers=reader)).status_code == 403

        blocked = {"blocked_digests": [ARTIFACTS["cache"].digest]}
        await secured.admin.apply(document("AdmissionPolicy", "signed", signed | blocked))
        response = await secured.client.get(f"/v2/app/manifests/{ARTIFACTS['cache'].digest}", headers=writer)
        assert response.status_code == 403
