"""The HTTP session of the trace exporter, which uses the proxy and the CAs of `node.network`.

The HTTP library is imported on first use, because most nodes export no traces.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from node import network

if TYPE_CHECKING:
    from requests import Session


def otlp_session(url: str) -> Session:
    """Return a session for requests to one URL. Raises ConfigError if the proxy's variable is invalid."""
    from requests import Session
    from requests.adapters import HTTPAdapter

    tls = network.new_client_context()  # urllib3 adds its CAs and the client certificate to it.

    class TlsAdapter(HTTPAdapter):
        def build_connection_pool_key_attributes(self, *arguments: Any, **options: Any) -> Any:
            host, pool = super().build_connection_pool_key_attributes(*arguments, **options)
            return host, {**pool, "ssl_context": tls}

    session = Session()
    session.trust_env = False
    if proxy := network.proxy_for(url):
        session.proxies = {"all": proxy}
    session.mount("https://", TlsAdapter())
    return session
