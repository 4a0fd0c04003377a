"""The certificate and the accounts of a registry that requires TLS and credentials."""

from __future__ import annotations

import ssl
from dataclasses import dataclass
from pathlib import Path

from chaos.harness.access import RBAC
from chaos.harness.node import Settings

# Linux connects to loopback for this address. For 127.0.0.1, Docker, containerd and crane would assume plain HTTP.
TLS_HOST = "0.0.0.0"  # noqa: S104


@dataclass(frozen=True)
class Certificate:
    """The files of a self-signed certificate for 127.0.0.1 and `TLS_HOST`, which the proxy and the regions share."""

    path: Path
    key: Path

    @property
    def node_settings(self) -> Settings:
        """The settings of a node that requires TLS and credentials."""
        return {**RBAC, "listen.tls_certificate": str(self.path), "listen.tls_key": str(self.key)}

    def client_context(self) -> ssl.SSLContext:
        """Return a context that trusts only this certificate."""
        return ssl.create_default_context(cafile=self.path)

    def server_context(self) -> ssl.SSLContext:
        """Return a context that presents this certificate."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.path, self.key)
        return context


@dataclass(frozen=True)
class Security:
    """A registry's certificate, and the user names and secrets of two accounts that maintain every repository."""

    certificate: Certificate
    robot: tuple[str, str]
    user: tuple[str, str]
