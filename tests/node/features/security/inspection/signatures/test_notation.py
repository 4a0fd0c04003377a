"""Tests the verification of Notation envelopes with certificates that each test issues."""

from __future__ import annotations

import base64
import json
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import cbor2
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa, utils
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID as Purpose
from msgspec.structs import replace

from consensus.system import clock
from node.features.security.inspection.model import Claim, Evidence, NotationSigner
from node.features.security.inspection.signatures.trust import check_notation_signer
from tests.support.access import advance_wall_clock
from tests.support.management import document
from tests.support.security.images import image_of, referrer
from tests.support.security.node import scanning_node
from tests.support.security.signing import SigningKey, to_base64, to_json, verify_layers

pytestmark = pytest.mark.e2e

DIGEST = "sha256:" + "a" * 64
NOW = datetime.fromtimestamp(clock.wall_ms() // 1000, UTC)
SCHEME, EXPIRY, TIME, AUTHENTIC_TIME = (
    f"io.cncf.notary.{name}" for name in ("signingScheme", "expiry", "signingTime", "authenticSigningTime")
)
USAGES = "digital_signature content_commitment key_encipherment data_encipherment key_agreement key_cert_sign crl_sign"


def day(number: int) -> datetime:
    return NOW + timedelta(days=number)


def usage(*names: str) -> x509.KeyUsage:
    return x509.KeyUsage(**{name: name in names for name in (*USAGES.split(), "encipher_only", "decipher_only")})


def authority(path_length: int | None = None) -> list[x509.ExtensionType]:
    return [x509.BasicConstraints(ca=True, path_length=path_length), usage("key_cert_sign")]


def signing(*purposes: x509.ObjectIdentifier) -> list[x509.ExtensionType]:
    return [usage("digital_signature"), x509.ExtendedKeyUsage(purposes or [Purpose.CODE_SIGNING])]


def encode(content: bytes) -> str:
    return base64.urlsafe_b64encode(content).decode().rstrip("=")


class Holder:
    """A key and its certificate chain. Without an issuer, the certificate is self-signed."""

    uses_cose = False

    def __init__(
        self,
        issuer: Holder | None,
        extensions: list[x509.ExtensionType],
        name: str = "CN=ci,O=Acme",
        days: tuple[int, int] = (-10, 10),
        key: Any = None,
    ) -> None:
        self.key: Any = key or ec.generate_private_key(ec.SECP256R1())
        self.name: x509.Name = x509.Name.from_rfc4514_string(name)
        start, end = map(day, days)
        builder = x509.CertificateBuilder((issuer or self).name, self.name, self.key.public_key(), 1, start, end)
        for each in extensions:
            builder = builder.add_extension(each, critical=not isinstance(each, x509.ExtendedKeyUsage))
        certificate = builder.sign((issuer or self).key, hashes.SHA256())
        self.chain: list[x509.Certificate] = [certificate, *(issuer.chain if issuer else ())]

    def signer(self, **fields: Any) -> NotationSigner:
        return NotationSigner(certificate=self.chain[-1].public_bytes(Encoding.PEM).decode(), **fields)

    def envelope(self, changes: dict[str, object] | None = None, bits: int = 256, subject: str = DIGEST) -> Evidence:
        algorithm = f"{'PS' if isinstance(self.key, rsa.RSAPrivateKey) else 'ES'}{bits}"
        header = {"alg": algorithm, "cty": "application/vnd.cncf.notary.payload.v1+json"}
        protected = {**header, "crit": [SCHEME], SCHEME: "notary.x509", TIME: day(-2).isoformat(), **(changes or {})}
        payload = to_json({"targetArtifact": {"digest": subject}})
        chain = [certificate.public_bytes(Encoding.DER) for certificate in self.chain]

        if self.uses_cose:
            encoded = cose_header(protected)
            signature = self.sign(cbor2.dumps(["Signature1", encoded, b"", payload]), bits)
            return Evidence(
                "application/cose", {}, cbor2.dumps(cbor2.CBORTag(18, [encoded, {33: chain}, payload, signature]))
            )

        parts = encode(to_json(protected)), encode(payload)
        signature = self.sign(".".join(parts).encode(), bits)
        x5c = list(map(to_base64, chain))
        fields = {"protected": parts[0], "payload": parts[1], "header": {"x5c": x5c}, "signature": encode(signature)}
        return Evidence("application/jose+json", {}, to_json(fields))

    def sign(self, message: bytes, bits: int) -> bytes:
        digest = getattr(hashes, f"SHA{bits}")()
        if isinstance(self.key, rsa.RSAPrivateKey):
            return self.key.sign(message, padding.PSS(padding.MGF1(digest), bits // 8), digest)
        numbers = utils.decode_dss_signature(self.key.sign(message, ec.ECDSA(digest)))
        return b"".join(number.to_bytes((self.key.key_size + 7) // 8) for number in numbers)


def cose_header(jws: dict[str, Any]) -> bytes:
    algorithms = {"ES256": -7, "ES384": -35, "ES512": -36, "PS256": -37, "PS384": -38, "HS256": 5, "RS256": -257}
    header: dict[object, object] = {1: algorithms.get(jws["alg"], jws["alg"]), 2: jws["crit"], 3: jws["cty"]}
    header[SCHEME] = jws[SCHEME]
    for name in jws.keys() & {TIME, AUTHENTIC_TIME, EXPIRY}:
        header[name] = jws[name] and datetime.fromisoformat(jws[name])
    return cbor2.dumps(header, datetime_as_timestamp=True)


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
