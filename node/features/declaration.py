"""The declaration of a feature: everything that one package adds to a node and to the CLI.

`meridian --help` imports this module and every `feature.py`, so they import other code only inside functions.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from consensus.state.read.internal_kinds import InternalKind
    from node.cluster.calls import PeerCall
    from node.console.routing import PageGroup
    from node.management.controllers import Controller
    from node.management.hooks import GatewayHooks, HookContext
    from node.management.operation import Operation
    from node.management.services import Services
    from node.resources.comparison import ImpactCheck
    from node.resources.kinds import ResourceKind
    from node.telemetry.metric_types import Counter, Gauge


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerParts:
    """The parts that a feature adds to a running node.

    Attributes:
        kinds, internal_kinds: The kinds of resource that users apply, and those that only the cluster writes.
        impact_checks: The checks with which a dry run finds the consequences of a change for existing images.
        controllers: Background jobs, which the maintenance process runs.
        operations, pages: The routes of the management API, and the console pages that call them.
        metrics: Each gateway creates these at start-up, and the reference documentation lists them.
        peer_calls: The calls that this member answers for other members.
        gateway_hooks: Creates the feature's hooks. Each gateway calls it once at start-up.
    """

    kinds: tuple[ResourceKind[Any], ...] = ()
    internal_kinds: tuple[InternalKind[Any], ...] = ()
    impact_checks: tuple[ImpactCheck, ...] = ()
    controllers: tuple[Controller, ...] = ()
    operations: tuple[Operation[Any, Any], ...] = ()
    pages: tuple[PageGroup, ...] = ()
    metrics: tuple[Counter | Gauge, ...] = ()
    peer_calls: tuple[PeerCall[Services, Any, Any], ...] = ()
    gateway_hooks: Callable[[HookContext], GatewayHooks] | None = None


@dataclass(frozen=True, slots=True)
class CliCommand:
    """A command of the CLI, which can be listed without importing its code.

    Attributes:
        path: The words after `meridian`, such as "webhook", or "tag rules" for a command in another group.
        location: The click command or group, as "module:attribute".
        summary: The whole sentence that the help of the parent group shows.
        section: The heading in `meridian --help`. A command in another group needs none.
    """

    path: str
    location: str
    summary: str
    section: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Feature:
    """The value of `FEATURE` in a package's `feature.py`.

    Attributes:
        server_parts: Imports and returns what the feature adds to a running node. It is called once.
    """

    commands: tuple[CliCommand, ...] = ()
    server_parts: Callable[[], ServerParts] = ServerParts
