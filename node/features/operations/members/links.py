"""Probes of the two ports through which members reach each other, with a new mutual TLS connection each time."""

from __future__ import annotations

import asyncio
import os
import re
import socket
import ssl
import struct
from contextlib import suppress
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from ipaddress import IPv6Address, ip_address
from pathlib import Path
from typing import Literal

from msgspec.structs import replace

from consensus.model.members import Member, Membership
from consensus.system import clock
from consensus.system.timeouts import timeout_in_steps
from consensus.transport.faults import CUT, LinkDelay, no_delay
from consensus.transport.handshake import dns_name
from node.cluster.store_owner import FOREIGN
from node.config.addresses import reachable_address, split_address
from node.config.schema import Config
from node.pki.credentials import credential_paths
from node.runtime.faults import ISOLATED
from node.schemas.base import Schema
from replication.peers.messages import RECIPIENT_HEADER, WRONG_RECIPIENT

PROBE_SECONDS = 3.0  # The time for a connection. The response may take this long too, plus its two round trips.
MAX_PROBE_SECONDS = 7.0

Port = Literal["raft", "peer_api"]
PORT_NAMES: dict[Port, str] = {"raft": "Raft", "peer_api": "peer API"}

# With TLS 1.3, a client learns that its certificate was accepted only when the server sends data. The Raft port gets
# the HTTP/2 connection preface with an empty SETTINGS frame (RFC 9113, section 3.4).
_HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0"
_SETTINGS_FRAME_TYPE = b"\x04"
_DATE = re.compile(rb"\r\ndate: ([ -~]+)\r\n", re.IGNORECASE)
_NO_CHECK_TIME = 0x200000  # X509_V_FLAG_NO_CHECK_TIME of OpenSSL, for which Python has no name.
SILENT = "it accepts connections, but does not respond"
ONE_WAY = "its packets arrive, but packets to it are lost"
_NO_CONNECTION = f"no response within {PROBE_SECONDS:g} s"
_SYN_RECEIVED = "03"  # A state in /proc/net/tcp.
NOT_LISTENING = "connection refused"
_INVALID_CERTIFICATE = "its certificate is not valid"
_TLS_FAILED = "TLS failed"
_REFUSED = "the member closed the connection, so it does not accept this certificate or is not listening"


class PortProbe(Schema, frozen=True):
    """The result of a connection from the member `source` to one port of the member `target`.

    Attributes:
        problem: The reason why the connection failed. Empty if it worked.
        skew_seconds: How far the target's clock is ahead of the source's, to within about a second. Only the peer API
            reports its time.
        responded: Whether a node with the target's certificate responded, even if there is a problem.
        round_trip_ms: The round-trip time, or null if the connection failed.
    """

    source: str
    target: str
    port: Port
    address: str
    problem: str = ""
    skew_seconds: float = 0.0
    responded: bool = False
    round_trip_ms: int | None = None

    @property
    def is_certificate_problem(self) -> bool:
        """Whether a server responded, but one side did not trust the other's certificate."""
        return self.problem.startswith((_INVALID_CERTIFICATE, _TLS_FAILED))

    @property
    def is_timeout(self) -> bool:
        """Whether the probe ran out of time, which a busy target and a cut link both cause."""
        return self.problem in (SILENT, _NO_CONNECTION)

    @property
    def target_answers_calls(self) -> bool:
        """Whether the target's peer API responded. A member that a drill has isolated responds only to probes."""
        return self.port == "peer_api" and self.responded and self.problem != ISOLATED

    @property
    def is_refusal(self) -> bool:
        """Whether a node responded, but does not regard the source as a member of its cluster."""
        return self.is_certificate_problem or self.problem in (_REFUSED, WRONG_RECIPIENT)


@dataclass(slots=True)
class _Attempt:
    """The progress of one probe. `remote_ips` are the addresses of the target's host."""

    remote_ips: tuple[str, ...] = ()
    is_connected: bool = False
    round_trip_seconds: float = 0.0


