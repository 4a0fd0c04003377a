"""Lets a member that has a drill's fault, and so may have no quorum, show and stop the drill through another region."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from consensus.errors import LogError
from consensus.proposer import current_actor
from consensus.state.commands.base import Actor
from consensus.system import clock
from node.access import AccessDenied, Action, InvalidCredentials
from node.auth.principal import Login, Principal
from node.cluster.calls import peer_call
from node.errors import ManagementError, StateUnconfirmed
from node.features.operations.drills.runs import commit, find_run, stop_change
from node.features.operations.drills.schemas import DrillRun
from node.management.services import Services
from node.runtime.faults import FaultFile
from node.schemas.base import Schema
from node.supervisor.handles import runtime_directory

MAX_TRIED_MEMBERS = 2
STOP_SECONDS = 6.0  # A write may have to wait for an election.


class ForwardedDrillRequest(Schema, frozen=True):
    """A request to read or stop a run. `login` has no secret, and is None for a caller that needs no login.

    `signing_keys` has the ids of the keys that the sender accepts. With a stolen one, any login can be forged.
    """

    id: str
    stop: bool
    principal: str
    address: str
    login: Login | None
    signing_keys: tuple[str, ...] = ()


class ForwardedDrillReply(Schema, frozen=True):
    """The run, or None if the member has refused the request or has no quorum either."""

    member: str
    region: str
    run: DrillRun | None


def has_fault(services: Services) -> bool:
    """Return whether a fault is in effect on this member."""
    return FaultFile(runtime_directory(services.config)).active() is not None


async def forward(services: Services, run_id: str, *, stop: bool) -> DrillRun | None:
    """Have a member in another region read or stop a run for the caller. Return None if none has done so."""
    caller = services.caller
    login = caller.login._replace(provider_token="") if isinstance(caller, Principal) else None
    signing_keys = tuple(caller.state.keys) if isinstance(caller, Principal) else ()
    request = ForwardedDrillRequest(run_id, stop, caller.name, services.address, login, signing_keys)

    membership = services.members.membership
    members = membership.members if membership else ()
    others = [member.name for member in members if member.region != services.config.node.region]
    for name in others[:MAX_TRIED_MEMBERS]:
        reply = await services.cluster.call(name, forwarded_drill_request, request)
        if isinstance(reply, ForwardedDrillReply) and reply.run:
            return reply.run
    return None


@peer_call("faults/drill", processing_seconds=lambda request: STOP_SECONDS if request.stop else 0.0)
async def forwarded_drill_request(services: Services, request: ForwardedDrillRequest) -> ForwardedDrillReply:
    """Read or stop a run. Faults do not affect this path."""
    run = None
    with suppress(AccessDenied, ManagementError, StateUnconfirmed, LogError):
        if request.login:
            await _authorize(services, request, request.login)
        if request.stop:
            current_actor.set(Actor(request.principal, request.address))
            run = await commit(services.read, services.proposer, partial(stop_change, request.id, request.principal))
        else:
            run = await services.read(partial(find_run, request.id))
    return ForwardedDrillReply(services.config.node.name, services.config.node.region, run)


async def _authorize(services: Services, request: ForwardedDrillRequest, login: Login) -> None:
    """Check the caller again, because the sender may have missed a revocation."""
    state = await services.read(services.access.load)
    if request.signing_keys and state.keys.keys().isdisjoint(request.signing_keys):  # A revocation deletes them all.
        raise InvalidCredentials("the member that checked the login still accepts revoked signing keys")

    principal = Principal(state, login)
    if principal.expires_ms <= clock.cluster_ms():
        raise InvalidCredentials(f"the credentials of {principal.name} have expired")
    principal.check_address(request.address)
    principal.authorize(Action.DRILL if request.stop else Action.INSPECT)
