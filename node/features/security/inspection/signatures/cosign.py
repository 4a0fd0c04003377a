"""Signatures and attestations in cosign's tag format and in Sigstore bundles. Any exception rejects a layer."""

from base64 import urlsafe_b64decode  # It accepts the standard alphabet too.
from datetime import datetime
from hashlib import sha256
from typing import Any, NamedTuple

from cryptography import exceptions, x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa, utils
from msgspec import json
from msgspec.structs import replace
from nacl import bindings as sodium
from nacl.exceptions import BadSignatureError

from consensus.model.globs import matches
from node.features.security.inspection.model import Claim, Evidence, KeylessSigner, has_logs
from node.features.security.inspection.signatures.payloads import lookup, read_in_toto, signature_claim
from node.features.security.inspection.signatures.trust import SignerKey, check_public_key

MAX_SIGNATURES = 8  # In one DSSE envelope.


class _Signed(NamedTuple):
    claim: Claim
    signatures: list[str]
    message: bytes = b""
    digest: bytes = b""  # The SHA-256 digest of the signed message, if the message itself is not at hand.


def read_layer(layer: Evidence, subject: str) -> _Signed:
    """Return the unverified content of a layer. `subject` is the digest in the `subject` field of its manifest."""
    document = json.decode(layer.content)
    if layer.media_type == "application/vnd.dev.cosign.simplesigning.v1+json":
        if lookup(document, "critical", "type") != "cosign container image signature":
            raise ValueError("the payload is not a cosign container image signature")
        claim = signature_claim(lookup(document, "critical", "image", "docker-manifest-digest"))
        signature = layer.annotations.get("dev.cosignproject.cosign/signature", "")
        return _Signed(replace(claim, format="cosign-tag"), [signature], layer.content)

    is_bundle = layer.media_type.startswith("application/vnd.dev.sigstore.bundle")
    message_signature = lookup(document, "messageSignature", "signature")
    if is_bundle and message_signature and subject.startswith("sha256:"):
        claim = signature_claim(subject)
        return _Signed(claim, [message_signature], digest=bytes.fromhex(subject.removeprefix("sha256:")))

    envelope = lookup(document, "dsseEnvelope") if is_bundle else document
    match envelope:
        case {"payloadType": "application/vnd.in-toto+json" as kind, "payload": str(text), "signatures": [*entries]}:
            payload = urlsafe_b64decode(text + "==")
            claim = replace(read_in_toto(payload), format="sigstore-bundle" if is_bundle else "cosign-tag")
            signatures = [str(lookup(entry, "sig")) for entry in entries[:MAX_SIGNATURES]]
            return _Signed(claim, signatures, _dsse_message(kind, payload))
    raise ValueError("the layer has neither an in-toto statement nor a signature of its manifest's subject")


def verify_with_key(signed: _Signed, pem: str) -> Claim:
    """Return the claim if the key made one of the signatures."""
    key = check_public_key(pem)

    # Depending on its version and the format, cosign uses either SHA-256 or the hash that matches the curve.
    curve_hash = hashes.SHA384() if getattr(key, "key_size", 0) == 384 else hashes.SHA512()
    for signature in signed.signatures:
        if _is_valid(signed, signature, key, hashes.SHA256()) or _is_valid(signed, signature, key, curve_hash):
            der = key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
            return replace(signed.claim, identity=f"key sha256:{sha256(der).hexdigest()}")
    raise ValueError("the signature was not made with a trusted key")


def _is_valid(signed: _Signed, encoded_signature: str, key: SignerKey, hash_algorithm: hashes.HashAlgorithm) -> bool:
    data = signed.message or signed.digest
    algorithm = hash_algorithm if signed.message else utils.Prehashed(hash_algorithm)
    try:
        signature = urlsafe_b64decode(encoded_signature + "==")
        if isinstance(key, ec.EllipticCurvePublicKey):
            key.verify(signature, data, ec.ECDSA(algorithm))
        elif isinstance(key, rsa.RSAPublicKey):
            key.verify(signature, data, padding.PKCS1v15(), algorithm)
        elif signed.message:
            _verify_ed25519(key, signature, signed.message)
        else:
            return False  # Ed25519 cannot verify a signature from the digest of a message.
    except exceptions.InvalidSignature, BadSignatureError, ValueError:
        return False
    return True


def _verify_ed25519(key: ed25519.Ed25519PublicKey, signature: bytes, message: bytes) -> None:
    """Accept Ed25519, and Ed25519ph (RFC 8032, section 5.1), which cosign 3 uses and `cryptography` lacks."""
    try:
        key.verify(signature, message)
    except exceptions.InvalidSignature:
        if len(signature) != sodium.crypto_sign_BYTES:
            raise
        state = sodium.crypto_sign_ed25519ph_state()
        sodium.crypto_sign_ed25519ph_update(state, message)
        sodium.crypto_sign_ed25519ph_final_verify(state, signature, key.public_bytes_raw())


