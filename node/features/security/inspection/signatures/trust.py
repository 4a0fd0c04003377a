"""Checks of trusted signers. Each raises ValueError with a message for users. Server processes may import this."""

import re
from contextlib import suppress

import msgspec
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from node.features.security.inspection.model import NotationSigner, has_logs

CURVES = ("secp256r1", "secp384r1", "secp521r1")

SignerKey = ec.EllipticCurvePublicKey | rsa.RSAPublicKey | ed25519.Ed25519PublicKey


def check_public_key(pem: str) -> SignerKey:
    """Return the key in the PEM text."""
    with suppress(ValueError, UnsupportedAlgorithm):
        key = load_pem_public_key(pem.encode()) if pem.count("-----BEGIN") == 1 else None
        if isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name in CURVES:
            return key
        if isinstance(key, rsa.RSAPublicKey) and key.key_size >= 2048:
            return key
        if isinstance(key, ed25519.Ed25519PublicKey):
            return key
    raise ValueError("expected one PEM public key: ECDSA (P-256, P-384, P-521), RSA (2048 bits or more) or Ed25519")


def check_notation_signer(signer: NotationSigner) -> tuple[list[x509.Certificate], x509.Name]:
    """Return the signer's root certificates, and the attributes that it requires of a signing certificate."""
    try:
        subject = x509.Name.from_rfc4514_string(re.sub(r"(?<!\\), +", ",", signer.subject))
    except ValueError:
        raise ValueError("the subject must be a list of attributes such as O=Acme,CN=ci (RFC 4514)") from None

    with suppress(ValueError, TypeError, x509.InvalidVersion):
        roots = x509.load_pem_x509_certificates(signer.certificate.encode())
        has_only_certificates = signer.certificate.count("-----BEGIN") == len(roots)
        if has_only_certificates and all(root.issuer == root.subject for root in roots):
            return roots, subject
    raise ValueError("the certificate must be a root (self-signed) certificate in PEM format, without a private key")


def check_trusted_root(text: str) -> None:
    """Check the outline of a Sigstore trusted_root.json. It has both kinds of logs, or else timestamp authorities."""
    with suppress(ValueError, RecursionError):
        root = msgspec.json.decode(text, type=dict)
        time_sources = ("tlogs", "ctlogs") if has_logs(text) else ("timestampAuthorities",)
        is_complete = all(root.get(key) for key in ("certificateAuthorities", *time_sources))
        if is_complete and root.get("mediaType") == "application/vnd.dev.sigstore.trustedroot+json;version=0.1":
            return
    raise ValueError(
        "expected a Sigstore trusted_root.json with certificateAuthorities, and either tlogs and ctlogs or only "
        "timestampAuthorities; of the lines that `gh attestation trusted-root` prints, give one"
    )
