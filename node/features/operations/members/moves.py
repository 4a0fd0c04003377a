"""The controller with which a member records its new address.

The new address is the one in `cluster.address`. If that is an IP address which the machine no longer has, it can also
be the machine's present address. A clone must never take over, so the member first has the others confirm, twice, that
nothing responds as this member at the recorded address.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Iterable
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from consensus.errors import LogUnavailable
from consensus.model.members import Member, MemberName, Membership
from consensus.state.read.cluster import get_membership
from consensus.system.backoff import Backoff
from node.cluster.calls import peer_call
from node.cluster.client import ClusterClient
from node.config.addresses import parse_ip, split_address
from node.config.schema import Config
from node.errors import Conflict
from node.features.operations.members.links import MAX_PROBE_SECONDS, PORT_NAMES, PortProbe, probe_members
from node.features.operations.members.members import change_membership
from node.features.operations.members.status import confirm_quorum
from node.management.controllers import Controller, ControllerContext
from node.management.services import Services
from node.metadata.watch import MEMBERSHIP
from node.runtime.alarm import read_alarm
from node.schemas.base import Schema

WATCH_SECONDS = 3.0  # It is also the time between the two confirmations, which outlasts the restart of a process.
MAX_RETRY_SECONDS = 30.0

Addresses = tuple[str, str]  # The `host:port` of a member's Raft listener and of its peer API.

log = logging.getLogger(__name__)


class LocateRequest(Schema, frozen=True):
    """A request to probe the calling member at its recorded address, and at `addresses` unless that is null.

    With `redirect`, the member that probes uses the new Raft address for a while, if only that one responds.
    """

    member: MemberName
    addresses: Addresses | None = None
    redirect: bool = False


class Location(Schema, frozen=True):
    """The result of one member's probes.

    Attributes:
        reaches_quorum: Whether the member that has probed reaches a quorum.
        is_at_old_address: Whether a node with the caller's certificate responds at the caller's recorded address.
        problem: The reason why the caller cannot be reached at its new address, or "".
    """

    member: str
    region: str
    reaches_quorum: bool
    is_at_old_address: bool
    problem: str = ""


@peer_call("location", processing_seconds=lambda _: MAX_PROBE_SECONDS, needs_store=False)
async def locate(services: Services, request: LocateRequest) -> Location:
    """Probe a member at its recorded address and at a new one."""
    membership = services.members.membership
    member = membership.get(request.member) if membership else None
    own = services.config.node
    if membership is None or member is None:
        return Location(own.name, own.region, reaches_quorum=False, is_at_old_address=False)

    candidates = (_at(member, request.addresses),) if request.addresses else ()
    old_probes, new_probes, quorum = await asyncio.gather(
        probe_members(services.config, replace(membership, members=(member,))),
        probe_members(services.config, replace(membership, members=candidates)),
        confirm_quorum(services),
    )
    is_at_old_address = _is_at_old_address(old_probes, new_probes)
    failures = [f"{PORT_NAMES[probe.port]} port: {probe.problem}" for probe in new_probes if probe.problem]

    if request.addresses and request.redirect and not is_at_old_address and not failures:
        with suppress(LogUnavailable):  # A member that has halted has no links.
            await services.metadata.redirect_link(member.name, request.addresses[0])
    return Location(own.name, own.region, quorum.is_confirmed, is_at_old_address, "; ".join(failures))


def _is_at_old_address(old_probes: Iterable[PortProbe], new_probes: Iterable[PortProbe]) -> bool:
    """Judge by the ports that change. Without a new address, the Raft port counts, which a halted member closes."""
    new_addresses = {probe.address for probe in new_probes}
    if not new_addresses:
        return any(probe.responded for probe in old_probes if probe.port == "raft")
    return any(probe.responded for probe in old_probes if probe.address not in new_addresses)


async def ask_for_location(cluster: ClusterClient, request: LocateRequest) -> list[Location]:
    """Send a request to all other members, and return the replies of those that respond."""
    replies = await cluster.call_others(locate, request)
    return [reply for reply in replies if isinstance(reply, Location)]


async def record_new_address(context: ControllerContext) -> None:
    """Record this member's address whenever it has changed."""
    if not context.config.is_member:
        return

    changes = context.watch(MEMBERSHIP)
    membership = await context.read_local(get_membership)
    backoff = Backoff(WATCH_SECONDS, MAX_RETRY_SECONDS)
    reported = ""
    while True:
        candidates = await _candidates(context.config, membership)
        if not candidates:
            backoff.reset()

        for addresses in candidates:
            problem = await _try_to_move(context, addresses)
            if problem and problem != reported:
                log.warning("address_not_recorded", extra={"address": addresses[0], "reason": problem})
                reported = problem

        seen = changes.seen
        await changes.wait(backoff.next_delay())
        if changes.seen != seen:
            membership = await context.read_local(get_membership)


