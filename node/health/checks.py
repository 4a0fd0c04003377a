"""The names of the health checks, and the types of their results."""

from __future__ import annotations

from enum import StrEnum
from typing import Literal

import msgspec

from node.schemas.base import Schema

CheckState = Literal["ok", "warning", "degraded", "failed"]


class Check(StrEnum):
    """A health check. docs/reference/health-checks.md describes each one."""

    REGISTRY = "registry"
    STATE = "state"
    METADATA = "metadata"
    CLUSTER = "cluster"
    STORE = "store"
    DISK = "disk"
    CLOCK = "clock"
    SUPERVISOR = "supervisor"
    GATEWAYS = "gateways"
    REPLICATOR = "replicator"
    MAINTENANCE = "maintenance"


class Outcome(msgspec.Struct, frozen=True):
    """What a check has observed.

    Attributes:
        state: "warning" is a risk that has no effect yet. "degraded" means that reads work, but writes do not.
        cause: A clause that says what is wrong, such as "the bucket images did not respond within 4 s".
        cure: One or more sentences that tell the operator what to do.
    """

    state: CheckState = "ok"
    cause: str = ""
    cure: str = ""

    @property
    def is_fault(self) -> bool:
        """Whether something does not work."""
        return self.state in ("degraded", "failed")


PASSED = Outcome()


class CheckResult(Schema, frozen=True):
    """The latest result of one health check of a node.

    Attributes:
        name: The name of the check, such as "store".
        state: "warning" is a risk that has no effect yet. "degraded" means that reads work, but writes do not.
        cause: What is wrong. Empty if the state is "ok".
        cure: What the operator should do.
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
