"""Notation signatures (https://github.com/notaryproject/specifications). Any exception rejects one."""

from datetime import UTC, datetime
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa, utils
from cryptography.x509.oid import ExtendedKeyUsageOID
from cryptography.x509.verification import Criticality, ExtensionPolicy, PolicyBuilder, Store
from msgspec import convert
from msgspec.structs import replace

from node.features.security.inspection.model import Claim, NotationSigner
from node.features.security.inspection.signatures.envelopes import PAYLOAD_TYPE, NotationEnvelope
from node.features.security.inspection.signatures.payloads import lookup, signature_claim
from node.features.security.inspection.signatures.trust import CURVES, check_notation_signer
from node.features.security.inspection.signatures.vex import Time

MAX_CHAIN_LENGTH = 10

_SCHEME = "io.cncf.notary.signingScheme"
_EXPIRY = "io.cncf.notary.expiry"
_SIGNING_TIME = "io.cncf.notary.signingTime"
_AUTHENTIC_SIGNING_TIME = "io.cncf.notary.authenticSigningTime"
_CA = ExtensionPolicy.webpki_defaults_ca().may_be_present(x509.ExtendedKeyUsage, Criticality.AGNOSTIC, None)
_LEAF = ExtensionPolicy.permit_all().require_present(x509.KeyUsage, Criticality.CRITICAL, None)
_SIGNING_ONLY = [
    x509.KeyUsage(
        digital_signature=True,
        content_commitment=commitment,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=False,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )
    for commitment in (False, True)
]
_OTHER_PURPOSES = {
    ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE,
    ExtendedKeyUsageOID.SERVER_AUTH,
    ExtendedKeyUsageOID.CLIENT_AUTH,
    ExtendedKeyUsageOID.EMAIL_PROTECTION,
    ExtendedKeyUsageOID.TIME_STAMPING,
}
_HASH_BITS_BY_KEY_SIZE = {384: 384, 3072: 384, 521: 512, 4096: 512}  # Other keys use SHA-256.


class OutsideValidity(ValueError):
    """A signature is rejected because of the time. The attributes are those of `Verification`."""

    def __init__(self, reason: str, *, since_ms: int = 0, until_ms: int = 0) -> None:
        super().__init__(reason)
        self.since_ms = since_ms
        self.until_ms = until_ms


def verify(envelope: NotationEnvelope, signer: NotationSigner, now_ms: int) -> Claim:
    """Return the claim of an envelope if the signer accepts it at the Unix time `now_ms`."""
    header = envelope.header
    _check_header(header, signer)

    certificates = envelope.certificates[:MAX_CHAIN_LENGTH]
    time_key = _AUTHENTIC_SIGNING_TIME if signer.signing_authority else _SIGNING_TIME
    signing_time = convert(header.get(time_key), Time)
    chain = _verify_chain(certificates, signer, signing_time)

    _verify_signature(chain[0], header.get("alg"), envelope.signature, envelope.message)

    expires_ms = _expiry_ms(header, chain, signer)
    if expires_ms is not None and expires_ms <= now_ms:
        raise OutsideValidity("the signature or one of its certificates has expired", since_ms=expires_ms)
    start_ms = max(_unix_ms(certificate.not_valid_before_utc) for certificate in chain)
    if now_ms < start_ms:
        raise OutsideValidity("one of the signature's certificates is not valid yet", until_ms=start_ms)

    claim = signature_claim(lookup(envelope.payload, "targetArtifact", "digest"))
    return replace(claim, format="notation", identity=chain[0].subject.rfc4514_string(), expires_ms=expires_ms or 0)


