"""Mutual TLS between nodes: both sides present a certificate signed by the cluster's CA.

The certificate's common name (CN) is the member name, and its organization (O) is the cluster id. It is valid for the
host name `<member>.<cluster id>.meridian`, which clients use for a member regardless of its address.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Callable, Container, Mapping
from typing import Any

from node.config.schema import Config
from node.pki.credentials import credential_paths, require_valid
from node.pki.reloading import Reloading

log = logging.getLogger(__name__)


def server_context(config: Config) -> Reloading[ssl.SSLContext]:
    """Return a server context that rejects client certificates which the cluster's CA has not signed.

    A client may also have no certificate, so that it can ask to join. The server must keep such clients apart.

    Raises:
        ssl.SSLError, OSError: the certificates or the key could not be loaded.
    """
    return _reloading(config, ssl.PROTOCOL_TLS_SERVER, ssl.CERT_OPTIONAL)


def client_context(config: Config) -> Reloading[ssl.SSLContext]:
    """Return a client context that verifies the server's certificate and host name.

    Raises:
        ssl.SSLError, OSError: the certificates or the key could not be loaded.
    """
    return _reloading(config, ssl.PROTOCOL_TLS_CLIENT, ssl.CERT_REQUIRED)


def _reloading(config: Config, protocol: int, verify_mode: ssl.VerifyMode) -> Reloading[ssl.SSLContext]:
    def load() -> ssl.SSLContext:
        context = ssl.SSLContext(protocol)
        paths = credential_paths(config)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.verify_mode = verify_mode
        context.set_alpn_protocols(["http/1.1"])
        context.load_verify_locations(paths.ca)
        context.load_cert_chain(paths.certificate, paths.key, password="")  # Never prompt for a passphrase.
        return context

    return Reloading(lambda: credential_paths(config), load, lambda _: require_valid(config))


class PeerVerifier:
    """A check that a peer's certificate names one of the other members of this cluster, and is not revoked.

    `is_revoked` takes a member name and the Unix time at which the certificate became valid.
    """

    def __init__(self, cluster_id: str, peers: Container[str], is_revoked: Callable[[str, float], bool]) -> None:
        self._cluster_id = cluster_id
        self._peers = peers
        self._is_revoked = is_revoked

    def __call__(self, certificate: Mapping[str, Any]) -> bool:
        """Return whether to accept a verified certificate, given in `getpeercert` format. Logs rejections."""
        members = _subject_values(certificate, "commonName")
        clusters = _subject_values(certificate, "organizationName")
        is_member = clusters == [self._cluster_id] and len(members) == 1 and members[0] in self._peers
        if is_member and not self._is_revoked(members[0], ssl.cert_time_to_seconds(certificate["notBefore"])):
            return True
        log.warning("peer_refused", extra={"members": members, "clusters": clusters})
        return False


def member_name(certificate: Mapping[str, Any]) -> str:
    """Return the name of the member in a certificate that `PeerVerifier` has accepted."""
    return _subject_values(certificate, "commonName")[0]


def _subject_values(certificate: Mapping[str, Any], kind: str) -> list[str]:
    return [value for part in certificate.get("subject", ()) for key, value in part if key == kind]