def known_members(config: Config, membership: Membership | None) -> list[Member]:
    """Return the members, or the configured ones as voters if no membership is recorded."""
    if membership:
        return list(membership.members)
    return [Member(name, "", voter=True) for name in sorted(config.cluster.addresses)]


async def probe_members(
    config: Config, membership: Membership | None, link_delay: LinkDelay = no_delay
) -> tuple[PortProbe, ...]:
    """Connect to both ports of every other member, within MAX_PROBE_SECONDS unless this process is late."""
    pending = []
    for member in known_members(config, membership):
        if member.name == config.node.name:
            continue
        addresses: dict[Port, str] = {
            "raft": reachable_address(member, member.raft_address, config.cluster.addresses),
            "peer_api": reachable_address(member, member.peer_address, config.cluster.peer_api_addresses),
        }
        recipient = membership.qualified_id(member.name) if membership else ""
        for port, address in addresses.items():
            link = PortProbe(source=config.node.name, target=member.name, port=port, address=address)
            pending.append(_probe(config, link, _request(port, recipient), link_delay))
    probes = await asyncio.gather(*pending)

    # These faults affect both ports. gRPC still completes its handshake, so only the peer API reveals them.
    faults = {probe.target: probe.problem for probe in probes if probe.problem in (ISOLATED, WRONG_RECIPIENT)}
    return tuple(replace(probe, problem=faults.get(probe.target, probe.problem)) for probe in probes)


def _request(port: Port, recipient: str) -> bytes:
    if port == "raft":
        return _HTTP2_PREFACE
    headers = f"host: peer\r\nmeridian-probe: 1\r\n{RECIPIENT_HEADER}: {recipient}\r\nconnection: close\r\n"
    return f"GET /meridian/peer/v1/identity HTTP/1.1\r\n{headers}\r\n".encode()


async def _probe(config: Config, link: PortProbe, request: bytes, link_delay: LinkDelay) -> PortProbe:
    if link_delay(link.target) == CUT:
        return replace(link, problem=f"{link.source} is {ISOLATED}")

    attempt = _Attempt()
    try:
        async with timeout_in_steps(MAX_PROBE_SECONDS):
            probe = await _probe_port(config, link, request, attempt)
    except TimeoutError:
        if attempt.is_connected:
            return replace(link, problem=SILENT)
        senders = await asyncio.to_thread(_read_stalled_senders, config)
        return replace(link, problem=_NO_CONNECTION if senders.isdisjoint(attempt.remote_ips) else ONE_WAY)

    if probe.problem:
        return probe
    return replace(probe, round_trip_ms=round(1000 * (attempt.round_trip_seconds + link_delay(link.target))))


def _read_stalled_senders(config: Config) -> set[str]:
    ports = {split_address(config.listen.raft)[1], split_address(config.listen.peer_api)[1]}
    senders: set[str] = set()
    for name in ("tcp", "tcp6"):
        with suppress(OSError):
            senders |= stalled_senders(Path("/proc/net", name).read_text(), ports)
    return senders


def stalled_senders(table: str, ports: set[int]) -> set[str]:
    """Return the IP addresses whose connection requests arrive at `ports`, but which do not acknowledge the reply.

    A link that loses the packets of one direction fails TCP connections in both. Only these half-open connections show
    which direction works. `table` is the content of /proc/net/tcp or /proc/net/tcp6 (see proc_net(5)).
    """
    senders = set()
    for line in table.splitlines()[1:]:
        _, local, remote, state, _, _, retransmissions, *_ = line.split()
        local_port = int(local.partition(":")[2], 16)
        if state != _SYN_RECEIVED or local_port not in ports or not int(retransmissions, 16):
            continue

        words = re.findall(".{8}", remote.partition(":")[0])  # Each is a number in the machine's byte order.
        address = ip_address(b"".join(struct.pack("=I", int(word, 16)) for word in words))
        mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
        senders.add(str(mapped or address))
    return senders


