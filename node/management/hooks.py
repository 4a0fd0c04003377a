"""The points at which a feature takes part in the requests that a gateway serves."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Receive, Scope, Send

    from consensus.proposer import Proposer
    from consensus.state.read.view import StateReader
    from node.cluster.this_member import ThisMember
    from node.config.schema import Config
    from node.health.table import HealthTable
    from node.management.services import Services
    from node.metadata.background_reads import LocalReader
    from node.metadata.consistency import LinearizableReader
    from node.metadata.watch import StateWatch
    from node.registry.admission import AdmissionCheck
    from node.registry.pulls import PullListener
    from node.registry.upstreams import UpstreamAccess
    from node.replicator.rpc import ReplicatorClient
    from node.runtime.launch import ProcessSpec
    from node.storage.base import NodeStore


@dataclass(frozen=True, slots=True, kw_only=True)
class HookContext:
    """The resources with which a feature creates its hooks.

    Attributes:
        read: Runs a query as a linearizable read.
        replicator: The client of the replicator, or None on a standalone node.
        stack: Is closed when the gateway stops.
        services: Returns the gateway's services. They are built from the hooks, so call this only inside a hook.
    """

    launch: ProcessSpec
    state: StateReader
    state_watch: StateWatch
    read: LinearizableReader
    proposer: Proposer
    health: HealthTable
    this_member: ThisMember
    blobs: NodeStore
    replicator: ReplicatorClient | None
    stack: AsyncExitStack
    services: Callable[[], Services]

    @property
    def config(self) -> Config:
        """The node's configuration."""
        return self.launch.config

    @property
    def read_local(self) -> LocalReader:
        """Runs a query on this node's state, in a thread."""
        return self.this_member.read_local


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayHooks:
    """The hooks of one feature in one gateway. Only one feature may provide each of the last three.

    Attributes:
        on_start: Runs once the services exist, and before the first request.
        on_pull: Is called after a client has pulled or resolved a manifest. It must return within microseconds.
        refusal: Returns the message with which a member refuses all clients, or "". It is called for each request.
        withdrawal: Returns the reason why DNS should send clients to another member, or "".
        client_middleware: Wraps the application of /v2/, /token and /healthz. Requests on the fast path bypass it,
            unless there is a `refusal`.
        peer_middleware: Wraps the application of the peer API.
        serve_anonymous_peer: Serves the requests on the peer API's port that have no client certificate.
        admission: Decides whether an image may be served.
        upstreams: Fetches content that a repository lacks.
    """

    on_start: Callable[[], Awaitable[None]] | None = None
    on_pull: PullListener | None = None
    refusal: Callable[[], str] | None = None
    withdrawal: Callable[[], str] | None = None
    client_middleware: Callable[[ASGIApp], ASGIApp] | None = None
    peer_middleware: Callable[[ASGIApp], ASGIApp] | None = None
    serve_anonymous_peer: Callable[[Services, Scope, Receive, Send], Awaitable[None]] | None = None
    admission: AdmissionCheck | None = None
    upstreams: UpstreamAccess | None = None
