"""Probes of the two ports through which members reach each other, with a new mutual TLS connection each time."""

from __future__ import annotations

import asyncio
import os
import re
import ssl
from email.utils import parsedate_to_datetime
from typing import Literal

from msgspec.structs import replace

from consensus.model.members import Member, Membership
from consensus.system import clock
from consensus.transport.faults import CUT, LinkDelay, no_delay
from consensus.transport.handshake import dns_name
from node.cluster.store_owner import FOREIGN
from node.config.addresses import reachable_address, split_address
from node.config.schema import Config
from node.pki.credentials import credential_paths
from node.runtime.faults import ISOLATED
from node.schemas.base import Schema

PROBE_SECONDS = 3.0

Port = Literal["raft", "peer_api"]
PORT_NAMES: dict[Port, str] = {"raft": "Raft", "peer_api": "peer API"}

# With TLS 1.3, a client learns that its certificate was accepted only when the server sends data. The Raft port gets
# the HTTP/2 connection preface with an empty SETTINGS frame (RFC 9113, section 3.4).
_REQUESTS: dict[Port, bytes] = {
    "raft": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0",
    "peer_api": (
        b"GET /meridian/peer/v1/identity HTTP/1.1\r\nhost: peer\r\nmeridian-probe: 1\r\nconnection: close\r\n\r\n"
    ),
}
_SETTINGS_FRAME_TYPE = b"\x04"
_DATE = re.compile(rb"\r\ndate: ([ -~]+)\r\n", re.IGNORECASE)
_REFUSED = "the member closed the connection, so it does not accept this certificate or is not listening"


class PortProbe(Schema, frozen=True):
    """The result of a connection from the member `source` to one port of the member `target`.

    Attributes:
        problem: The reason why the connection failed. Empty if it worked.
        skew_seconds: How far the target's clock is ahead of the source's, to within about a second. Only the peer API
            reports its time.
    """

    source: str
    target: str
    port: Port
    address: str
    problem: str = ""
    skew_seconds: float = 0.0


def known_members(config: Config, membership: Membership | None) -> list[Member]:
    """Return the members, or the configured ones as voters if no membership is recorded."""
    if membership:
        return list(membership.members)
    return [Member(name, "", voter=True) for name in sorted(config.cluster.addresses)]


async def probe_members(
    config: Config, membership: Membership | None, link_delay: LinkDelay = no_delay
) -> tuple[PortProbe, ...]:
    """Connect to both ports of every other member, within PROBE_SECONDS."""
    links = []
    for member in known_members(config, membership):
        if member.name == config.node.name:
            continue
        addresses: dict[Port, str] = {
            "raft": reachable_address(member, member.raft_address, config.cluster.addresses),
            "peer_api": reachable_address(member, member.peer_address, config.cluster.peer_api_addresses),
        }
        for port, address in addresses.items():
            links.append(PortProbe(source=config.node.name, target=member.name, port=port, address=address))
    probes = await asyncio.gather(*(_probe(config, link, link_delay) for link in links))

    # gRPC completes the handshake on the Raft port of an isolated member, so only the peer API reveals the fault.
    isolated = {probe.target for probe in probes if probe.problem == ISOLATED}
    return tuple(replace(probe, problem=ISOLATED) if probe.target in isolated else probe for probe in probes)


async def _probe(config: Config, link: PortProbe, link_delay: LinkDelay) -> PortProbe:
    if link_delay(link.target) == CUT:
        return replace(link, problem=f"{link.source} is {ISOLATED}")

    problem = ""
    skew = 0.0
    started_ms = clock.wall_ms()
    try:
        async with asyncio.timeout(PROBE_SECONDS):
            response = await _exchange(config, link)
        if ISOLATED.encode() in response:
            problem = ISOLATED
        elif FOREIGN.encode() in response:
            problem = FOREIGN
        elif date := _DATE.search(response):
            # The header is truncated to seconds, and was written at some point during the exchange.
            remote = parsedate_to_datetime(date[1].decode()).timestamp()
            ahead_seconds = max(remote - clock.wall_ms() / 1000, 0)
            behind_seconds = max(started_ms / 1000 - (remote + 1), 0)
            skew = ahead_seconds - behind_seconds
        elif not response:
            problem = _REFUSED
        elif link.port == "raft" and response[3:4] != _SETTINGS_FRAME_TYPE:
            problem = "this is not a Raft port"
    except TimeoutError:
        problem = f"no response within {PROBE_SECONDS:g} s"
    except ssl.SSLCertVerificationError as error:
        problem = f"its certificate is not valid: {error.verify_message}"
    except ssl.SSLError as error:
        problem = f"TLS failed: {(error.reason or str(error)).replace('_', ' ').lower()}"
    except ConnectionResetError:
        problem = _REFUSED
    except (OSError, ValueError) as error:
        problem = os.strerror(error.errno).lower() if isinstance(error, ConnectionError) and error.errno else str(error)
    return replace(link, problem=problem, skew_seconds=round(skew, 1))


async def _exchange(config: Config, link: PortProbe) -> bytes:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    paths = credential_paths(config)
    context.load_verify_locations(paths.ca)
    context.load_cert_chain(paths.certificate, paths.key)
    context.set_alpn_protocols(["h2" if link.port == "raft" else "http/1.1"])

    name = dns_name(link.target, config.cluster.id)
    reader, writer = await asyncio.open_connection(*split_address(link.address), ssl=context, server_hostname=name)
    try:
        writer.write(_REQUESTS[link.port])
        return await reader.read(4096)
    finally:
        writer.transport.abort()
