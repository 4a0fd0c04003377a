"""The operations on the node's status, the read leases and the leadership."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from node.access import Action
from node.cluster import calls
from node.cluster.client import UnreachableMember
from node.cluster.this_member import STANDALONE_REASON
from node.errors import Conflict, MemberUnknown
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest
from node.schemas.base import NoArguments, Schema
from node.schemas.replication import MemberLeases
from node.schemas.status import NodeStatus


class ClusterLeases(Schema, frozen=True):
    """The read lease status of every member, starting with the member that received the request.

    Only the leader's entry lists the lease holders. `ineligible` names the witnesses and edges, which hold no lease.
    """

    members: tuple[MemberLeases, ...]
    ineligible: tuple[str, ...] = ()


class LeaderName(ApiRequest, frozen=True):
    """The name of the member that is the leader (in a response) or should become the leader (in a request)."""

    member: Annotated[str, Meta(max_length=63)]


@operation("GET", "/status", Action.INSPECT)
async def get_status(services: Services, _: ApiRequest) -> NodeStatus:
    """Get the status of this node."""
    return await services.node_status()


@operation("GET", "/leases", Action.INSPECT)
async def get_leases(services: Services, _: ApiRequest) -> ClusterLeases:
    """Query every member's read lease, when it was last confirmed, and which members are delaying writes and why."""
    members = []
    for reply in await services.cluster.call_all(calls.leases, NoArguments()):
        if isinstance(reply, UnreachableMember):
            members.append(MemberLeases(reply.member, reply.region, state="unreachable", reason=reply.reason))
        else:
            members.append(reply)

    membership = services.members.membership
    ineligible = [member.name for member in membership.members if not member.lease] if membership else []
    return ClusterLeases(members=tuple(members), ineligible=tuple(ineligible))


@operation("POST", "/cluster/leader", Action.MANAGE, Conflict)
async def move_leader(services: Services, request: LeaderName) -> LeaderName:
    """Transfer leadership to the given member. The response is sent once the transfer is complete."""
    if unknown := services.cluster.unknown([request.member]):
        raise MemberUnknown(unknown)
    if not services.config.is_member:
        raise Conflict(f"cannot transfer leadership: {STANDALONE_REASON}")
    membership = services.members.membership
    member = membership.get(request.member) if membership else None
    if member and member.role != "voter":
        raise Conflict(f"{member.name} cannot lead, because it has the role {member.role}: make it a voter first")
    await services.this_member.move_leader(request.member)
    return request
