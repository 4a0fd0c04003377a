"""The services of a gateway that the handlers of the management API use."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from consensus.proposer import Proposer
    from consensus.state.view import StateReader
    from node.cluster.client import ClusterClient
    from node.cluster.local import LocalMember
    from node.cluster.membership import MemberView
    from node.config.schema import Config
    from node.metadata.background_reads import BackgroundReader
    from node.metadata.rpc import MetadataClient
    from node.resources.keys import Keyring
    from node.resources.service import ResourceService
    from node.schemas.replication import NodeStatus


@dataclass(frozen=True, slots=True, kw_only=True)
class Services:
    """The dependencies of every handler.

    Attributes:
        read: Runs a query as a linearizable read (see `node.metadata.consistency`). The query runs on the event loop,
            so it must take no more than a few milliseconds. Use `local.read` for slower ones.
        state: This node's state, for checks that need not be linearizable.
        local: This member's own state, store and replicator.
        cluster: The client for all members.
        members: The members as of this node's state.
        stopping: Set when the gateway starts to drain, at which point streams must end.
    """

    config: Config
    read: BackgroundReader
    state: StateReader
    proposer: Proposer
    resources: ResourceService
    local: LocalMember
    cluster: ClusterClient
    members: MemberView
    metadata: MetadataClient
    keyring: Keyring
    node_status: Callable[[], Awaitable[NodeStatus]]
    stopping: asyncio.Event
