"""The effects of failed checks on the probes of a node and on the work that it is given. Does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from node.health.checks import Check
from node.schemas.status import CheckResult

# A failure of one of these fails /readyz.
NEEDED_FOR_READINESS = frozenset({Check.REGISTRY, Check.STATE, Check.METADATA, Check.CLUSTER})
# With a fault in one of these, a node serves clients worse than a healthy member does, or is about to be restarted.
NEEDED_FOR_CLIENTS = frozenset(
    {Check.STATE, Check.STORE, Check.DISK, Check.CLOCK, Check.REPLICATOR, Check.SUPERVISOR, Check.PEER_API}
)
# With a fault in one of these, the leader's controllers do not work.
NEEDED_FOR_LEADERSHIP = NEEDED_FOR_CLIENTS | {Check.MAINTENANCE}
# With a fault in one of these, a member cannot scan or verify images.
NEEDED_FOR_JOBS = frozenset({Check.STORE, Check.DISK, Check.MAINTENANCE})


def faults(results: Iterable[CheckResult], among: Collection[str] = tuple(Check)) -> list[CheckResult]:
    """Return the results of the checks in `among` that are degraded or have failed."""
    return [result for result in results if result.is_fault and result.name in among]


def failures(results: Iterable[CheckResult], among: Collection[str]) -> list[CheckResult]:
    """Return the results of the checks in `among` that have failed."""
    return [result for result in results if result.state == "failed" and result.name in among]


def public_reason(result: CheckResult) -> str:
    """Describe a fault without its details, for a client that has no credentials."""
    verb = "has failed" if result.state == "failed" else "is degraded"
    return f"the {result.name} check of this node {verb}: run `meridian doctor`"
