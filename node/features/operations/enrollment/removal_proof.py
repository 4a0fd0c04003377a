"""The way in which a member learns of its removal after the CA has been replaced.

The other members normally report a removal when they refuse a connection. After a rotation, that connection ends in
the TLS handshake. The old CA has therefore signed a proof of each removal, which the members give to any client.
Without it, old voters that return after a recovery would continue their cluster.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from consensus.errors import ConsensusError
from consensus.raft.identity import MEMBER_FILE, load_identity
from consensus.state.read.cluster import get_membership
from node.cluster.client import UnreachableMember
from node.config.addresses import reachable_address
from node.config.schema import Config
from node.errors import NotFound
from node.features.operations.enrollment.authority import get_authority, member_trust
from node.features.operations.enrollment.protocol import REMOVAL_PATH, EnrollmentFailed, connect
from node.features.operations.members.links import known_members
from node.management.controllers import Controller, ControllerContext
from node.management.services import Services
from node.metadata.watch import LEADERSHIP
from node.pki.ca import is_removal_signed
from node.pki.credentials import read_certificate
from node.pki.reloading import TlsConfigError
from node.runtime.alarm import raise_alarm, read_alarm
from node.schemas.base import NoArguments

CHECK_SECONDS = 30.0
LEADERLESS_CHECK_SECONDS = 2.0


async def removal_proof(services: Services, member_id: str) -> bytes:
    """Return the proof that the member with this id has been removed, or raise NotFound."""
    authority = await services.read_local(lambda txn: get_authority(txn, services.config.cluster.id))
    if authority is None or member_id not in authority.removal_proofs:
        raise NotFound("no removal of this member is known")
    return authority.removal_proofs[member_id]


async def is_removal_proven(config: Config, member_id: str, addresses: Iterable[str]) -> bool:
    """Return whether a peer API at one of the addresses has a proof of removal from a CA that this node trusts."""
    proofs = await asyncio.gather(*(_fetch_proof(address, member_id) for address in addresses))
    trusted = read_certificate(config).trusted if any(proofs) else []
    return any(is_removal_signed(authority, member_id, proof) for authority in trusted for proof in proofs)


async def _fetch_proof(address: str, member_id: str) -> bytes:
    try:
        async with connect(address) as connection:
            status, body = await connection.send("GET", f"{REMOVAL_PATH}?{member_id}")
    except EnrollmentFailed:
        return b""
    return body if status == 200 else b""


async def halt_if_removed(context: ControllerContext) -> None:
    """Ask the members that this one cannot call whether it has been removed, and raise the alarm if it has."""
    config = context.config
    changes = context.watch(LEADERSHIP)
    while True:
        with suppress(ConsensusError, TlsConfigError, OSError):  # The health checks report a failing disk.
            is_running = (config.data / "wal" / MEMBER_FILE).exists() and read_alarm(config.data) is None
            if is_running and await _is_removed(context):
                reason = "it was removed from the cluster, which has since replaced its CA"
                await asyncio.to_thread(raise_alarm, config.data, "removed", reason)
        await changes.wait(CHECK_SECONDS if context.state_watch.leadership.leader else LEADERLESS_CHECK_SECONDS)


async def _is_removed(context: ControllerContext) -> bool:
    config = context.config
    replies = await context.cluster.call_others(member_trust, NoArguments())
    unreachable = {reply.member for reply in replies if isinstance(reply, UnreachableMember)}
    members = known_members(config, await context.read_local(get_membership))
    contacts = config.cluster.peer_api_addresses
    addresses = [
        reachable_address(member, member.peer_address, contacts) for member in members if member.name in unreachable
    ]
    return await is_removal_proven(config, load_identity(config.data / "wal").id, addresses)


CONTROLLER = Controller("removal-proof", halt_if_removed, on_every_member=True, needs_store=False, members_only=True)
