"""The operations that start, watch and abandon a migration. The members carry it out (`consensus.etcd.migration`)."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta
from msgspec.structs import replace

from consensus.model.members import MAX_ETCD_ENDPOINTS, EtcdEndpoint, EtcdPrefix, EtcdTarget, Membership
from consensus.state.read.cluster import get_membership
from consensus.system import entropy
from node.access import Action
from node.cluster.calls import MemberContext, peer_call
from node.cluster.client import UnreachableMember
from node.errors import Conflict, InvalidRequest
from node.features.operations.members.members import change_membership
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest
from node.schemas.base import NoArguments, Schema

_PATH = "/cluster/migration"

MigrationPhase = Literal["none", "preparing", "held", "done"]


class MigrationRequest(ApiRequest, frozen=True):
    """The etcd to migrate to. A repeated request continues the migration in progress.

    Attributes:
        endpoints: The URLs of etcd, for the members that have none in their configuration. The default is those of
            the migration in progress, or else `etcd.endpoints` of the member that gets the request.
        prefix: The prefix of the keys. The default is chosen in the same way.
        hold: Whether to stop before the cut-over, until the request is repeated without this field.
    """

    endpoints: Annotated[tuple[EtcdEndpoint, ...], Meta(max_length=MAX_ETCD_ENDPOINTS)] = ()
    prefix: EtcdPrefix | None = None
    hold: bool = False


class MemberReadiness(Schema, frozen=True):
    """One member's progress.

    Attributes:
        log_id: The id of the migration that the member knows of, or "".
        uses_etcd: Whether it has applied the cut-over entry.
        problem: The reason why it cannot use etcd yet, or "" if it can.
    """

    member: str
    region: str
    log_id: str = ""
    uses_etcd: bool = False
    problem: str = ""


class MigrationStatus(Schema, frozen=True):
    """The progress of a migration, as far as the member that gets the request has applied it.

    Attributes:
        phase: "none" on the embedded Raft, "preparing" until every member has reached etcd, "held" if the cut-over
            then waits for the operator, and "done" after the cut-over.
        keys: The prefix of all keys of this cluster in etcd.
        hold: Whether the cut-over waits for the operator.
        cut_over_index: The index of the last entry of the Raft log.
    """

    phase: MigrationPhase
    endpoints: tuple[str, ...] = ()
    keys: str = ""
    cut_over_index: int | None = None
    members: tuple[MemberReadiness, ...] = ()
    hold: bool = False


@peer_call("migration")
async def readiness(context: MemberContext, request: NoArguments) -> MemberReadiness:
    """Return whether the member can use etcd."""
    membership = await context.this_member.read_local(get_membership)
    if membership is None or membership.etcd is None:
        return MemberReadiness(context.this_member.member, context.this_member.region)

    reply = await context.this_member.leases()
    problem = reply.leases.log_problem if reply.leases else reply.reason
    return MemberReadiness(
        context.this_member.member, context.this_member.region, membership.etcd.id, membership.uses_etcd, problem
    )


@operation("GET", _PATH, Action.INSPECT)
async def get_migration(services: Services, _: ApiRequest) -> MigrationStatus:
    """Get the progress of the migration to etcd, and query every member. This works without a quorum."""
    membership = await services.read_local(get_membership)
    return await _status(services, membership)


@operation("PUT", _PATH, Action.MANAGE, InvalidRequest, Conflict)
async def start_migration(services: Services, request: MigrationRequest) -> MigrationStatus:
    """Start or continue a migration to etcd. The cut-over follows by itself once every member has reached etcd."""
    for endpoint in request.endpoints:
        _, _, port = endpoint.rpartition(":")
        if not 0 < int(port) < 2**16:
            raise InvalidRequest("endpoints: expected ports from 1 to 65535")

    configured = services.config.etcd
    log_id = entropy.token_bytes(8).hex()

    def change(membership: Membership) -> Membership:
        old = membership.etcd
        base = old or EtcdTarget(log_id, configured.endpoints, configured.prefix)
        new = replace(base, endpoints=request.endpoints or base.endpoints, prefix=request.prefix or base.prefix)
        if not new.endpoints:
            raise InvalidRequest("no etcd is given: pass its endpoints, or set etcd.endpoints on the members")
        if old and new != old:
            state = "already runs on" if membership.uses_etcd else "is being migrated to"
            advice = "set etcd.endpoints on the members" if membership.uses_etcd else "abort that migration first"
            raise Conflict(f"the cluster {state} {','.join(old.endpoints)} with the prefix {old.prefix}: {advice}")

        if not membership.uses_etcd:
            new = replace(new, hold=request.hold)
        return _with_target(membership, new)

    changed = await change_membership(services.read, services.metadata, change)
    return await _status(services, changed)


@operation("DELETE", _PATH, Action.MANAGE, Conflict)
async def abort_migration(services: Services, _: ApiRequest) -> MigrationStatus:
    """Abandon the migration to etcd, and stay on the embedded Raft. This is possible until the cut-over."""

    def change(membership: Membership) -> Membership:
        if membership.uses_etcd:
            raise Conflict("the cut-over has been made, so the migration can no longer be abandoned")
        return _with_target(membership, None)

    changed = await change_membership(services.read, services.metadata, change)
    return await _status(services, changed)


def _with_target(membership: Membership, target: EtcdTarget | None) -> Membership:
    if membership.etcd == target:
        return membership
    return replace(membership, version=membership.version + 1, etcd=target)


async def _status(services: Services, membership: Membership | None) -> MigrationStatus:
    if membership is None or membership.etcd is None:
        return MigrationStatus("none")
    target = membership.etcd

    members = []
    for reply in await services.cluster.call_all(readiness, NoArguments()):
        if isinstance(reply, UnreachableMember):
            members.append(MemberReadiness(reply.member, reply.region, problem=reply.reason))
        elif reply.log_id != target.id or (membership.uses_etcd and not reply.uses_etcd):
            members.append(replace(reply, problem=reply.problem or "it is catching up with the log"))
        else:
            members.append(reply)

    phase: MigrationPhase
    if membership.uses_etcd:
        phase = "done"
    elif target.hold and not any(member.problem for member in members):
        phase = "held"
    else:
        phase = "preparing"
    return MigrationStatus(phase, target.endpoints, target.root, target.index or None, tuple(members), target.hold)
