"""The addresses at which a member's metadata server reaches the others, and its check that it is not a clone."""

from __future__ import annotations

import asyncio
import ssl
import threading
from collections.abc import Mapping
from typing import TYPE_CHECKING

from consensus.errors import MemberHalted
from consensus.model.members import Member, Membership
from consensus.transport.handshake import dns_name
from node.config.addresses import reachable_address, split_address
from node.config.schema import Config
from node.pki.credentials import credential_paths

if TYPE_CHECKING:
    from consensus.transport.grpc import GrpcTransport

REDIRECT_SECONDS = 60.0
PROBE_SECONDS = 3.0


class PeerLinks:
    """Keeps the transport's links and its list of accepted callers in line with the membership."""

    def __init__(self, config: Config, transport: GrpcTransport) -> None:
        self._config = config
        self._transport = transport
        self._lock = threading.Lock()
        self._recorded: dict[str, str] = {}
        self._redirected: dict[str, str] = {}
        self._expiries: dict[str, asyncio.TimerHandle] = {}

    def follow(self, links: Mapping[str, Member], committed: Membership | None) -> None:
        """Open a link to each of `links`, and accept those and the committed members. Any thread may call this."""
        names = set(links)
        if committed:
            names.update(member.name for member in committed.members)
        self._transport.authenticator.membership = committed
        self._transport.authenticator.peers = frozenset(names - {self._config.node.name})

        contacts = self._config.cluster.addresses
        with self._lock:
            self._recorded = {
                name: reachable_address(member, member.raft_address, contacts) for name, member in links.items()
            }
            self._set_peers()

    def redirect(self, name: str, address: str) -> None:
        """Use another Raft address for a member that has moved, for REDIRECT_SECONDS.

        The member can then record that address, even if the quorum depends on it.
        """
        if earlier := self._expiries.get(name):
            earlier.cancel()
        self._expiries[name] = asyncio.get_running_loop().call_later(REDIRECT_SECONDS, self._end_redirect, name)
        with self._lock:
            self._redirected[name] = address
            self._set_peers()

    def _end_redirect(self, name: str) -> None:
        with self._lock:
            del self._redirected[name]
            self._set_peers()

    def _set_peers(self) -> None:
        addresses = {name: self._redirected.get(name, address) for name, address in self._recorded.items()}
        self._transport.set_peers(addresses)


async def refuse_clone(config: Config, membership: Membership | None) -> None:
    """Check that no other node runs as this member. Call this before the node listens on its Raft port.

    A clone of a whole machine passes the log's check for copies, and would displace its original at the other members.

    Raises:
        MemberHalted: a node with this member's certificate responds at the member's recorded address.
    """
    member = membership.get(config.node.name) if membership else None
    if member is None:
        return

    for pause_seconds in (0.0, PROBE_SECONDS):  # The previous process of this node may still be exiting.
        await asyncio.sleep(pause_seconds)
        if not await _responds_as_this_member(config, member.raft_address):
            return
    raise MemberHalted("copied", f"another node is running as {member.name} at {member.raft_address}")


async def _responds_as_this_member(config: Config, address: str) -> bool:
    paths = credential_paths(config)
    server_name = dns_name(config.node.name, config.cluster.id)
    try:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(paths.ca)
        tls.load_cert_chain(paths.certificate, paths.key)
        tls.set_alpn_protocols(["h2"])
        async with asyncio.timeout(PROBE_SECONDS):
            _, writer = await asyncio.open_connection(*split_address(address), ssl=tls, server_hostname=server_name)
    except OSError, ValueError:
        return False
    writer.transport.abort()
    return True
