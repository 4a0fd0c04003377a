"""The controller that raises the cluster version once every member supports a higher one, as in etcd.

The leader asks the running members instead of relying on what they reported earlier, so a member that has been rolled
back, or is stopped for that purpose, holds the version down. An edge does that only while it responds.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Container, Sequence

from consensus.state.commands.cluster import RaiseClusterVersion
from consensus.state.read.view import ReadTxn
from consensus.version import MAX_CLUSTER_VERSION, RELEASE
from node.access import Action
from node.cluster.calls import MemberContext, peer_call
from node.cluster.client import ClusterClient, UnreachableMember
from node.cluster.roles import edge_names
from node.cluster.settings import SETTINGS_KIND, current_settings
from node.management.controllers import Controller, ControllerContext
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest
from node.schemas.base import NoArguments, Schema

INTERVAL_SECONDS = 1.0

log = logging.getLogger(__name__)


class MemberVersion(Schema, frozen=True):
    """The release that a member is running.

    Attributes:
        max_cluster_version: The highest cluster version that the release supports, or null if the member is
            unreachable.
        reason: The reason why the member is unreachable.
    """

    member: str
    region: str
    release: str = ""
    max_cluster_version: int | None = None
    reason: str = ""


class ClusterVersion(Schema, frozen=True):
    """The cluster version in this node's state, and the releases of the members.

    Attributes:
        held: Whether `upgrade.hold` in ClusterSettings prevents the version from being raised.
    """

    cluster_version: int
    held: bool
    members: tuple[MemberVersion, ...]


@peer_call("version")
async def version(context: MemberContext, request: NoArguments) -> MemberVersion:
    """Return the release that the member is running."""
    return MemberVersion(
        member=context.this_member.member,
        region=context.this_member.region,
        release=RELEASE,
        max_cluster_version=MAX_CLUSTER_VERSION,
    )


@operation("GET", "/cluster/version", Action.INSPECT)
async def get_cluster_version(services: Services, _: ApiRequest) -> ClusterVersion:
    """Get the cluster version, and query every member for the release that it is running."""
    members = await _member_versions(services.cluster)
    current, held = services.state.read_blocking(_version_and_hold)
    return ClusterVersion(cluster_version=current, held=held, members=members)


async def raise_version(context: ControllerContext) -> None:
    """Raise the cluster version as far as all members allow, until it is the highest that this build supports."""
    while await context.read_local(lambda txn: txn.cluster_version) < MAX_CLUSTER_VERSION:
        await context.until(lambda txn: not _is_held(txn), SETTINGS_KIND)
        members = await _member_versions(context.cluster)
        supported = supported_version(members, await context.read_local(edge_names))

        # Read the hold again, because querying the members can take seconds.
        current, held = await context.read_local(_version_and_hold)
        if supported > current and not held:
            await context.propose_or_raise(RaiseClusterVersion(supported))
            log.info("cluster_version_raised", extra={"version": supported})

        await asyncio.sleep(INTERVAL_SECONDS)
        await context.metadata.sync()


def supported_version(members: Sequence[MemberVersion], edges: Container[str]) -> int:
    """Return the highest version that all members support, or 0 if one that is not an edge is unreachable."""
    counted = [member for member in members if member.release or member.member not in edges]
    return min(member.max_cluster_version or 0 for member in counted)


async def _member_versions(cluster: ClusterClient) -> tuple[MemberVersion, ...]:
    return tuple(
        MemberVersion(member=reply.member, region=reply.region, reason=reply.reason)
        if isinstance(reply, UnreachableMember)
        else reply
        for reply in await cluster.call_all(version, NoArguments())
    )


def _version_and_hold(txn: ReadTxn) -> tuple[int, bool]:
    return txn.cluster_version, _is_held(txn)


def _is_held(txn: ReadTxn) -> bool:
    return current_settings(txn).upgrade.hold


CONTROLLER = Controller("upgrade", raise_version)
