"""TLS contexts for clients that accept the same private CAs as Docker and curl."""

from __future__ import annotations

import ssl
from pathlib import Path


def verifying_context(*, cafile: Path | str | None = None, cadata: str | bytes | None = None) -> ssl.SSLContext:
    """Return a context that verifies the chain and the host name against the given CAs, or else the system's.

    By default, Python also requires that certificates follow the profile of RFC 5280 exactly. That rejects private
    CAs which Docker and curl accept, such as one from `openssl req -x509`, which has no key usage.

    Raises:
        OSError: the CAs cannot be read or parsed.
    """
    context = ssl.create_default_context(cafile=cafile, cadata=cadata)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
