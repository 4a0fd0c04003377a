"""Tests the verification of cosign's formats with keys. tests/security/test_vectors.py covers keyless signatures."""

from __future__ import annotations

import base64
import hashlib
import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from msgspec.structs import replace

from node.features.security.inspection.model import (
    VERIFY,
    Claim,
    Evidence,
    KeylessSigner,
    TrustedSigners,
    VerifyRequest,
    VexStatement,
)
from node.features.security.inspection.sandbox import ProcessLimits
from tests.support.security.signing import (
    BUNDLE,
    DSSE_ENVELOPE,
    SIGNATURE_ANNOTATION,
    SIGNATURE_PREDICATE,
    SIMPLE_SIGNING,
    Ed25519phKey,
    SigningKey,
    in_toto_statement,
    to_base64,
    to_json,
    verify_layers,
)

MANIFEST = b'{"schemaVersion":2}'
DIGEST, OTHER_DIGEST = f"sha256:{hashlib.sha256(MANIFEST).hexdigest()}", "sha256:" + "b" * 64
KEY, OTHER_KEY = SigningKey(), SigningKey()
TRUSTED = {"ci": KEY.public_pem}
SBOM, OPENVEX = "https://cyclonedx.org/bom", "https://openvex.dev/ns"
BUILDERS: dict[str, Callable[[SigningKey, str], Evidence]] = {
    "cosign-tag signature": SigningKey.tag_signature,
    "sigstore-bundle signature": SigningKey.bundle_signature,
    "cosign-tag attestation": lambda key, digest: key.tag_attestation(digest, SBOM, {}),
    "sigstore-bundle attestation": lambda key, digest: key.bundle_attestation(digest, SBOM, {}),
}


class KeyOfType(SigningKey):
    def __init__(self, private_key: Any, *parameters: object) -> None:
        self.private_key, self._parameters = private_key, parameters

    def sign(self, message: bytes) -> bytes:
        return bytes(self.private_key.sign(message, *self._parameters))


def only_claim(layer: Evidence) -> Claim:
    result = verify_layers(layer, keys=TRUSTED)
    assert (len(result.claims), result.rejected) == (1, ())
    return result.claims[0]


def reason(layer: Evidence, subject: str = "") -> str:
    result = verify_layers(layer, subject=subject, keys=TRUSTED)
    assert (result.claims, len(result.rejected)) == ((), 1)
    return result.rejected[0]


def message_signature(key: SigningKey, message: bytes = MANIFEST) -> Evidence:
    return key.bundle(messageSignature={"signature": to_base64(key.sign(message))})


def vex_document(count: int, justification: str = "") -> dict[str, Any]:
    statement = {"status": "not_affected", "justification": justification}
    return {"@context": OPENVEX, "statements": [{"vulnerability": f"CVE-{n}", **statement} for n in range(count)]}


@pytest.mark.parametrize("name", BUILDERS)
def test_a_claim_lists_every_signer_that_accepts_it(name: str) -> None:
    keys = {"broken": "not a key", "other": OTHER_KEY.public_pem, "copy": KEY.public_pem, **TRUSTED}
    (claim,) = verify_layers(BUILDERS[name](KEY, DIGEST), subject=OTHER_DIGEST, keys=keys).claims
    assert (f"{claim.format} {claim.type}", claim.subjects, claim.signers) == (name, (DIGEST,), ("ci", "copy"))
    der = base64.b64decode("".join(KEY.public_pem.splitlines()[1:-1]))
    assert (claim.identity, claim.expires_ms) == (f"key sha256:{hashlib.sha256(der).hexdigest()}", 0)


@pytest.mark.parametrize("name", BUILDERS)
def test_another_key_is_rejected(name: str) -> None:
    assert reason(BUILDERS[name](OTHER_KEY, DIGEST)) == "layer 1: the signature was not made with a trusted key"


@pytest.mark.parametrize("name", BUILDERS)
def test_a_signature_does_not_fit_another_payload(name: str) -> None:
    signed, other = BUILDERS[name](KEY, DIGEST), BUILDERS[name](KEY, OTHER_DIGEST)
    first, second = json.loads(signed.content), json.loads(other.content)
    if name != "cosign-tag signature":
        second.get("dsseEnvelope", second)["signatures"] = first.get("dsseEnvelope", first)["signatures"]
    assert "not made with a trusted key" in reason(replace(signed, content=to_json(second)))


