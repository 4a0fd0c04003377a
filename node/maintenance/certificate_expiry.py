"""Reports when the certificate that the registry presents to clients expires."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

from cryptography import x509

from node.config.schema import ListenConfig
from node.pki.tls import TlsConfigError, load_tls_context
from node.telemetry import metrics

POLL_SECONDS = 30.0


async def report_certificate_expiry(listen: ListenConfig) -> None:
    """Update the gauge until cancelled. A node without TLS has nothing to report."""
    while listen.tls_certificate:
        # Gateways keep the previous certificate while the files are unusable, so the gauge keeps its value too.
        with suppress(TlsConfigError, OSError, ValueError):
            metrics.TLS_EXPIRY.set(await asyncio.to_thread(_read_expiry, listen))
        await asyncio.sleep(POLL_SECONDS)


def _read_expiry(listen: ListenConfig) -> float:
    load_tls_context(listen)
    chain = x509.load_pem_x509_certificates(Path(listen.tls_certificate).read_bytes())
    return min(certificate.not_valid_after_utc for certificate in chain).timestamp()
