"""Decides whether a starting node can serve, needs more time, or must exit.

A node needs one gateway. It also needs its metadata server, unless its state already has data that the gateways can
serve without it. It does not need the replicator or the maintenance process.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

START_ATTEMPTS = 4  # With the default restart delays, a process that fails at once uses them in under a second.


@dataclass(slots=True)
class StartHistory:
    """How far a supervised process has come in any of its runs.

    `failures` counts the runs that ended before the process was first ready, and `reason` describes the last of them.
    """

    name: str
    was_started: bool = False
    was_ready: bool = False
    failures: int = 0
    reason: str = ""

    @property
    def cannot_start(self) -> bool:
        """Whether the process has failed too often without ever being ready."""
        return not self.was_ready and self.failures >= START_ATTEMPTS


def can_serve(metadata: StartHistory, gateways: Sequence[StartHistory], *, has_data: bool) -> bool:
    """Return whether the start has succeeded. From then on, no failure of a process ends the node."""
    return any(gateway.was_ready for gateway in gateways) and (has_data or metadata.was_ready)


def start_failure(metadata: StartHistory, gateways: Sequence[StartHistory], *, has_data: bool, timed_out: bool) -> str:
    """Return the reason why the node must exit, or "" if it may still become able to serve.

    A metadata server that has started has no time limit, because it may be replaying its log, installing a snapshot or
    waiting for a quorum.
    """
    if metadata.cannot_start and not has_data:
        return f"{metadata.name} failed to start {metadata.failures} times: {metadata.reason}"
    if all(gateway.cannot_start for gateway in gateways):
        return f"{gateways[0].name} failed to start {gateways[0].failures} times: {gateways[0].reason}"

    late = []
    if not has_data and not metadata.was_started:
        late.append(metadata)
    if not any(gateway.was_ready for gateway in gateways):
        late.extend(gateways)
    if not (timed_out and late):
        return ""

    reason = next((f"; {process.name} last failed with: {process.reason}" for process in late if process.reason), "")
    names = ", ".join(process.name for process in late)
    return f"{names} did not start within supervisor.start_timeout_seconds{reason}"
