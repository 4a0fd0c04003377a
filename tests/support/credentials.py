"""Member certificates for tests that run no join."""

from __future__ import annotations

from pathlib import Path

from node.pki.ca import IssuedCertificate
from node.pki.credentials import MEMBER_FILE, TRUSTED_FILE, store_file


def store_certificate(data_dir: Path, issued: IssuedCertificate) -> None:
    """Put a certificate, its key and its CA where a member expects them."""
    store_file(data_dir, TRUSTED_FILE, issued.ca)
    store_file(data_dir, MEMBER_FILE, issued.certificate + issued.key)
