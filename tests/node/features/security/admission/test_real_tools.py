"""The signatures and attestations of real tools admit their images, and can be pulled right after their push.

`real_tools.json` has the repositories that these programs wrote, each with one image under the tag v1:

- BuildKit 0.33.0 with `attest:provenance=mode=max`, with and without `oci-artifact`.
- cosign 3.0.4 with `sign` and `attest` in both formats, and with `attach sbom`.
- notation-go 1.3.2 with a JWS and a COSE envelope, through the referrers API and the referrers tag schema.
"""

import json
from base64 import b64decode
from pathlib import Path

import pytest

from tests.support.management import document
from tests.support.security.advisories import osv_record
from tests.support.security.images import Pushable
from tests.support.security.node import scanning_node

pytestmark = pytest.mark.e2e

RECORDED = json.loads(Path(__file__).with_name("real_tools.json").read_text())


@pytest.mark.parametrize("name", RECORDED["repositories"])
async def test_every_manifest_is_served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    repository = RECORDED["repositories"][name]
    policy = {
        "repositories": [name],
        "require_signature": RECORDED["signers"],
        "vulnerabilities": {"not_covered": "allow"},
        "expression": 'image.type in ["image", "index"]',
    }
    async with scanning_node(tmp_path, monkeypatch) as node:
        await node.advise(osv_record("CVE-2030-0001", "PyPI", "flask", fixed="2.0", severity="critical"))
        await node.api.apply(document("AdmissionPolicy", "strict", policy))
        for blob in repository["blobs"]:
            await node.api.node.push_blob(name, b64decode(blob))
        for manifest in repository["manifests"]:
            await node.push(name, Pushable(manifest["text"].encode(), manifest["media_type"]), manifest["reference"])

        for manifest in repository["manifests"]:
            assert not await node.refusal(name, manifest["reference"])
