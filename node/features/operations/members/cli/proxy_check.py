"""The checks of `meridian doctor` for the outbound proxy and the private CAs."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from node import network
from node.config.loader import ConfigError
from node.config.outbound import OutboundConfig
from node.features.operations.members.diagnosis import Finding
from node.outbound import OutboundError, ProxyRefused, translated_errors, unguarded_client

PROBE_SECONDS = 5.0
PROBE_HOST = "meridian-doctor.invalid"  # It cannot exist (RFC 6761), so no request gets past the proxy.


def check_outbound(settings: OutboundConfig) -> Iterator[Finding]:
    """Check the CA file, and that each proxy responds and accepts its credentials."""
    try:
        network.check_ca_file(settings)
        proxies = {network.proxy_for(f"{scheme}://{PROBE_HOST}"): scheme for scheme in ("http", "https")}
    except ConfigError as error:
        yield Finding("error", "outbound", str(error), "Correct it, and restart the node.")
        return

    for proxy, scheme in proxies.items():
        if proxy is None:
            continue
        problem = asyncio.run(_probe(proxy, scheme))
        if problem:
            yield Finding(
                "error", "proxy", problem, "Check the proxy, and outbound.proxy or HTTP_PROXY and HTTPS_PROXY."
            )


async def _probe(proxy: str, scheme: str) -> str:
    """Return the problem of a proxy, if any. An error about the requested host is the expected result."""
    address, _ = network.split_proxy(proxy)
    try:
        with translated_errors():
            async with (
                unguarded_client() as client,
                asyncio.timeout(PROBE_SECONDS),
                client.head(f"{scheme}://{PROBE_HOST}/", allow_redirects=False) as response,
            ):
                status = response.status
    except ProxyRefused as error:
        status = error.status
    except OutboundError as error:
        return f"the proxy {address} does not work: {error}"
    except TimeoutError:
        return f"the proxy {address} did not respond within {PROBE_SECONDS:g} s"

    if status in (401, 407):
        return f"the proxy {address} requires a valid user name and password (status {status})"
    return ""