def test_other_key_types() -> None:
    keys = {
        "p384": KeyOfType(ec.generate_private_key(ec.SECP384R1()), ec.ECDSA(hashes.SHA384())),
        "p384 with sha256": KeyOfType(ec.generate_private_key(ec.SECP384R1()), ec.ECDSA(hashes.SHA256())),
        "p521": KeyOfType(ec.generate_private_key(ec.SECP521R1()), ec.ECDSA(hashes.SHA512())),
        "rsa": KeyOfType(rsa.generate_private_key(65537, 2048), padding.PKCS1v15(), hashes.SHA256()),
        "ed25519": KeyOfType(ed25519.Ed25519PrivateKey.generate()),
        "ed25519ph": Ed25519phKey(),
        "sha1": KeyOfType(ec.generate_private_key(ec.SECP256R1()), ec.ECDSA(hashes.SHA1())),
        "short rsa": KeyOfType(rsa.generate_private_key(65537, 1024), padding.PKCS1v15(), hashes.SHA256()),
    }

    def accepted(build: Callable[[SigningKey], Evidence]) -> set[tuple[str, ...]]:
        pems = {name: key.public_pem for name, key in keys.items()}
        return {each.signers for each in verify_layers(*map(build, keys.values()), subject=DIGEST, keys=pems).claims}

    strong = {(name,) for name in list(keys)[:6]}
    assert accepted(lambda key: key.bundle_signature(DIGEST)) == strong
    assert accepted(lambda key: key.tag_signature(DIGEST)) == strong
    assert accepted(message_signature) == {("p384 with sha256",), ("rsa",)}
    assert not accepted(lambda key: message_signature(key, hashlib.sha256(MANIFEST).digest()))


def test_an_ed25519ph_signature_must_be_whole_and_for_its_payload() -> None:
    key = Ed25519phKey()
    layer = key.tag_signature(DIGEST)
    signature = key.sign(layer.content)
    for wrong in (key.sign(b"other"), signature[:-1], signature + b"\0", b""):
        forged = replace(layer, annotations={SIGNATURE_ANNOTATION: to_base64(wrong)})
        result = verify_layers(forged, keys={"key": key.public_pem})
        assert (result.claims, result.rejected) == ((), ("layer 1: the signature was not made with a trusted key",))


def test_a_message_signature_must_be_over_the_subject() -> None:
    (claim,) = verify_layers(message_signature(KEY), subject=DIGEST, keys=TRUSTED).claims
    assert (claim.type, claim.subjects) == ("signature", (DIGEST,))
    assert "not made with a trusted key" in reason(message_signature(KEY), OTHER_DIGEST)
    assert "neither" in reason(message_signature(KEY))


def test_a_message_signature_does_not_vouch_for_an_envelope_beside_it() -> None:
    document = json.loads(OTHER_KEY.bundle_signature(OTHER_DIGEST).content) | json.loads(message_signature(KEY).content)
    result = verify_layers(Evidence(BUNDLE, {}, to_json(document)), subject=DIGEST, keys=TRUSTED)
    assert [each.subjects for each in result.claims] == [(DIGEST,)]


def test_annotations_do_not_decide_the_type() -> None:
    annotations = dict.fromkeys(("predicateType", "dev.sigstore.bundle.predicateType"), SIGNATURE_PREDICATE)
    for layer in (KEY.tag_attestation(DIGEST, SBOM, {}), KEY.bundle_attestation(DIGEST, SBOM, {})):
        claim = only_claim(replace(layer, annotations=annotations))
        assert (claim.type, claim.predicate_type) == ("attestation", SBOM)


@pytest.mark.parametrize(
    "predicate_type", [f"{SIGNATURE_PREDICATE}/x", f"{OPENVEX}.evil", "https://slsa.dev/provenance"]
)
def test_similar_predicate_types_are_plain_attestations(predicate_type: str) -> None:
    assert only_claim(KEY.bundle_attestation(DIGEST, predicate_type, {})).type == "attestation"


def test_a_payload_of_another_type_is_rejected() -> None:
    statement = in_toto_statement(DIGEST, SIGNATURE_PREDICATE, {})
    envelope = KEY.envelope(statement, "text/plain")
    assert "neither" in reason(KEY.bundle(dsseEnvelope=envelope))
    assert "trusted key" in reason(KEY.bundle(dsseEnvelope=envelope | {"payloadType": "application/vnd.in-toto+json"}))
    without_encoding = KEY.envelope(statement) | {"signatures": [{"sig": to_base64(KEY.sign(statement))}]}
    assert "trusted key" in reason(Evidence(DSSE_ENVELOPE, {}, to_json(without_encoding)))
    simple = KEY.tag_signature(DIGEST).content
    assert "not an in-toto statement" in reason(KEY.bundle(dsseEnvelope=KEY.envelope(simple)))
    for payload in (statement, simple.replace(b"cosign container image signature", b"atomic container signature")):
        layer = Evidence(SIMPLE_SIGNING, {SIGNATURE_ANNOTATION: to_base64(KEY.sign(payload))}, payload)
        assert "not a cosign container image signature" in reason(layer)