async def _probe_port(config: Config, link: PortProbe, request: bytes, attempt: _Attempt) -> PortProbe:
    started_ms = clock.wall_ms()
    response = b""
    try:
        tls = _tls_context(config, link.port, as_member=True)
        response = await _exchange(config, link, request, tls, attempt)
        problem = _problem_in(response, link.port)
    except TimeoutError:
        raise
    except (OSError, ValueError) as error:
        problem = _describe_error(error)

    if not response and attempt.is_connected and link.port == "peer_api":
        # A wrong clock at either end makes the certificates invalid. A client without one can still read the time.
        with suppress(OSError, ValueError):
            tls = _tls_context(config, link.port, as_member=False)
            response = await _exchange(config, link, request, tls, attempt)
        if WRONG_RECIPIENT.encode() in response:  # Another cluster need not accept this member's certificate.
            problem = WRONG_RECIPIENT
    return replace(link, problem=problem, skew_seconds=_skew_seconds(response, started_ms), responded=bool(response))


def _problem_in(response: bytes, port: Port) -> str:
    if not response:
        return _REFUSED
    for refusal in (ISOLATED, FOREIGN, WRONG_RECIPIENT):
        if refusal.encode() in response:
            return refusal
    is_wrong_protocol = port == "raft" and response[3:4] != _SETTINGS_FRAME_TYPE
    return "this is not a Raft port" if is_wrong_protocol else ""


def _describe_error(error: OSError | ValueError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"{_INVALID_CERTIFICATE}: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        return f"{_TLS_FAILED}: {(error.reason or str(error)).replace('_', ' ').lower()}"
    if isinstance(error, ConnectionResetError):
        return _REFUSED
    if isinstance(error, ConnectionError) and error.errno:
        return os.strerror(error.errno).lower()
    return str(error)


def _skew_seconds(response: bytes, started_ms: int) -> float:
    """Return how far the Date header of a response is ahead of this machine's clock, or 0 if there is none."""
    date = _DATE.search(response)
    if date is None:
        return 0.0
    try:
        remote = parsedate_to_datetime(date[1].decode()).timestamp()
    except ValueError:
        return 0.0

    # The header is truncated to seconds, and was written at some point during the exchange.
    ahead_seconds = max(remote - clock.wall_ms() / 1000, 0)
    behind_seconds = max(started_ms / 1000 - (remote + 1), 0)
    return round(ahead_seconds - behind_seconds, 1)


def _tls_context(config: Config, port: Port, *, as_member: bool) -> ssl.SSLContext:
    """Return the context of a member, or that of a client which has no certificate and ignores validity periods."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    paths = credential_paths(config)
    context.load_verify_locations(paths.ca)
    context.set_alpn_protocols(["h2" if port == "raft" else "http/1.1"])
    if as_member:
        context.load_cert_chain(paths.certificate, paths.key)
    else:
        context.verify_flags |= _NO_CHECK_TIME
    return context


async def _exchange(
    config: Config, link: PortProbe, request: bytes, context: ssl.SSLContext, attempt: _Attempt
) -> bytes:
    """Send a request, and return the start of the response. The progress is recorded in `attempt`."""
    loop = asyncio.get_running_loop()
    host, port = split_address(link.address)
    async with timeout_in_steps(PROBE_SECONDS):
        resolved = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        attempt.remote_ips = tuple(str(address[0]) for *_, address in resolved)
        started_at = clock.monotonic()
        reader, writer = await asyncio.open_connection(host, port)
        connected_at = clock.monotonic()

    attempt.is_connected = True
    try:
        async with timeout_in_steps(PROBE_SECONDS + 2 * (connected_at - started_at)):
            await writer.start_tls(context, server_hostname=dns_name(link.target, config.cluster.id))
            sent_at = clock.monotonic()
            writer.write(request)
            response = await reader.read(4096)
    finally:
        writer.transport.abort()

    # The handshake and the request each take a round trip. A proxy may have accepted the connection sooner.
    handshake_seconds = sent_at - connected_at
    request_seconds = clock.monotonic() - sent_at
    is_raft = link.port == "raft"  # That server sends its settings without waiting for the request.
    attempt.round_trip_seconds = handshake_seconds if is_raft else min(handshake_seconds, request_seconds)
    return response
