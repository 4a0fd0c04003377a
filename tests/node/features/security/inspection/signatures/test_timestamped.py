"""Tests keyless signatures under a trust root without logs, such as GitHub's for private repositories."""

from __future__ import annotations

import json
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography.x509.oid import ExtendedKeyUsageOID
from sigstore._utils import read_embedded

from consensus.state.commands.cluster import RaiseClusterVersion
from consensus.version import OUTSIDE_SERVICES_VERSION
from node.features.security.inspection.model import VERIFY, Evidence, KeylessSigner, TrustedSigners, VerifyRequest
from node.features.security.inspection.sandbox import ProcessLimits
from tests.support.management import document
from tests.support.security.github import ISSUER, SIGNED_AT, WORKFLOW, PrivateSigstore
from tests.support.security.images import python_image, referrer
from tests.support.security.node import scanning_node
from tests.support.security.signing import BUNDLE, to_json, verify_layers

GITHUB = PrivateSigstore()
IMAGE = python_image(flask="3.0")
PROVENANCE = GITHUB.provenance(IMAGE.digest)
SIGNER = {"issuer": ISSUER, "identity": "https://github.com/acme/**", "trusted_root": GITHUB.trusted_root()}
NO_TIMESTAMP = "has no timestamp from an authority of the trust root"


def rejection(layer: Evidence = PROVENANCE, **signer: str) -> str:
    result = verify_layers(layer, keyless={"github": KeylessSigner(**SIGNER | signer)})
    assert result.claims == ()
    return result.rejected[0]


def with_part(*path: str, value: object) -> Evidence:
    bundle = json.loads(PROVENANCE.content)
    bundle[path[0]][path[1]] = value
    return Evidence(BUNDLE, {}, to_json(bundle))


@pytest.mark.e2e
async def test_provenance_is_verified_in_the_sandbox(tmp_path: Path) -> None:
    request = VerifyRequest((PROVENANCE,), IMAGE.digest, TrustedSigners(keyless={"github": KeylessSigner(**SIGNER)}))
    (claim,) = (await VERIFY.run(request, tmp_path, ProcessLimits())).claims
    assert (claim.type, claim.subjects, claim.identity) == ("provenance", (IMAGE.digest,), f"{WORKFLOW} ({ISSUER})")


def test_the_certificate_must_be_trusted() -> None:
    assert "is not trusted" in rejection(identity="https://github.com/other/**")
    assert "OIDCIssuer does not match" in rejection(issuer="https://accounts.google.com")
    assert "certificate chain" in rejection(PrivateSigstore().provenance(IMAGE.digest, timestamper=GITHUB))
    assert "not for signing code" in rejection(GITHUB.provenance(IMAGE.digest, purpose=ExtendedKeyUsageOID.CLIENT_AUTH))


def test_the_signature_needs_a_trusted_timestamp_from_the_lifetime_of_its_certificate() -> None:
    assert NO_TIMESTAMP in rejection(with_part("verificationMaterial", "timestampVerificationData", value={}))
    assert NO_TIMESTAMP in rejection(GITHUB.provenance(IMAGE.digest, timestamper=PrivateSigstore()))
    assert "certificate chain" in rejection(GITHUB.provenance(IMAGE.digest, time=SIGNED_AT + timedelta(minutes=11)))


@pytest.mark.parametrize(
    ("part", "reason"), [("certificateAuthorities", "was valid at the time"), ("timestampAuthorities", NO_TIMESTAMP)]
)
def test_a_retired_authority_does_not_count(part: str, reason: str) -> None:
    (authority,) = json.loads(GITHUB.trusted_root())[part]
    authority["validFor"]["end"] = "2025-02-01T00:00:00Z"
    assert reason in rejection(trusted_root=GITHUB.trusted_root(**{part: [authority]}))


def test_parts_of_another_bundle_are_rejected() -> None:
    own = json.loads(PROVENANCE.content)
    other = json.loads(GITHUB.provenance("sha256:" + "b" * 64).content)
    for outer, inner, reason in (
        ("verificationMaterial", "timestampVerificationData", NO_TIMESTAMP),
        ("verificationMaterial", "certificate", "not made with a trusted key"),
        ("dsseEnvelope", "payload", "not made with a trusted key"),
    ):
        assert reason in rejection(with_part(outer, inner, value=other[outer][inner]))

    signatures = own["dsseEnvelope"]["signatures"] + other["dsseEnvelope"]["signatures"]
    assert "exactly one signature" in rejection(with_part("dsseEnvelope", "signatures", value=signatures))


def test_a_root_with_logs_still_requires_a_log_entry() -> None:
    public = json.loads(read_embedded("trusted_root.json", "https://tuf-repo-cdn.sigstore.dev"))
    for root in ("", GITHUB.trusted_root(tlogs=public["tlogs"], ctlogs=public["ctlogs"])):
        assert "has no transparency log entry" in rejection(trusted_root=root)


async def test_a_policy_accepts_such_a_root_once_every_member_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rule: dict[str, Any] = {"keyless": [SIGNER], "sources": ["https://github.com/acme/app"]}
    policy = document("AdmissionPolicy", "built", {"repositories": ["app"], "require_provenance": rule})
    vex_source = document("VexSource", "ci", {"repositories": ["app"], "signers": {"keyless": [SIGNER]}})
    async with scanning_node(tmp_path, monkeypatch, is_upgraded=False) as node:
        for resource in (policy, vex_source):
            response = await node.api.client.post("/apply", json={"resources": [resource]})
            assert f"this value of trusted_root needs cluster version {OUTSIDE_SERVICES_VERSION}" in response.text

        await node.api.node.proposer.propose(RaiseClusterVersion(OUTSIDE_SERVICES_VERSION))
        await node.api.apply(policy, vex_source)
        assert "no SLSA provenance" in await node.refusal("app", await node.push("app", IMAGE))
        await node.push("app", referrer(IMAGE, PROVENANCE))
        assert await node.refusal("app", IMAGE.digest) == ""
