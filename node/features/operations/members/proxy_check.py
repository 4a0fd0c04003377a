"""The checks of the outbound proxy and the private CAs. `meridian doctor` runs them itself, and in the node."""

from __future__ import annotations

import asyncio

from consensus.system.tasks import run_all
from node import network
from node.access import Action
from node.config.loader import ConfigError
from node.config.outbound import OutboundConfig
from node.management.operation import operation
from node.management.services import Services
from node.outbound import OutboundError, ProxyRefused, translated_errors, unguarded_client
from node.schemas.api import ApiRequest
from node.schemas.base import Schema

PROBE_SECONDS = 5.0
PROBE_HOST = "meridian-doctor.invalid"  # It cannot exist (RFC 6761), so no request gets past the proxy.


class OutboundProblems(Schema, frozen=True):
    """The problems with the proxy and the CA file that a node uses. There are none if it uses neither."""

    problems: tuple[str, ...]


@operation("GET", "/outbound", Action.INSPECT)
async def check_outbound(services: Services, _: ApiRequest) -> OutboundProblems:
    """Check this node's `outbound.ca_file`, and that its proxy responds and accepts its credentials."""
    return OutboundProblems(await find_problems(services.config.outbound))


async def find_problems(settings: OutboundConfig) -> tuple[str, ...]:
    """Check the CA file, and that each proxy of this process responds and accepts its credentials."""
    try:
        await asyncio.to_thread(network.check_ca_file, settings)
        proxies = {network.proxy_for(f"{scheme}://{PROBE_HOST}"): scheme for scheme in ("http", "https")}
    except ConfigError as error:
        return (str(error),)

    problems = await run_all(_probe(proxy, scheme) for proxy, scheme in proxies.items() if proxy)
    return tuple(problem for problem in problems if problem)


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
