"""Signatures and attestations in the formats that cosign 3 writes with a key."""

from __future__ import annotations

import base64
import hashlib
import io
import json
from typing import Any

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from nacl import bindings as sodium

from node.features.security.inspection.model import Evidence, TrustedSigners, Verification, VerifyRequest
from node.features.security.inspection.signatures.verify import verify_attachment

SIMPLE_SIGNING = "application/vnd.dev.cosign.simplesigning.v1+json"
DSSE_ENVELOPE = "application/vnd.dsse.envelope.v1+json"
BUNDLE = "application/vnd.dev.sigstore.bundle.v0.3+json"  # Also the artifact type of the bundle's manifest.
IN_TOTO = "application/vnd.in-toto+json"
SIGNATURE_ANNOTATION = "dev.cosignproject.cosign/signature"
SIGNATURE_PREDICATE = "https://sigstore.dev/cosign/sign/v1"
REPOSITORY = "registry.example.com/team/app"


def to_base64(content: bytes) -> str:
    """Return the content in standard base64."""
    return base64.b64encode(content).decode()


def to_json(value: object) -> bytes:
    """Return compact JSON."""
    return json.dumps(value, separators=(",", ":")).encode()


def in_toto_statement(digest: str, predicate_type: str, predicate: object) -> bytes:
    """Return the statement that `cosign attest` signs."""
    subject = {"name": REPOSITORY, "digest": dict([digest.split(":")])}
    statement = {"_type": "https://in-toto.io/Statement/v0.1", "predicateType": predicate_type, "subject": [subject]}
    return to_json({**statement, "predicate": predicate})


class SigningKey:
    """A new ECDSA P-256 key, as from `cosign generate-key-pair`. Each method returns the layer of an attachment."""

    def __init__(self) -> None:
        self.private_key: Any = ec.generate_private_key(ec.SECP256R1())

    @property
    def public_pem(self) -> str:
        """The content of cosign.pub."""
        return self._public_bytes(Encoding.PEM).decode()

    def tag_signature(self, digest: str) -> Evidence:
        """Return a layer for the tag `sha256-<hex>.sig`."""
        critical = {
            "identity": {"docker-reference": REPOSITORY},
            "image": {"docker-manifest-digest": digest},
            "type": "cosign container image signature",
        }
        payload = to_json({"critical": critical, "optional": None})
        return Evidence(SIMPLE_SIGNING, {SIGNATURE_ANNOTATION: to_base64(self.sign(payload))}, payload)

    def tag_attestation(self, digest: str, predicate_type: str, predicate: dict[str, Any]) -> Evidence:
        """Return a layer for the tag `sha256-<hex>.att`."""
        envelope = self.envelope(in_toto_statement(digest, predicate_type, predicate))
        envelope["signatures"][0]["keyid"] = ""
        return Evidence(DSSE_ENVELOPE, {SIGNATURE_ANNOTATION: "", "predicateType": predicate_type}, to_json(envelope))

    def bundle_signature(self, digest: str) -> Evidence:
        """Return the layer of the referrer that `cosign sign` pushes."""
        subject = {"digest": dict([digest.split(":")]), "annotations": {}}
        statement = {"_type": "https://in-toto.io/Statement/v1", "subject": [subject]}
        return self.bundle(dsseEnvelope=self.envelope(to_json({**statement, "predicateType": SIGNATURE_PREDICATE})))

    def bundle_attestation(self, digest: str, predicate_type: str, predicate: dict[str, Any]) -> Evidence:
        """Return the layer of the referrer that `cosign attest` pushes."""
        return self.bundle(dsseEnvelope=self.envelope(in_toto_statement(digest, predicate_type, predicate)))

    def bundle(self, **content: object) -> Evidence:
        """Return a bundle with a `dsseEnvelope` or a `messageSignature`."""
        material = {"publicKey": {"hint": to_base64(hashlib.sha256(self._public_bytes(Encoding.DER)).digest())}}
        return Evidence(BUNDLE, {}, to_json({"mediaType": BUNDLE, "verificationMaterial": material, **content}))

    def envelope(self, payload: bytes, payload_type: str = IN_TOTO) -> dict[str, Any]:
        """Return a signed DSSE envelope."""
        signature = self.sign(b"DSSEv1 %d %b %d %b" % (len(payload_type), payload_type.encode(), len(payload), payload))
        signatures = [{"sig": to_base64(signature)}]
        return {"payload": to_base64(payload), "payloadType": payload_type, "signatures": signatures}

    def sign(self, message: bytes) -> bytes:
        """Return the signature of a message."""
        return bytes(self.private_key.sign(message, ec.ECDSA(hashes.SHA256())))

    def _public_bytes(self, encoding: Encoding) -> bytes:
        return bytes(self.private_key.public_key().public_bytes(encoding, PublicFormat.SubjectPublicKeyInfo))


class Ed25519phKey(SigningKey):
    """A new Ed25519 key that signs as cosign 3 does. See pkg/cosign/keys.go in https://github.com/sigstore/cosign."""

    def __init__(self) -> None:
        self.private_key = ed25519.Ed25519PrivateKey.generate()

    def sign(self, message: bytes) -> bytes:
        """Return the signature of a message."""
        _, secret_key = sodium.crypto_sign_seed_keypair(self.private_key.private_bytes_raw())
        state = sodium.crypto_sign_ed25519ph_state()
        sodium.crypto_sign_ed25519ph_update(state, message)
        return sodium.crypto_sign_ed25519ph_final_create(state, secret_key)


def verify_layers(*layers: Evidence, subject: str = "", **signers: Any) -> Verification:
    """Run the verifier in this process. `signers` are the fields of TrustedSigners."""
    return verify_attachment(VerifyRequest(layers, subject, TrustedSigners(**signers)), io.BytesIO())
