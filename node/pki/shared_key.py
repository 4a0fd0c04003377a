"""Member certificates that each node issues for itself, from a CA key that all members share (`cluster.ca_key`).

Each node also creates its own copy of the CA's certificate. The copies are interchangeable, because TLS libraries
identify a CA by its name and its key, and the name is derived from the key.
"""

from __future__ import annotations

import logging
import re
from contextlib import suppress
from pathlib import Path

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from node.config.schema import Config
from node.pki.ca import CA_CERTIFICATE, RENEW_BEFORE, RENEWED_VALIDITY_DAYS, CertificateAuthority
from node.pki.certificates import MemberCertificate, utc_now
from node.pki.credentials import MEMBER_FILE, TRUSTED_FILE, read_certificate, store_file
from node.pki.reloading import TlsConfigError

# A truncated key matches too, so that it is reported instead of being skipped.
_PEM_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY-----[^-]*(?:-----END [A-Z ]*PRIVATE KEY-----)?")
_CURVES = (ec.SECP256R1, ec.SECP384R1)  # The curves that both OpenSSL and gRPC accept.

log = logging.getLogger(__name__)


def load_authorities(config: Config) -> list[CertificateAuthority]:
    """Return one CA for each key in the file `cluster.ca_key`, in the order of the file.

    Raises:
        TlsConfigError: the file is unreadable, has no key, or has a key of the wrong type.
    """
    path = Path(config.cluster.ca_key)
    try:
        keys = [load_pem_private_key(pem, None) for pem in _PEM_KEY.findall(path.read_bytes())]
    except OSError as error:
        raise TlsConfigError(f"cannot read cluster.ca_key {path}: {error.strerror}") from error
    except (ValueError, TypeError, UnsupportedAlgorithm):
        keys = []
    usable = [key for key in keys if isinstance(key, ec.EllipticCurvePrivateKey) and isinstance(key.curve, _CURVES)]
    if not keys or usable != keys:
        raise TlsConfigError(
            f"cluster.ca_key {path} must contain unencrypted P-256 or P-384 private keys in PEM format. For a new "
            "cluster, create one with `openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256`"
        )
    return [CertificateAuthority.create(config.cluster.id, key) for key in usable]


def update_certificate(config: Config) -> None:
    """Issue this member's certificate if it has none, if it expires soon, or if the CA keys have changed.

    Raises:
        TlsConfigError: see `load_authorities`.
        OSError: the certificate could not be stored.
    """
    authorities, own = load_authorities(config), None
    with suppress(TlsConfigError):
        own = read_certificate(config)
    if own and _is_current(own, authorities) and not own.problem(config.node.name, config.cluster.id):
        return
    # The removal of a member revokes the certificates that became valid before it. A renewal must not undo that. A
    # first certificate is not backdated, so that a node with an empty disk can reuse a removed member's name at once.
    not_before = min(own.chain[0].not_valid_before_utc, utc_now()) if own else utc_now()
    issued = authorities[0].issue(config.node.name, RENEWED_VALIDITY_DAYS, not_before)
    store_file(config.data, TRUSTED_FILE, b"".join(each.files[CA_CERTIFICATE] for each in authorities))
    store_file(config.data, MEMBER_FILE, issued.certificate + issued.key)
    log.info("certificate_issued", extra={"expires": issued.expires.isoformat(), "ca_keys": len(authorities)})


def _is_current(own: MemberCertificate, authorities: list[CertificateAuthority]) -> bool:
    has_same_keys = [each.public_key() for each in own.trusted] == [each.key.public_key() for each in authorities]
    return has_same_keys and own.issuer == own.trusted[0] and own.expires > utc_now() + RENEW_BEFORE
