"""The status of a node, which both the admin address and the management API return."""

from __future__ import annotations

from typing import Literal, get_args

from node.schemas.base import Schema

CheckState = Literal["ok", "warning", "degraded", "failed"]


class CheckResult(Schema, frozen=True):
    """The latest result of one health check of a node.

    Attributes:
        name: The name of the check, such as "store".
        state: "warning" is a risk that has no effect yet. "degraded" means that reads work, but writes do not.
        cause: What is wrong. Empty if the state is "ok".
        cure: What the operator should do. Empty if the check has seen only a symptom.
        age_seconds: The time since the check was made.
    """

    name: str
    state: CheckState
    cause: str = ""
    cure: str = ""
    age_seconds: float = 0.0

    @property
    def is_fault(self) -> bool:
        """Whether something does not work."""
        return self.state in ("degraded", "failed")

    @property
    def severity(self) -> int:
        """A number that is higher for a worse state."""
        return get_args(CheckState).index(self.state)


class NodeStatus(Schema, frozen=True):
    """The status of one node. A field is null if the component that supplies it is unavailable.

    Attributes:
        ready: Whether /readyz succeeds.
        checks: For each health check, "ok", or the cause and the cure. /readyz returns the same.
        health: The health checks in full.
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
    health: tuple[CheckResult, ...] = ()
