"""Certificates of a Sigstore instance with timestamp authorities and no logs, as GitHub has for private repositories.

The sigstore library refuses such a trust root and its bundles, so this module runs the library's other checks itself.
They are those of `newGitHubVerifierWithTrustedRoot` in https://github.com/cli/cli. Any exception rejects the bundle.
"""

from base64 import urlsafe_b64decode
from typing import Any

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID
from msgspec import convert
from rfc3161_client import decode_timestamp_response
from sigstore import models, verify
from sigstore.verify.verifier import MAX_ALLOWED_TIMESTAMP
from sigstore_models.trustroot.v1 import TrustedRoot

from node.features.security.inspection.signatures.payloads import lookup


class _Verifier(verify.Verifier):
    def __init__(self, root: TrustedRoot) -> None:  # The library's constructor requires a transparency log.
        self._trusted_root = models.TrustedRoot(root)
        self._fulcio_certificate_chain = self._trusted_root.get_fulcio_certs()


def signing_certificate(material: Any) -> x509.Certificate:
    """Return the unverified certificate in a bundle's `verificationMaterial`. Before version 0.3, it is in a chain."""
    certificate = lookup(material, "certificate") or lookup(material, "x509CertificateChain", "certificates")[0]
    return x509.load_der_x509_certificate(urlsafe_b64decode(certificate["rawBytes"] + "=="))


def verify_timestamps(material: Any, signature: bytes, root: TrustedRoot) -> list[Any]:
    """Return the timestamps (RFC 3161) that the root's authorities have issued for a signature, at least one."""
    entries = convert(lookup(material, "timestampVerificationData", "rfc3161Timestamps") or [], list[dict[str, str]])
    verifier = _Verifier(root)

    timestamps = []
    for entry in entries[:MAX_ALLOWED_TIMESTAMP]:
        response = decode_timestamp_response(urlsafe_b64decode(entry["signedTimestamp"] + "=="))
        if timestamp := verifier._verify_signed_timestamp(response, signature):
            timestamps.append(timestamp)
    if not timestamps:
        raise ValueError("the signature has no timestamp from an authority of the trust root")
    return timestamps


def verify_certificate(certificate: x509.Certificate, timestamps: list[Any], root: TrustedRoot) -> None:
    """Check that the root's authorities have issued a certificate for signing code, valid at each timestamp."""
    verifier = _Verifier(root)
    for timestamp in timestamps:
        verifier._verify_chain_at_time(certificate, timestamp)

    usage = certificate.extensions.get_extension_for_class(x509.KeyUsage).value
    purposes = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    if not usage.digital_signature or ExtendedKeyUsageOID.CODE_SIGNING not in purposes:
        raise ValueError("the certificate is not for signing code")
