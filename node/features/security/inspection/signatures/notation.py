"""Notation signatures in JWS envelopes (https://github.com/notaryproject/specifications). Any exception rejects one."""

from base64 import urlsafe_b64decode
from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa, utils
from cryptography.x509.verification import Criticality, ExtensionPolicy, PolicyBuilder, Store
from msgspec import convert, json
from msgspec.structs import replace

from node.features.security.inspection.model import Claim, NotationSigner
from node.features.security.inspection.signatures.payloads import lookup, signature_claim
from node.features.security.inspection.signatures.trust import CURVES, check_notation_signer
from node.features.security.inspection.signatures.vex import Time

_SCHEME = "io.cncf.notary.signingScheme"
_EXPIRY = "io.cncf.notary.expiry"
_CA = ExtensionPolicy.webpki_defaults_ca().may_be_present(x509.ExtendedKeyUsage, Criticality.AGNOSTIC, None)
_LEAF = ExtensionPolicy.permit_all().require_present(x509.KeyUsage, Criticality.CRITICAL, None)
_SIGNING_ONLY = [x509.KeyUsage(True, commitment, *[False] * 7) for commitment in (False, True)]
_OTHER_PURPOSES = {"2.5.29.37.0", *(f"1.3.6.1.5.5.7.3.{n}" for n in (1, 2, 4, 8))}  # Any, TLS, email and timestamps.


class OutsideValidity(ValueError):
    """A signature is rejected because of the time. The attributes are those of `Verification`."""

    def __init__(self, reason: str, *, since_ms: int = 0, until_ms: int = 0) -> None:
        super().__init__(reason)
        self.since_ms = since_ms
        self.until_ms = until_ms


def verify(content: bytes, signer: NotationSigner, now_ms: int) -> Claim:
    """Return the claim of an envelope if the signer accepts it at the Unix time `now_ms`."""
    envelope = json.decode(content)
    authority = signer.signing_authority
    parts = convert([lookup(envelope, key) for key in ("protected", "payload", "signature")], list[str])
    header, payload = (json.decode(urlsafe_b64decode(each + "=="), type=dict) for each in parts[:2])
    if header.get("cty") != "application/vnd.cncf.notary.payload.v1+json":
        raise ValueError("the payload is not a Notation signature")
    if header.get(_SCHEME) != ("notary.x509.signingAuthority" if authority else "notary.x509"):
        raise ValueError(f"the signing scheme {header.get(_SCHEME)} does not match the signer's signing_authority")
    time_key = "io.cncf.notary.authenticSigningTime" if authority else "io.cncf.notary.signingTime"
    if wrong := {*header.get("crit", ())} ^ {_SCHEME, *[time_key] * authority, *header.keys() & {_EXPIRY}}:
        raise ValueError(f"the critical header {min(wrong)} is missing or not supported")
    certificates = convert(lookup(envelope, "header", "x5c"), list[bytes])[:10]
    chain = _verify_chain(certificates, signer, convert(header.get(time_key), Time))
    _verify_signature(chain[0], header.get("alg"), urlsafe_b64decode(parts[2] + "=="), ".".join(parts[:2]).encode())
    # Only a signing authority is trusted to state the signing time. Other signatures expire with their certificates.
    ends = [each.not_valid_after_utc for each in chain if not authority]
    ends += [convert(header[_EXPIRY], Time)] if _EXPIRY in header else []
    if ends and (end_ms := int(1000 * min(ends).timestamp())) <= now_ms:
        raise OutsideValidity("the signature or one of its certificates has expired", since_ms=end_ms)
    start_ms = int(1000 * max(certificate.not_valid_before_utc for certificate in chain).timestamp())
    if now_ms < start_ms:
        raise OutsideValidity("one of the signature's certificates is not valid yet", until_ms=start_ms)
    claim = signature_claim(lookup(payload, "targetArtifact", "digest"))
    name = chain[0].subject.rfc4514_string()
    return replace(claim, format="notation", identity=name, expires_ms=int(min(ends).timestamp() * 1000) if ends else 0)


def _verify_chain(encoded: list[bytes], signer: NotationSigner, time: datetime) -> list[x509.Certificate]:
    (roots, subject) = check_notation_signer(signer)
    chain = [*map(x509.load_der_x509_certificate, encoded)]
    if not chain or chain[-1] not in roots:
        raise ValueError("the certificate chain does not end in a trusted root")
    policy = PolicyBuilder().store(Store(roots)).time(time.astimezone(UTC))
    verifier = policy.extension_policies(ca_policy=_CA, ee_policy=_LEAF).build_client_verifier()
    chain, values = verifier.verify(chain[0], chain[1:]).chain, [each.value for each in chain[0].extensions]
    purposes = {oid.dotted_string for each in values if isinstance(each, x509.ExtendedKeyUsage) for oid in each}
    is_ca = any(isinstance(each, x509.BasicConstraints) and each.ca for each in values)
    is_for_code = not purposes or (x509.OID_CODE_SIGNING.dotted_string in purposes and not purposes & _OTHER_PURPOSES)
    if is_ca or not is_for_code or not any(each in _SIGNING_ONLY for each in values):
        raise ValueError("the signing certificate is a CA, or its key usages are not those of code signing")
    if {each for each in chain[0].subject if subject.get_attributes_for_oid(each.oid)} != {*subject}:
        raise ValueError(f"the certificate's subject {chain[0].subject.rfc4514_string()} is not trusted")
    return chain


def _verify_signature(certificate: x509.Certificate, algorithm: object, signature: bytes, message: bytes) -> None:
    key = certificate.public_key()
    half = len(signature) // 2
    bits = {384: 384, 3072: 384, 521: 512, 4096: 512}.get(getattr(key, "key_size", 0), 256)
    digest = {256: hashes.SHA256(), 384: hashes.SHA384(), 512: hashes.SHA512()}[bits]
    if isinstance(key, rsa.RSAPublicKey) and key.key_size == bits * 8 and algorithm == f"PS{bits}":
        key.verify(signature, message, padding.PSS(padding.MGF1(digest), padding.PSS.DIGEST_LENGTH), digest)
    elif isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name in CURVES and algorithm == f"ES{bits}":
        r = int.from_bytes(signature[:half])
        s = int.from_bytes(signature[half:])
        key.verify(utils.encode_dss_signature(r, s), message, ec.ECDSA(digest))
    else:
        raise ValueError(f"the algorithm {algorithm} is not the one that Notation requires for the certificate's key")
