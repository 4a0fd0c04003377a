"""Issues certificates, signs Notation envelopes with them, and changes the parts of COSE envelopes."""

from __future__ import annotations

import base64
from datetime import UTC, datetime, timedelta
from typing import Any

import cbor2
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa, utils
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID as Purpose

from consensus.system import clock
from node.features.security.inspection.model import Evidence, NotationSigner
from tests.support.security.signing import to_base64, to_json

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


def cose_envelope(changes: dict[str, object] | None = None) -> bytes:
    """Sign DIGEST under a new root. The envelope has notation's unprotected headers, with a dummy timestamp."""
    root = Holder(None, authority(), "CN=root")
    leaf = Holder(root, signing())
    leaf.uses_cose = True
    envelope = leaf.envelope(changes).content

    headers = {"io.cncf.notary.signingAgent": "tests/1.0", "io.cncf.notary.timestampSignature": b"\x30\x00"}
    return with_parts(envelope, unprotected=parts_of(envelope)["unprotected"] | headers)


def parts_of(envelope: bytes) -> dict[str, Any]:
    return dict(zip(("protected", "unprotected", "payload", "signature"), cbor2.loads(envelope[1:]), strict=True))


def with_parts(envelope: bytes, **parts: object) -> bytes:
    return cbor2.dumps(cbor2.CBORTag(18, list((parts_of(envelope) | parts).values())))
