"""The HTTP session of the trace exporter, which uses the proxy and the CAs of `node.network`."""

from __future__ import annotations

from typing import Any

from requests import Session
from requests.adapters import HTTPAdapter

from node import network


def otlp_session(url: str) -> Session:
    """Return a session for requests to one URL. Raises ConfigError if the proxy's variable is invalid."""
    session = Session()
    session.trust_env = False
    if proxy := network.proxy_for(url):
        session.proxies = {"all": proxy}
    session.mount("https://", _TlsAdapter())
    return session


class _TlsAdapter(HTTPAdapter):
    def __init__(self) -> None:
        super().__init__()
        self._tls = network.new_client_context()  # urllib3 adds its CAs and the client certificate to it.

    def build_connection_pool_key_attributes(self, *arguments: Any, **options: Any) -> Any:
        host, pool = super().build_connection_pool_key_attributes(*arguments, **options)
        return host, {**pool, "ssl_context": self._tls}
