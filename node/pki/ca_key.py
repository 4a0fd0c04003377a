"""The parsing of the file `cluster.ca_key`."""

from __future__ import annotations

import re
from pathlib import Path

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from node.config.schema import Config
from node.pki.ca import CertificateAuthority
from node.pki.reloading import TlsConfigError

# A truncated key matches too, so that it is reported instead of being skipped.
_PEM_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY-----[^-]*(?:-----END [A-Z ]*PRIVATE KEY-----)?")
_CURVES = (ec.SECP256R1, ec.SECP384R1)  # The curves that both OpenSSL and gRPC accept.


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
