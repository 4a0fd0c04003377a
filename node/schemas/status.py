"""The status of a node, which both the admin address and the management API return."""

from __future__ import annotations

from node.schemas.base import Schema


class NodeStatus(Schema, frozen=True):
    """The status of one node. A field is null if the component that supplies it is unavailable.

    Attributes:
        ready: Whether /readyz succeeds.
        checks: The result of each readiness check, which is "ok" or a reason.
    """

    region: str
    node: str
    version: str
    uptime_seconds: int
    applied: int | None
    commit: int | None
    term: int | None
    leader: str | None
    metadata_pid: int | None
    replicator_pid: int | None
    fetches: int | None
    gateway_pid: int
    gateways: int
    free_bytes: int | None
    uploads: int | None
    ready: bool
    checks: dict[str, str]
