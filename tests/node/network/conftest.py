"""A proxy in the environment, and a resolver that sends no queries."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from typing import Any

import pytest

from node.config.addresses import parse_ip
from tests.support.outbound.proxy import ForwardProxy, direct_network, serving  # noqa: F401


@pytest.fixture(autouse=True)
def names(monkeypatch: pytest.MonkeyPatch, direct_network: None) -> dict[str, list[str]]:  # noqa: F811
    """Return the addresses of the only names that resolve. A test can add to them."""
    known = {"localhost": ["127.0.0.1"]}
    resolve = socket.getaddrinfo

    def look_up(host: str, *arguments: Any, **options: Any) -> list[Any]:
        addresses = [host] if parse_ip(host) else known.get(host)
        if not addresses:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [result for address in addresses for result in resolve(address, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    return known


@pytest.fixture
def proxy(monkeypatch: pytest.MonkeyPatch, names: object) -> Iterator[ForwardProxy]:
    with serving(ForwardProxy()) as server:
        monkeypatch.setenv("http_proxy", server.url)
        monkeypatch.setenv("https_proxy", server.url)
        yield server
