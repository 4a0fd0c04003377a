"""A writer cannot block an admitted release by anything that it attaches or overwrites."""

from pathlib import Path

import pytest

from node.features.security.inspection.model import Evidence
from node.features.security.scanning import jobs
from node.registry.images import graph
from tests.support.access import headers_of, secured_node
from tests.support.management import document
from tests.support.security.advisories import osv_record
from tests.support.security.images import Pushable, index_of, python_image, referrer, tag_attachment
from tests.support.security.node import ScanningNode, scanning_node, speed_up
from tests.support.security.signing import SigningKey, to_json

KEY = SigningKey()
IMAGE = python_image(flask="3.0")
TRUSTED = KEY.tag_signature(IMAGE.digest)
UNTRUSTED = SigningKey().tag_signature(IMAGE.digest)
SIGNATURE = tag_attachment(IMAGE, TRUSTED)
SBOM_TYPE = "application/vnd.cyclonedx+json"
POLICY = {
    "repositories": ["prod/**"],
    "require_signature": {"public_keys": [KEY.public_pem]},
    "vulnerabilities": {},
    "blocked_digests": [python_image(other="1").digest],
}

pytestmark = pytest.mark.usefixtures("cheap_passwords")


async def test_unsigned_content_does_not_change_a_verdict(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    speed_up(monkeypatch)
    sbom = to_json({"bomFormat": "CycloneDX", "components": [{"purl": "pkg:pypi/django@1"}]})
    additions = {
        "malformed SBOM": [referrer(IMAGE, Evidence(SBOM_TYPE, {}, b"{"))],
        "appended signatures": [tag_attachment(IMAGE, TRUSTED, *[UNTRUSTED] * count) for count in (1, 2)],
        "empty list of referrers": [index_of()._replace(tag=IMAGE.digest.replace(":", "-"))],
        "copies of the signature": [referrer(IMAGE, TRUSTED, annotations={"copy": name}) for name in "abcd"],
        "parents": [index_of(IMAGE, annotations={"copy": name})._replace(children=()) for name in "abcd"],
    }
    async with secured_node(tmp_path) as secured:
        node = ScanningNode(secured.admin)
        await node.api.apply(document("AdmissionPolicy", "release", POLICY))
        async with node.controllers():
            await node.advise(osv_record("CVE-2030-1", "PyPI", "django", severity="critical"))
            for manifest in (IMAGE, SIGNATURE, referrer(IMAGE, Evidence(SBOM_TYPE, {}, sbom))):
                await node.push("prod/app", manifest)
            assert (await node.scan("prod/app", IMAGE.digest))["sbom_findings"]
            assert not await node.refusal("prod/app", IMAGE.digest)

        monkeypatch.setattr(graph, "MAX_RELATIVES", 3)
        for name, manifests in additions.items():  # No job runs, so their verifications stay pending.
            for manifest in manifests:
                await node.push("prod/app", manifest)
            assert not await node.refusal("prod/app", IMAGE.digest), name

        await node.pull("prod/app", SIGNATURE.tag, "DELETE")
        assert not (await node.api.get("/admissions/prod/app", reference=IMAGE.digest))["admitted"]


async def test_only_the_signatures_under_the_tag_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "MAX_SIGNATURES_BYTES", 10_000)
    policy = {"repositories": ["prod/**"], "require_signature": POLICY["require_signature"]}
    oversized = Evidence(TRUSTED.media_type, TRUSTED.annotations, b"x" * 10_000)
    async with scanning_node(tmp_path, monkeypatch) as node:
        await node.api.apply(document("AdmissionPolicy", "release", policy))
        for manifest in (IMAGE, tag_attachment(IMAGE, TRUSTED, oversized)):
            await node.push("prod/app", manifest)
        assert not await node.refusal("prod/app", IMAGE.digest)

        await node.pull("prod/app", SIGNATURE.tag, "DELETE")
        await node.push("prod/app", tag_attachment(IMAGE, UNTRUSTED))
        assert "no valid signature" in await node.refusal("prod/app", IMAGE.digest)


async def test_writer_can_only_append_to_a_signature_tag(tmp_path: Path) -> None:
    async with secured_node(tmp_path) as secured:
        node = ScanningNode(secured.admin)
        await node.api.apply(document("Role", "pusher", {"actions": ["pull", "push"]}))
        writer = await secured.robot("ci", "pusher", "**")
        untyped = Pushable(b'{"schemaVersion":2,"manifests":[]}', index_of().media_type)
        for manifest in (IMAGE, tag_attachment(IMAGE, UNTRUSTED), SIGNATURE, untyped):
            await node.push("prod/app", manifest)

        async def put(manifest: Pushable) -> int:
            path = f"/v2/prod/app/manifests/{manifest.tag or manifest.digest}"
            headers = {**headers_of(writer), "content-type": manifest.media_type}
            return (await secured.client.put(path, content=manifest.manifest, headers=headers)).status_code

        assert await put(tag_attachment(IMAGE, UNTRUSTED)) == 403
        assert await put(tag_attachment(IMAGE, TRUSTED, Evidence("text/plain", {}, TRUSTED.content))) == 403
        assert await put(tag_attachment(IMAGE, UNTRUSTED, TRUSTED)) == 403
        assert await put(untyped._replace(media_type="application/x-other")) == 403
        assert await put(tag_attachment(IMAGE, TRUSTED, UNTRUSTED)) == 201

        promotion = {"source": f"prod/app@{IMAGE.digest}", "target": f"prod/app:{SIGNATURE.tag}"}
        assert (await secured.call(writer, "POST", "/promotions", images=[promotion])).status_code == 403
