"""Checks that the verifier and the builders in tests/support/security/signing.py agree with the real cosign."""

from __future__ import annotations

import base64
import json
import os
import subprocess
from pathlib import Path
from typing import Any

import httpx
import pytest
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from chaos.harness.images import digest_of
from node.features.security.inspection.model import Evidence
from tests.clients.workspace import find_program
from tests.support.oci_client import push_image
from tests.support.security.signing import REPOSITORY, SIGNATURE_ANNOTATION, SigningKey, verify_layers

pytestmark = pytest.mark.slow

PREDICATE_TYPE, PREDICATE = "https://example.com/test", {"passed": True}
BUNDLE_FORMAT = "--signing-config=config.json --trusted-root=root.json"
TAG_FORMAT = "--use-signing-config=false --tlog-upload=false --new-bundle-format=false"


def comparable(layer: Evidence, repository: str) -> str:
    """Return the layer as canonical JSON, without the signatures and the repository's name."""
    document = json.loads(layer.content)
    if "payload" in (envelope := document.get("dsseEnvelope", document)):
        envelope["payload"] = json.loads(base64.b64decode(envelope["payload"]))
        envelope["signatures"] = [each | {"sig": ""} for each in envelope["signatures"]]
    annotations = {
        key: bool(value) if key == SIGNATURE_ANNOTATION else value for key, value in layer.annotations.items()
    }
    return json.dumps([layer.media_type, annotations, document], sort_keys=True).replace(repository, "")


def test_cosign_writes_what_the_builders_write(single_node: str, tmp_path: Path) -> None:
    key, program, repository = SigningKey(), find_program("cosign"), f"{single_node}/team/app"
    (tmp_path / "key.pem").write_bytes(key.private_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    (tmp_path / "predicate.json").write_text(json.dumps(PREDICATE))

    def cosign(arguments: str) -> None:
        environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "COSIGN_PASSWORD": ""}
        subprocess.run([program, *arguments.split()], cwd=tmp_path, env=environment, check=True)

    cosign("import-key-pair --key=key.pem")
    cosign("signing-config create --out=config.json")
    cosign("trusted-root create --out=root.json")
    with httpx.Client(base_url=f"http://{single_node}") as client:
        digest = digest_of(push_image(client, "1"))
        for options in (BUNDLE_FORMAT, TAG_FORMAT):
            for command in ("sign", f"attest --type={PREDICATE_TYPE} --predicate=predicate.json"):
                cosign(f"{command} --yes --key=import-cosign.key {options} {repository}@{digest}")

        def get(path: str) -> Any:
            return client.get(f"/v2/team/app/{path}", headers={"Accept": "*/*"}).raise_for_status()

        references = [each["digest"] for each in get(f"referrers/{digest}").json()["manifests"]]
        references += [f"{digest.replace(':', '-')}.{suffix}" for suffix in ("sig", "att")]
        real = [
            Evidence(layer["mediaType"], layer.get("annotations", {}), get(f"blobs/{layer['digest']}").content)
            for each in references
            for layer in get(f"manifests/{each}").json()["layers"]
        ]
    built = [key.bundle_signature(digest), key.tag_signature(digest)]
    built += [build(digest, PREDICATE_TYPE, PREDICATE) for build in (key.bundle_attestation, key.tag_attestation)]
    assert {comparable(each, repository) for each in real} == {comparable(each, REPOSITORY) for each in built}
    from_real, from_built = (verify_layers(*each, keys={"key": key.public_pem}) for each in (real, built))
    assert (len(from_real.claims), set(from_real.claims)) == (4, set(from_built.claims))
