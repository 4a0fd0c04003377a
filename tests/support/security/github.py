"""A Sigstore instance like the one that signs the attestations of private repositories on GitHub.

It has a certificate authority, a timestamp authority and no log. Its trust root and bundles omit the fields for logs.
See pkg/cmd/attestation/verification/sigstore.go and pkg/cmd/attestation/test/data in https://github.com/cli/cli.
"""

from __future__ import annotations

import base64
import json
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID

from node.features.security.inspection.model import Evidence
from tests.support.security.signing import BUNDLE, SigningKey, in_toto_statement, to_base64, to_json

ISSUER = "https://token.actions.githubusercontent.com"
WORKFLOW = "https://github.com/acme/app/.github/workflows/release.yml@refs/heads/main"
SIGNED_AT = datetime(2025, 3, 1, tzinfo=UTC)
_PROVENANCE = {
    "buildDefinition": {"resolvedDependencies": [{"uri": "git+https://github.com/acme/app@refs/heads/main"}]},
    "runDetails": {"builder": {"id": WORKFLOW}},
}
_OIDC_ISSUER = x509.ObjectIdentifier("1.3.6.1.4.1.57264.1.1")

# Object identifiers in DER (RFC 3161 and RFC 5652).
_SHA256 = bytes.fromhex("300b 0609 608648016503040201")
_ECDSA_WITH_SHA256 = bytes.fromhex("300a 0608 2a8648ce3d040302")
_SIGNED_DATA = bytes.fromhex("0609 2a864886f70d010702")
_TST_INFO = bytes.fromhex("060b 2a864886f70d0109100104")
_CONTENT_TYPE = bytes.fromhex("0609 2a864886f70d010903")
_MESSAGE_DIGEST = bytes.fromhex("0609 2a864886f70d010904")
_ANY_POLICY = bytes.fromhex("0604 551d2000")
_INTEGER, _OCTETS, _TIME, _SEQUENCE, _SET, _TAGGED = 0x02, 0x04, 0x18, 0x30, 0x31, 0xA0


class PrivateSigstore:
    """An instance with new keys."""

    def __init__(self) -> None:
        self._root_key = SigningKey()
        self._timestamp_key = SigningKey()
        self._root = self._issue("Root", self._root_key, timedelta(days=365))
        purpose = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.TIME_STAMPING])
        self._timestamper = self._issue("TSA", self._timestamp_key, timedelta(days=365), (purpose, True))

    def trusted_root(self, **fields: Any) -> str:
        """Return the trusted_root.json. `fields` adds or replaces top-level fields."""

        def authority(*chain: x509.Certificate) -> dict[str, Any]:
            return {
                "subject": {"organization": "GitHub, Inc.", "commonName": "Root"},
                "uri": "sigstore.example.com",
                "certChain": {"certificates": list(map(_raw, chain))},
                "validFor": {"start": "2025-01-01T00:00:00Z"},
            }

        root = {
            "mediaType": "application/vnd.dev.sigstore.trustedroot+json;version=0.1",
            "certificateAuthorities": [authority(self._root)],
            "timestampAuthorities": [authority(self._timestamper, self._root)],
        }
        return json.dumps(root | fields)

    def provenance(
        self,
        digest: str,
        *,
        time: datetime = SIGNED_AT,
        timestamper: PrivateSigstore | None = None,
        purpose: x509.ObjectIdentifier = ExtendedKeyUsageOID.CODE_SIGNING,
    ) -> Evidence:
        """Return a bundle with a timestamp of `time`. Its certificate is valid for ten minutes from SIGNED_AT."""
        key = SigningKey()
        certificate = self._issue(
            "Workflow",
            key,
            timedelta(minutes=10),
            (x509.ExtendedKeyUsage([purpose]), False),
            (x509.SubjectAlternativeName([x509.UniformResourceIdentifier(WORKFLOW)]), False),
            (x509.UnrecognizedExtension(_OIDC_ISSUER, ISSUER.encode()), False),
        )
        envelope = key.envelope(in_toto_statement(digest, "https://slsa.dev/provenance/v1", _PROVENANCE))
        timestamp = (timestamper or self)._timestamp(base64.b64decode(envelope["signatures"][0]["sig"]), time)

        timestamps = {"rfc3161Timestamps": [{"signedTimestamp": to_base64(timestamp)}]}
        material = {"certificate": _raw(certificate), "timestampVerificationData": timestamps}
        bundle = {"mediaType": BUNDLE, "verificationMaterial": material, "dsseEnvelope": envelope}
        return Evidence(BUNDLE, {}, to_json(bundle))

    def _issue(
        self, name: str, key: SigningKey, lifetime: timedelta, *extensions: tuple[x509.ExtensionType, bool]
    ) -> x509.Certificate:
        is_root = key is self._root_key
        root_key = self._root_key.private_key
        usage = x509.KeyUsage(not is_root, False, False, False, False, is_root, is_root, False, False)
        builder = (
            x509.CertificateBuilder()
            .subject_name(x509.Name.from_rfc4514_string(f"CN={name}"))
            .issuer_name(x509.Name.from_rfc4514_string("CN=Root"))
            .public_key(key.private_key.public_key())
            .serial_number(1)
            .not_valid_before(SIGNED_AT)
            .not_valid_after(SIGNED_AT + lifetime)
            .add_extension(x509.BasicConstraints(is_root, None), critical=True)
            .add_extension(usage, critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.private_key.public_key()), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(root_key.public_key()), critical=False)
        )
        for extension, is_critical in extensions:
            builder = builder.add_extension(extension, is_critical)
        return builder.sign(root_key, hashes.SHA256())

    def _timestamp(self, signature: bytes, time: datetime) -> bytes:
        """Return a TimeStampResp without certificates (RFC 3161, section 2.4.2)."""
        zero, one, three = (_der(_INTEGER, bytes([number])) for number in (0, 1, 3))
        imprint = _der(_SEQUENCE, _SHA256, _der(_OCTETS, sha256(signature).digest()))
        info = _der(_SEQUENCE, one, _ANY_POLICY, imprint, one, _der(_TIME, f"{time:%Y%m%d%H%M%SZ}".encode()))

        attributes = _der(_SEQUENCE, _CONTENT_TYPE, _der(_SET, _TST_INFO))
        attributes += _der(_SEQUENCE, _MESSAGE_DIGEST, _der(_SET, _der(_OCTETS, sha256(info).digest())))
        signed = _der(_OCTETS, self._timestamp_key.sign(_der(_SET, attributes)))
        signer_id = _der(_SEQUENCE, self._root.subject.public_bytes(), one)
        signer = _der(_SEQUENCE, one, signer_id, _SHA256, _der(_TAGGED, attributes), _ECDSA_WITH_SHA256, signed)

        content = _der(_SEQUENCE, _TST_INFO, _der(_TAGGED, _der(_OCTETS, info)))
        signed_data = _der(_SEQUENCE, three, _der(_SET, _SHA256), content, _der(_SET, signer))
        return _der(_SEQUENCE, _der(_SEQUENCE, zero), _der(_SEQUENCE, _SIGNED_DATA, _der(_TAGGED, signed_data)))


def _raw(certificate: x509.Certificate) -> dict[str, str]:
    return {"rawBytes": to_base64(certificate.public_bytes(Encoding.DER))}


def _der(tag: int, *parts: bytes) -> bytes:
    content = b"".join(parts)
    if len(content) < 128:
        return bytes([tag, len(content)]) + content
    length = len(content).to_bytes(2).lstrip(b"\0")
    return bytes([tag, 0x80 | len(length)]) + length + content
