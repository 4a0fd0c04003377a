"""Loads the TLS certificate that the registry presents to clients."""

from __future__ import annotations

import ssl
from pathlib import Path

from consensus.system.text import read_pem
from node.config.schema import ListenConfig
from node.pki.reloading import Reloading
from node.pki.reloading import TlsConfigError as TlsConfigError  # noqa: PLC0414


def load_tls_context(listen: ListenConfig) -> Reloading[ssl.SSLContext] | None:
    """Return a server context that follows the configured certificate's files, or None if the node serves plain HTTP.

    Raises:
        TlsConfigError: the certificate or its key is unusable.
    """
    if not listen.tls_certificate:
        return None
    paths = Path(listen.tls_certificate), Path(listen.tls_key)
    return Reloading(lambda: paths, lambda: tls_context(*paths))


def tls_context(certificate: Path, key: Path) -> ssl.SSLContext:
    """Return a server context for TLS 1.2 or newer.

    Raises:
        TlsConfigError: the certificate or its key is unusable.
    """
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # Let the client choose among the strong default ciphers. Clients written in Go choose AES-128-GCM, which is faster
    # than OpenSSL's first choice, and clients without AES instructions choose ChaCha20.
    context.options &= ~ssl.OP_CIPHER_SERVER_PREFERENCE
    # Issuing two TLS 1.3 session tickets takes about as long as the rest of the handshake. Container runtimes never use
    # them, and only the gateway that issued a ticket could accept it.
    context.num_tickets = 0
    context.set_alpn_protocols(["http/1.1"])
    try:
        for file in (certificate, key):
            read_pem(file)  # OpenSSL does not report which file it could not read, or why.
        # Without the callback, OpenSSL would block on a passphrase prompt at an unattended terminal.
        context.load_cert_chain(certificate, key, password=_refuse_passphrase)
    except ssl.SSLError as error:
        raise TlsConfigError(f"[listen] tls_certificate {certificate} with tls_key {key}: {_reason(error)}") from error
    except OSError as error:
        raise TlsConfigError(f"[listen] {error.filename or certificate}: {error.strerror}") from error
    except _PassphraseRequired as error:
        raise TlsConfigError(f"[listen] tls_key {key}: the key is encrypted; use a key without a passphrase") from error
    return context


class _PassphraseRequired(Exception):
    pass


def _refuse_passphrase() -> str:
    raise _PassphraseRequired


def _reason(error: ssl.SSLError) -> str:
    """Return OpenSSL's reason code as lower-case words."""
    return (error.reason or str(error)).replace("_", " ").lower()