def _check_header(header: dict[str, Any], signer: NotationSigner) -> None:
    if header.get("cty") != PAYLOAD_TYPE:
        raise ValueError("the payload is not a Notation signature")

    expected_scheme = "notary.x509.signingAuthority" if signer.signing_authority else "notary.x509"
    if header.get(_SCHEME) != expected_scheme:
        raise ValueError(f"the signing scheme {header.get(_SCHEME)} does not match the signer's signing_authority")

    expected_critical = {_SCHEME}
    if signer.signing_authority:
        expected_critical.add(_AUTHENTIC_SIGNING_TIME)
    if _EXPIRY in header:
        expected_critical.add(_EXPIRY)
    mismatched = expected_critical.symmetric_difference(header.get("crit", ()))
    if mismatched:
        raise ValueError(f"the critical header {min(mismatched)} is missing or not supported")


def _expiry_ms(header: dict[str, Any], chain: list[x509.Certificate], signer: NotationSigner) -> int | None:
    """Return the Unix time at which the signature expires, or None if it never does."""
    ends: list[datetime] = []
    # Only a signing authority is trusted to state the signing time. Other signatures expire with their certificates.
    if not signer.signing_authority:
        ends += [certificate.not_valid_after_utc for certificate in chain]
    if _EXPIRY in header:
        ends.append(convert(header[_EXPIRY], Time))
    return _unix_ms(min(ends)) if ends else None


def _verify_chain(encoded: list[bytes], signer: NotationSigner, time: datetime) -> list[x509.Certificate]:
    """Return the verified chain, from the signing certificate to the root."""
    roots, required_subject = check_notation_signer(signer)
    presented = [x509.load_der_x509_certificate(der) for der in encoded]
    if not presented or presented[-1] not in roots:
        raise ValueError("the certificate chain does not end in a trusted root")

    leaf, *issuers = presented
    policy = PolicyBuilder().store(Store(roots)).time(time.astimezone(UTC))
    verifier = policy.extension_policies(ca_policy=_CA, ee_policy=_LEAF).build_client_verifier()
    chain = verifier.verify(leaf, issuers).chain

    if not _is_for_code_signing(leaf):
        raise ValueError("the signing certificate is a CA, or its key usages are not those of code signing")

    attributes = {attribute for attribute in leaf.subject if required_subject.get_attributes_for_oid(attribute.oid)}
    if attributes != set(required_subject):
        raise ValueError(f"the certificate's subject {leaf.subject.rfc4514_string()} is not trusted")
    return chain


def _is_for_code_signing(certificate: x509.Certificate) -> bool:
    extensions = [extension.value for extension in certificate.extensions]
    is_ca = any(isinstance(extension, x509.BasicConstraints) and extension.ca for extension in extensions)
    only_signs = any(extension in _SIGNING_ONLY for extension in extensions)
    if is_ca or not only_signs:
        return False

    purposes: set[x509.ObjectIdentifier] = set()
    for extension in extensions:
        if isinstance(extension, x509.ExtendedKeyUsage):
            purposes.update(extension)
    if not purposes:
        return True
    return ExtendedKeyUsageOID.CODE_SIGNING in purposes and purposes.isdisjoint(_OTHER_PURPOSES)


def _verify_signature(certificate: x509.Certificate, algorithm: object, signature: bytes, message: bytes) -> None:
    key = certificate.public_key()
    bits = _HASH_BITS_BY_KEY_SIZE.get(getattr(key, "key_size", 0), 256)
    digest = {256: hashes.SHA256(), 384: hashes.SHA384(), 512: hashes.SHA512()}[bits]

    if isinstance(key, rsa.RSAPublicKey) and key.key_size == bits * 8 and algorithm == f"PS{bits}":
        key.verify(signature, message, padding.PSS(padding.MGF1(digest), padding.PSS.DIGEST_LENGTH), digest)
    elif isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name in CURVES and algorithm == f"ES{bits}":
        half = len(signature) // 2  # Both formats concatenate the two numbers (RFC 7518, section 3.4).
        r = int.from_bytes(signature[:half])
        s = int.from_bytes(signature[half:])
        key.verify(utils.encode_dss_signature(r, s), message, ec.ECDSA(digest))
    else:
        raise ValueError(f"the algorithm {algorithm} is not the one that Notation requires for the certificate's key")


def _unix_ms(time: datetime) -> int:
    return int(1000 * time.timestamp())
