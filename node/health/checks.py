"""The names of the health checks, and the type of what they observe."""

from __future__ import annotations

from enum import StrEnum

import msgspec

from node.schemas.status import CheckState


class Check(StrEnum):
    """A health check. docs/reference/health-checks.md describes each one."""

    REGISTRY = "registry"
    STATE = "state"
    METADATA = "metadata"
    CLUSTER = "cluster"
    PEER_API = "peer_api"
    STORE = "store"
    DISK = "disk"
    CLOCK = "clock"
    SUPERVISOR = "supervisor"
    GATEWAYS = "gateways"
    REPLICATOR = "replicator"
    MAINTENANCE = "maintenance"
    JOBS = "jobs"
    REDIRECTS = "redirects"
    LOAD = "load"


class Outcome(msgspec.Struct, frozen=True):
    """The observation of one check.

    Attributes:
        state: "warning" is a risk that has no effect yet. "degraded" means that reads work, but writes do not.
        cause: A clause that says what is wrong, such as "the bucket images did not respond within 4 s".
        cure: One or more sentences that tell the operator what to do.
    """

    state: CheckState = "ok"
    cause: str = ""
    cure: str = ""

    @classmethod
    def from_message(cls, state: CheckState, message: str) -> Outcome:
        """Split a message into its first sentence, which is the cause, and the rest, which is the cure."""
        cause, _, cure = message.partition(". ")
        return cls(state, cause, cure)

    @property
    def is_fault(self) -> bool:
        """Whether something does not work."""
        return self.state in ("degraded", "failed")


PASSED = Outcome()
