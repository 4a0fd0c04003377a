"""The restriction of administrative rights to this machine, which applies while authentication is off.

A loopback address alone is not enough. A web page can make a browser send requests to a loopback address, directly or
through a DNS name that its author controls (DNS rebinding). A reverse proxy also connects from one.
"""

from __future__ import annotations

import re

from starlette.requests import Request

from node.config.addresses import parse_ip
from node.errors import NotLoopback
from node.http.request import FORWARDED

_HOST = re.compile(r"(?:\[(?P<ipv6>[0-9a-f:.]+)\]|(?P<name>[a-z0-9.-]+))(?::[0-9]{1,5})?")
_PROXY_HEADERS = ("forwarded", "x-forwarded-for", "x-forwarded-host", "x-real-ip")
_HINT = "Authentication is off, so run the command on the node, or use an SSH tunnel to its loopback address."


def require_local(request: Request) -> None:
    """Check that a request comes directly from a program on this machine.

    Raises:
        NotLoopback: the client's address, the Host header or the Origin header is foreign, or a proxy sent the request.
    """
    if request.client is None or not _is_loopback(request.client.host):
        raise NotLoopback(f"the management API serves only loopback clients. {_HINT}")
    if FORWARDED in request.scope or any(name in request.headers for name in _PROXY_HEADERS):
        raise NotLoopback(
            f"the management API does not serve proxies, including those in http.trusted_proxies. {_HINT}"
        )

    hosts = [host.lower() for host in request.headers.getlist("host")]
    match = _HOST.fullmatch(hosts[0]) if len(hosts) == 1 else None
    if not match or not (match["name"] == "localhost" or _is_loopback(match["ipv6"] or match["name"])):
        raise NotLoopback(f"the Host header must be localhost or a loopback address. {_HINT}")
    if any(origin.lower() != f"{request.scope['scheme']}://{hosts[0]}" for origin in request.headers.getlist("origin")):
        raise NotLoopback("the management API does not serve cross-origin requests")


def _is_loopback(text: str) -> bool:
    address = parse_ip(text)
    return address is not None and address.is_loopback