def verify_keyless(signed: _Signed, content: bytes, signer: KeylessSigner) -> Claim:
    """Return the claim if the signer's identity signed the bundle. This never uses the network."""
    if signed.claim.format != "sigstore-bundle" or b'"rawBytes"' not in content:
        raise ValueError("a keyless signature must be a bundle with a certificate; sign with cosign 3 or later")

    # Only the trust root decides whether a log entry is needed, and never the bundle.
    verify_bundle = _verify_with_logs if has_logs(signer.trusted_root) else _verify_with_timestamps
    name = verify_bundle(signed, content, signer)
    return replace(signed.claim, identity=f"{name} ({signer.issuer})")


def _verify_with_logs(signed: _Signed, content: bytes, signer: KeylessSigner) -> str:
    """Verify a bundle and its entry in a transparency log, and return the identity in its certificate."""
    from sigstore import _utils, hashes, models, verify  # The import is slow.
    from sigstore_models.common.v1 import HashAlgorithm
    from sigstore_models.trustroot.v1 import TrustedRoot

    if not lookup(json.decode(content), "verificationMaterial", "tlogEntries"):
        raise ValueError(
            "the bundle has no transparency log entry, which the trust root requires; for a private repository on "
            "GitHub, set trusted_root"
        )
    bundle = models.Bundle.from_json(content)
    name = _trusted_name(bundle.signing_certificate, signer)

    # Verifier.production would prefer a copy in the user's cache directory to the packaged trust root.
    root = signer.trusted_root or _utils.read_embedded("trusted_root.json", "https://tuf-repo-cdn.sigstore.dev")
    trusted = TrustedRoot.from_json(root)
    timestamps = verify.Verifier(trusted_root=models.TrustedRoot(trusted))._establish_time(bundle)
    trusted = _valid_at(trusted, [timestamp.time for timestamp in timestamps])
    verifier = verify.Verifier(trusted_root=models.TrustedRoot(trusted))
    policy = verify.policy.Identity(identity=name, issuer=signer.issuer)

    if signed.message:
        payload_type, payload = verifier.verify_dsse(bundle, policy)
        if _dsse_message(payload_type, payload) != signed.message:  # The library has its own parser.
            raise ValueError("the bundle has more than one payload")
    else:
        verifier.verify_artifact(hashes.Hashed(algorithm=HashAlgorithm.SHA2_256, digest=signed.digest), bundle, policy)
    return name


def _verify_with_timestamps(signed: _Signed, content: bytes, signer: KeylessSigner) -> str:
    """Verify a bundle against a trust root without logs, and return the identity in its certificate."""
    from sigstore.verify.policy import Identity  # The import is slow.
    from sigstore_models.trustroot.v1 import TrustedRoot

    from node.features.security.inspection.signatures import timestamped

    if len(signed.signatures) != 1:  # The timestamp must be for the signature that is verified.
        raise ValueError("a keyless bundle must have exactly one signature")
    material = lookup(json.decode(content), "verificationMaterial")
    certificate = timestamped.signing_certificate(material)
    name = _trusted_name(certificate, signer)

    root = json.decode(signer.trusted_root) | {"tlogs": [], "ctlogs": []}  # The library requires the fields.
    trusted = TrustedRoot.from_json(json.encode(root))
    timestamps = timestamped.verify_timestamps(material, urlsafe_b64decode(signed.signatures[0] + "=="), trusted)
    trusted = _valid_at(trusted, [timestamp.time for timestamp in timestamps])
    timestamped.verify_certificate(certificate, timestamps, trusted)
    Identity(identity=name, issuer=signer.issuer).verify(certificate)

    key = certificate.public_key()
    pem = key.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    verify_with_key(signed, pem.decode())
    return name


def _trusted_name(certificate: x509.Certificate, signer: KeylessSigner) -> str:
    """Return the email address or URI in a certificate, if it matches the signer's identity."""
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    name: str = names[0].value
    if not matches((signer.identity,), name):
        raise ValueError(f"the certificate's identity {name} is not trusted")
    return name


def _valid_at(root: Any, times: list[datetime]) -> Any:
    """Return a trust root with only the certificate authorities and logs that were valid at all of the signing times.

    The library checks the end of a validity period only for timestamp authorities, so it would accept retired keys.
    """

    def is_valid(period: Any) -> bool:
        return period is None or all(period.start <= time <= (period.end or time) for time in times)

    valid = {
        "certificate_authorities": [issuer for issuer in root.certificate_authorities if is_valid(issuer.valid_for)],
        "tlogs": [log for log in root.tlogs if is_valid(log.public_key.valid_for)],
        "ctlogs": [log for log in root.ctlogs if is_valid(log.public_key.valid_for)],
    }
    for name, entries in valid.items():
        if getattr(root, name) and not entries:
            raise ValueError(f"none of the trust root's {name} was valid at the time of signing")
    return root.model_copy(update=valid)


def _dsse_message(payload_type: str, payload: bytes) -> bytes:
    """Return the bytes that a DSSE envelope signs, which its specification calls the pre-authentication encoding."""
    return b"DSSEv1 %d %b %d %b" % (len(payload_type), payload_type.encode(), len(payload), payload)