@pytest.mark.parametrize("digest", ["sha256:abc", f"{DIGEST}\n", "sha1:" + "a" * 40])
def test_a_subject_must_be_a_digest(digest: str) -> None:
    for build in BUILDERS.values():
        assert "names no manifest digest" in reason(build(KEY, digest))


def test_provenance() -> None:
    base = {"uri": "pkg:docker/debian@12", "digest": {"sha256": "00"}}
    git = {"uri": "git+https://github.com/acme/app@refs/heads/main", "digest": {"gitCommit": "c0ffee"}}
    config = {"configSource": {"uri": "https://github.com/acme/app.git#main", "digest": {"sha1": "c0ffee"}}}
    other, builder = [{"uri": "git+https://github.com/acme/tools"}], {"builder": {"id": "https://ci.example.com@v1"}}
    predicates: list[tuple[str, dict[str, Any]]] = [
        ("v0.2", {**builder, "invocation": config, "materials": other}),
        ("v0.2", {**builder, "invocation": {"configSource": {}}, "materials": [base, git, *other]}),
        ("v1", {"runDetails": builder, "buildDefinition": {"resolvedDependencies": [base, git]}}),
        ("v1", {"runDetails": builder, "buildDefinition": {"externalParameters": config}}),
    ]
    for version, predicate in predicates:
        claim = only_claim(KEY.bundle_attestation(DIGEST, f"https://slsa.dev/provenance/{version}", predicate))
        assert (claim.type, claim.source, claim.revision) == ("provenance", "https://github.com/acme/app", "c0ffee")
        assert claim.builder == "https://ci.example.com@v1"
    claim = only_claim(KEY.tag_attestation(DIGEST, "https://slsa.dev/provenance/v1", {"buildDefinition": None}))
    assert (claim.type, claim.source, claim.builder) == ("provenance", "", "")


@pytest.mark.parametrize(
    "builder", ["https://ci.example.com/" + "a" * 1000, "ci\n", 7], ids=["long", "newline", "number"]
)
def test_a_builder_is_never_shortened_or_cleaned(builder: object) -> None:
    assert reason(KEY.bundle_attestation(DIGEST, "https://slsa.dev/provenance/v0.2", {"builder": {"id": builder}}))


def test_vex() -> None:
    claim = only_claim(KEY.bundle_attestation(DIGEST, f"{OPENVEX}/v0.2.0", vex_document(1)))
    assert (claim.type, claim.statements) == ("vex", (VexStatement(("CVE-0",), "not_affected"),))
    assert "OpenVEX document is invalid" in reason(KEY.bundle_attestation(DIGEST, OPENVEX, {}))


def test_hostile_layers_do_not_hide_a_signature_or_enlarge_the_result() -> None:
    envelope = KEY.envelope(in_toto_statement(DIGEST, SBOM, {}))
    contents = [b"", b"\xff", b"[" * 100_000, b"null", b'{"messageSignature": {"signature": 1}}']
    contents += [to_json(envelope | {key: value}) for key in envelope for value in (None, "\x1b" * 9000, [[], "é"])]
    types = (BUNDLE, DSSE_ENVELOPE, SIMPLE_SIGNING, "application/jose+json")
    hostile = [Evidence(each, {SIGNATURE_ANNOTATION: "é"}, content) for content in contents for each in types]
    large = [KEY.bundle_attestation(OTHER_DIGEST, OPENVEX, vex_document(1000, each * 300)) for each in "abc"]
    result = verify_layers(*large, *hostile, *[KEY.tag_signature(DIGEST)] * 3, subject=DIGEST, keys=TRUSTED)
    assert [each.type for each in result.claims] == ["signature", "vex"]
    assert (len(result.rejected), result.rejected[0]) == (50, "layer 2: the signed statements are too large to store")
    assert all(each.isprintable() and len(each) < 320 for each in result.rejected)
    assert len(msgspec.json.encode(result)) < 800_000


def test_keyless_signers_do_not_accept_other_formats() -> None:
    keyless = {"anyone": KeylessSigner(issuer="https://accounts.google.com", identity="**")}
    result = verify_layers(KEY.tag_signature(DIGEST), KEY.bundle_signature(DIGEST), keyless=keyless)
    assert ["must be a bundle with a certificate" in each for each in result.rejected] == [True, True]
    assert "no trusted signer" in verify_layers(KEY.tag_signature(DIGEST)).rejected[0]


def test_the_sigstore_library_is_not_imported_in_advance() -> None:
    program = "import sys, node.features.security.inspection.signatures.verify; sys.exit('sigstore' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)


async def test_verification_in_the_sandbox(tmp_path: Path) -> None:
    request = VerifyRequest((KEY.bundle_signature(DIGEST),), DIGEST, TrustedSigners(keys=TRUSTED))
    assert (await VERIFY.run(request, tmp_path, ProcessLimits())).claims == (only_claim(request.layers[0]),)
