"""Tests the verification of Notation envelopes with certificates that each test issues."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID as Purpose
from msgspec.structs import replace

from node.features.security.inspection.model import Claim, Evidence, NotationSigner
from node.features.security.inspection.signatures.trust import check_notation_signer
from tests.support.access import advance_wall_clock
from tests.support.management import document
from tests.support.security.images import image_of, referrer
from tests.support.security.node import scanning_node
from tests.support.security.notation import (
    AUTHENTIC_TIME,
    DIGEST,
    EXPIRY,
    SCHEME,
    TIME,
    Holder,
    authority,
    day,
    encode,
    signing,
    usage,
)
from tests.support.security.signing import SigningKey, to_json, verify_layers

pytestmark = pytest.mark.e2e


@pytest.fixture(params=["jws", "cose"])
def both_formats(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Holder, "uses_cose", request.param == "cose")


ROOT = Holder(None, authority(), "CN=root", (-100, 100))
LEAF = Holder(ROOT, signing())


def outcome(layer: Evidence, signer: NotationSigner | None = None) -> Claim | str:
    result = verify_layers(layer, notation={"acme": signer or ROOT.signer()})
    return result.claims[0] if result.claims else result.rejected[0]


def rejects(layer: Evidence, reason: str, signer: NotationSigner | None = None) -> bool:
    result = outcome(layer, signer)
    assert isinstance(result, str), "the envelope was accepted"
    assert reason in result
    return True


def changed(layer: Evidence, **fields: object) -> Evidence:
    return replace(layer, content=to_json(json.loads(layer.content) | fields))


@pytest.mark.usefixtures("both_formats")
def test_a_signature_expires_with_its_first_certificate_or_its_expiry() -> None:
    expected = Claim("signature", "notation", (DIGEST,), ("acme",), "CN=ci,O=Acme")
    short_lived = Holder(Holder(ROOT, authority(0), "CN=issuing", (-10, 5)), signing())
    expiring = LEAF.envelope({"crit": [SCHEME, EXPIRY], EXPIRY: day(1).isoformat()})
    for layer, days in ((LEAF.envelope(), 10), (short_lived.envelope(), 5), (expiring, 1)):
        assert outcome(layer) == replace(expected, expires_ms=int(day(days).timestamp()) * 1000)


@pytest.mark.usefixtures("both_formats")
def test_a_self_signed_signing_certificate_can_be_trusted() -> None:
    holder = Holder(None, [usage("digital_signature")])
    assert isinstance(outcome(holder.envelope(), holder.signer()), Claim)


@pytest.mark.usefixtures("both_formats")
def test_the_key_determines_the_algorithm() -> None:
    keys = [(ec.generate_private_key(ec.SECP384R1()), 384), (ec.generate_private_key(ec.SECP521R1()), 512)]
    for key, bits in (*keys, (LEAF.key, 256), (rsa.generate_private_key(65537, 2048), 256)):
        holder = Holder(ROOT, signing(), key=key)
        assert isinstance(outcome(holder.envelope(bits=bits)), Claim)
        assert rejects(holder.envelope(bits=384 if bits == 256 else 256), "algorithm")
        for name in ("none", "HS256", "RS256", None):
            assert rejects(holder.envelope({"alg": name}, bits), "algorithm")
    for weak in (rsa.generate_private_key(65537, 1024), ec.generate_private_key(ec.SECP224R1())):
        assert rejects(Holder(ROOT, signing(), key=weak).envelope(), "")


def test_changed_content_is_rejected() -> None:
    layer, other = LEAF.envelope(), json.loads(Holder(ROOT, signing()).envelope({"extra": 1}).content)
    payload = encode(to_json({"targetArtifact": {"digest": "sha256:" + "b" * 64}}))
    for key, value in (*other.items(), ("signature", "")):
        assert rejects(changed(layer, **{key: payload if key == "payload" else value}), "does not match")


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"cty": "application/json"}, "not a Notation signature"),
        ({SCHEME: "notary.other"}, "signing scheme"),
        ({"crit": []}, f"critical header {SCHEME}"),
        ({"crit": [SCHEME, "io.cncf.notary.verificationPlugin"]}, "verificationPlugin is missing or not supported"),
        ({EXPIRY: day(1).isoformat()}, f"critical header {EXPIRY}"),
        ({"crit": [SCHEME, EXPIRY], EXPIRY: day(-1).isoformat()}, "has expired"),
        ({"crit": [SCHEME, EXPIRY], EXPIRY: None}, "datetime"),
        ({TIME: None}, "datetime"),
        ({TIME: day(-11).isoformat()}, "not valid at validation time"),
    ],
)
@pytest.mark.usefixtures("both_formats")
def test_invalid_headers(changes: dict[str, object], reason: str) -> None:
    assert rejects(LEAF.envelope(changes), reason)


@pytest.mark.usefixtures("both_formats")
def test_certificates_must_be_valid_now() -> None:
    assert rejects(Holder(ROOT, signing(), days=(-10, -1)).envelope(), "has expired")
    assert rejects(Holder(Holder(ROOT, authority(), "CN=issuing", (-10, -1)), signing()).envelope(), "has expired")
    assert rejects(Holder(ROOT, signing(), days=(1, 10)).envelope({TIME: day(2).isoformat()}), "not valid yet")


@pytest.mark.usefixtures("both_formats")
def test_only_a_signing_authority_is_trusted_with_the_signing_time() -> None:
    expired, service = Holder(ROOT, signing(), days=(-10, -5)), ROOT.signer(signing_authority=True)
    header = {SCHEME: "notary.x509.signingAuthority", "crit": [SCHEME, AUTHENTIC_TIME]}
    backdated = expired.envelope({**header, AUTHENTIC_TIME: day(-6).isoformat()})
    assert outcome(backdated, service) == Claim("signature", "notation", (DIGEST,), ("acme",), "CN=ci,O=Acme")
    assert rejects(backdated, "signing_authority")
    assert rejects(expired.envelope({**header, AUTHENTIC_TIME: day(-4).isoformat()}), "not valid", service)
    assert rejects(LEAF.envelope(), "signing_authority", service)


@pytest.mark.usefixtures("both_formats")
def test_the_chain_must_lead_to_the_trusted_root() -> None:
    impostor = Holder(Holder(None, authority(), "CN=root"), signing())
    assert rejects(impostor.envelope(), "does not end in a trusted root")
    for chain in ([impostor.chain[0], *ROOT.chain], [*impostor.chain, *ROOT.chain]):
        impostor.chain = chain
        assert rejects(impostor.envelope(), "validation failed")


@pytest.mark.parametrize(
    "issuer",
    [
        Holder(ROOT, signing(), "CN=leaf"),
        Holder(ROOT, [x509.BasicConstraints(ca=False, path_length=None), usage("key_cert_sign")], "CN=not a CA"),
        Holder(ROOT, [authority()[0], usage("digital_signature")], "CN=may not sign certificates"),
        Holder(Holder(ROOT, authority(0), "CN=last CA"), authority(), "CN=too deep"),
        Holder(None, signing(), "CN=trusted leaf"),
    ],
    ids=lambda holder: holder.name.rfc4514_string(),
)
@pytest.mark.usefixtures("both_formats")
def test_only_a_certificate_authority_issues_certificates(issuer: Holder) -> None:
    assert rejects(Holder(issuer, signing()).envelope(), "validation failed", issuer.signer())


@pytest.mark.parametrize(
    "extensions",
    [
        signing(Purpose.SERVER_AUTH),
        signing(Purpose.OCSP_SIGNING),
        signing(Purpose.CODE_SIGNING, Purpose.CLIENT_AUTH),
        signing(Purpose.CODE_SIGNING, Purpose.ANY_EXTENDED_KEY_USAGE),
        [usage("digital_signature", "key_encipherment")],
        [usage("content_commitment")],
        [*signing(), authority()[0]],
        signing()[1:],
    ],
)
@pytest.mark.usefixtures("both_formats")
def test_the_signing_certificate_must_be_for_code(extensions: list[x509.ExtensionType]) -> None:
    assert rejects(Holder(ROOT, extensions).envelope(), "")


@pytest.mark.usefixtures("both_formats")
def test_subjects() -> None:
    subjects = ("", "O=Acme", "CN=ci, O=Acme", "O=Acme,CN=ci", "O=Acm", "O=Acme,OU=ci", "CN=root", "nonsense")
    signers = {each: ROOT.signer(subject=each) for each in subjects} | {"broken": NotationSigner(certificate="x")}
    assert verify_layers(LEAF.envelope(), notation=signers).claims[0].signers == tuple(sorted(subjects[:4]))
    for name in (r"CN=x\,O\=Acme", "O=Acme,O=Evil"):
        assert rejects(Holder(ROOT, signing(), name).envelope(), "is not trusted", ROOT.signer(subject="O=Acme"))


def test_a_signer_needs_root_certificates_and_a_valid_subject() -> None:
    pem = ROOT.signer().certificate
    assert len(check_notation_signer(NotationSigner(certificate=pem * 2))[0]) == 2
    for text in ("x", LEAF.chain[0].public_bytes(Encoding.PEM).decode(), pem + SigningKey().public_pem):
        with pytest.raises(ValueError, match="must be a root"):
            check_notation_signer(NotationSigner(certificate=text))
    for subject in ("Acme", "C=Germany", "O=Acme,"):
        with pytest.raises(ValueError, match="list of attributes"):
            check_notation_signer(ROOT.signer(subject=subject))


@pytest.mark.parametrize(("days", "reason"), [(50, "has expired"), (-50, "not valid yet")])
async def test_rejection_under_a_wrong_clock_ends_with_its_correction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, days: int, reason: str
) -> None:
    image = image_of()
    spec = {
        "repositories": ["prod/**"],
        "require_signature": {"notation": [{"certificate": ROOT.signer().certificate}]},
    }
    async with scanning_node(tmp_path, monkeypatch) as node:
        await node.api.apply(document("AdmissionPolicy", "signed", spec))
        await node.push("prod/app", image, "v1")
        with pytest.MonkeyPatch.context() as patch:
            advance_wall_clock(patch, days * 86400)
            await node.push("prod/app", referrer(image, LEAF.envelope(subject=image.digest)))
            assert reason in await node.refusal("prod/app", "v1")
        assert not await node.refusal("prod/app", "v1")


async def test_rejection_under_a_wrong_clock_also_ends_next_to_a_valid_signature(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    image = image_of()
    key = SigningKey()
    signers = {"public_keys": [key.public_pem], "notation": [{"certificate": ROOT.signer().certificate}]}
    attestation = key.bundle_attestation(image.digest, "https://slsa.dev/provenance/v1", {})
    async with scanning_node(tmp_path, monkeypatch) as node:
        await node.api.apply(document("AdmissionPolicy", "a", {"repositories": ["app"], "require_signature": signers}))
        await node.push("app", image, "v1")
        with pytest.MonkeyPatch.context() as patch:
            advance_wall_clock(patch, 50 * 86400)
            await node.push("app", referrer(image, attestation, LEAF.envelope(subject=image.digest)))
            assert "but no signature" in await node.refusal("app", "v1")
        assert not await node.refusal("app", "v1")
