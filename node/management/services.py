"""The services of a gateway that the handlers of the management API use."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from node.access import UNAUTHENTICATED, Authenticator, Caller
from node.auth.state import StateCache
from node.registry.purposes import Purpose, Requester
from node.runtime.time_slices import in_slices
from node.telemetry.audit import Auditor, no_audit

if TYPE_CHECKING:
    from pathlib import Path

    from consensus.proposer import Proposer
    from consensus.state.read.view import StateReader
    from node.auth.login import Logins
    from node.cluster.client import ClusterClient
    from node.cluster.membership import MemberView
    from node.cluster.this_member import ThisMember
    from node.config.schema import Config
    from node.metadata.background_reads import LocalReader
    from node.metadata.consistency import LinearizableReader
    from node.metadata.rpc import MetadataClient
    from node.metadata.watch import StateWatch
    from node.registry.service import Registry
    from node.resources.keys import Keyring
    from node.resources.service import ResourceService
    from node.schemas.status import CheckResult, NodeStatus


async def _unauthenticated() -> Caller:
    return UNAUTHENTICATED


@dataclass(frozen=True, slots=True, kw_only=True)
class Services:
    """The dependencies of every handler.

    Attributes:
        read: Runs a query as a linearizable read (see `node.metadata.consistency`). The query runs on the event loop,
            so it must take no more than a few milliseconds. Use `read_in_background` for slower ones.
        state: This node's state, for checks that need not be linearizable.
        state_watch: Waits for changes to that state.
        this_member: This member's own state, store and replicator.
        cluster: The client for all members.
        members: The members as of this node's state.
        stopping: Set when the gateway starts to drain, at which point streams must end.
        check_health: Returns the reason why this node's `/healthz` fails, or "".
        health_checks: Returns the results of all health checks of this node.
        reported_checks: Returns those results that are known without calling another process.
        store_refusal: Returns the reason why this node may not use its blob store, or "".
        client_refusal: Returns the reason why this node refuses all registry clients, or "".
        inventory: The file of `node.cluster.inventory_db`, which a standalone node does not have.
        activity_file: The file that the gateways touch while they serve registry clients.
        started_ms: The Unix time at which the node's supervisor started.
        access: The compiled state of access control. Get it with `read(access.load)`.
        logins: The login service, or None without authentication.
        caller, address: The sender of the request that is being handled, and its IP address. Outside a request of the
            management API, the caller has no permissions.
        reauthenticate: Returns that caller with its current permissions, or raises AccessDenied. Streams need this.
    """

    config: Config
    read: LinearizableReader
    state: StateReader
    state_watch: StateWatch
    proposer: Proposer
    registry: Registry
    resources: ResourceService
    this_member: ThisMember
    cluster: ClusterClient
    members: MemberView
    metadata: MetadataClient
    keyring: Keyring
    node_status: Callable[[], Awaitable[NodeStatus]]
    stopping: asyncio.Event
    check_health: Callable[[], Awaitable[str]]
    health_checks: Callable[[], Awaitable[list[CheckResult]]]
    reported_checks: Callable[[], list[CheckResult]]
    store_refusal: Callable[[], str]
    client_refusal: Callable[[], str]
    inventory: Path | None = None
    activity_file: Path | None = None
    started_ms: int | None = None
    access: StateCache = field(default_factory=StateCache)
    authenticator: Authenticator
    logins: Logins | None = None
    audit: Auditor = no_audit
    caller: Caller = UNAUTHENTICATED
    address: str = ""
    reauthenticate: Callable[[], Awaitable[Caller]] = _unauthenticated

    @property
    def read_local(self) -> LocalReader:
        """Runs a query on this node's state, in a thread."""
        return self.this_member.read_local

    def stop_streams(self) -> None:
        """Set `stopping`, and wake the handlers that are waiting, so that they notice it."""
        self.stopping.set()
        self.state_watch.wake_all()

    def in_slices[T](self, items: Iterable[T]) -> AsyncIterator[T]:
        """Iterate in the caller's share of the event loop. Use it for access checks or globs on many names."""
        return in_slices(items, self.caller.share(self.address))

    def requester(self, purpose: Purpose) -> Requester:
        """Return the sender of the request, for `registry.checks`."""
        return Requester(purpose, self.caller, self.audit, self.address)