async def _candidates(config: Config, membership: Membership | None) -> list[Addresses]:
    """Return the addresses that this member may have moved to, the configured one first."""
    configured = config.cluster.addresses[config.node.name], config.cluster.peer_api_addresses[config.node.name]
    member = membership.get(config.node.name) if membership else None
    recorded = (member.raft_address, member.peer_address) if member else configured

    candidates = [configured]
    host, _ = split_address(configured[0])
    if parse_ip(host) and not _is_local(host):
        peers = [address for name, address in config.cluster.addresses.items() if name != config.node.name]
        for present_host in await asyncio.to_thread(_source_hosts, peers):
            raft, peer_api = (f"{present_host}:{split_address(address)[1]}" for address in configured)
            candidates.append((raft, peer_api))

    candidates = [addresses for addresses in candidates if addresses != recorded]
    is_halted = bool(candidates) and await asyncio.to_thread(read_alarm, config.data) is not None
    return [] if is_halted else candidates


def _is_local(ip_address: str) -> bool:
    family = socket.AF_INET6 if ":" in ip_address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((ip_address, 0))
    except OSError:
        return False
    return True


def _source_hosts(destinations: Iterable[str]) -> list[str]:
    """Return this machine's IP addresses on the routes to some `host:port`. It sends nothing, but may block on DNS."""
    hosts = set()
    for destination in destinations:
        with suppress(OSError):
            family, kind, _, _, address = socket.getaddrinfo(*split_address(destination), type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, kind) as probe:
                probe.connect(address)
                host = probe.getsockname()[0]
            hosts.add(f"[{host}]" if family == socket.AF_INET6 else host)
    return sorted(hosts)


async def _try_to_move(context: ControllerContext, addresses: Addresses) -> str:
    """Record the addresses if the others confirm them. Return the problem if an operator must act, and otherwise ""."""
    name = context.config.node.name
    for is_final in (False, True):
        await asyncio.sleep(WATCH_SECONDS if is_final else 0)
        replies = await ask_for_location(context.cluster, LocateRequest(name, addresses, redirect=is_final))
        is_cut_off = bool(context.cluster.others) and not replies
        if is_cut_off or any(reply.is_at_old_address for reply in replies):
            return ""
        if failed := next((reply for reply in replies if reply.problem), None):
            return f"{failed.member} reaches this member neither there nor at its recorded address ({failed.problem})"

    try:
        await change_membership(context.read_local, context.metadata, partial(_with_addresses, name, addresses))
    except (LogUnavailable, Conflict) as error:
        return str(error)
    log.info("address_recorded", extra={"address": addresses[0]})
    return ""


def _with_addresses(name: str, addresses: Addresses, membership: Membership) -> Membership:
    member = membership.get(name)
    if member is None or (member.raft_address, member.peer_address) == addresses:
        return membership
    return membership.with_member(_at(member, addresses))


def _at(member: Member, addresses: Addresses) -> Member:
    raft_address, peer_address = addresses
    return replace(member, raft_address=raft_address, peer_address=peer_address, moved=True)


CONTROLLER = Controller("address", record_new_address, on_every_member=True, needs_store=False)
