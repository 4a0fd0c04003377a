"""The declaration of a feature: everything that one package adds to a node."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from node.cluster.calls import PeerCall
    from node.cluster.local import LocalMember
    from node.controllers import Controller
    from node.management.operation import Operation
    from node.resources.kinds import ResourceKind


@dataclass(frozen=True, slots=True, kw_only=True)
class Feature:
    """The resource kinds, controllers, API operations and calls between members that a package provides."""

    kinds: tuple[ResourceKind[Any], ...] = ()
    controllers: tuple[Controller, ...] = ()
    operations: tuple[Operation[Any, Any], ...] = ()
    peer_calls: tuple[PeerCall[LocalMember, Any, Any], ...] = ()
