"""The time limits that the lease benchmarks check, and the types and helpers that they share."""

from __future__ import annotations

from typing import Protocol

from chaos.lab.topology import Topology
from consensus.leases import LEASE_SECONDS, drift_margin
from consensus.raft.core import RaftTiming

MARGIN_SECONDS = drift_margin(LEASE_SECONDS)
# Long enough for a new leader to wait out the old leases and grant new ones.
SETTLE_SECONDS = LEASE_SECONDS + 2 * MARGIN_SECONDS + 1.0


class LeaseBenchmarkResult(Protocol):
    """The results of one lease benchmark."""

    def missed_goals(self) -> list[str]:
        """Describe each goal that was not met."""

    def to_markdown(self) -> str:
        """Format the results as Markdown."""


def largest_round_trip(topology: Topology) -> float:
    """Return the longest round-trip time between two regions, in seconds."""
    return max(topology.round_trip_ms(source, target) for source, target in topology.links) / 1e3


def write_limit_seconds(topology: Topology) -> float:
    """Return the limit for median write latency: three of the longest round trips plus processing time."""
    return 3 * largest_round_trip(topology) + 0.05


def election_limit_seconds(topology: Topology) -> float:
    """Return the longest time that an election may take in this topology.

    That is the maximum election timeout plus three round trips: one for the pre-vote, one for the vote, and one for the
    new leader's first entry.
    """
    round_trip = largest_round_trip(topology)
    return RaftTiming.for_round_trip(round_trip).election_max + 3 * round_trip


def failover_limit_seconds(topology: Topology) -> float:
    """Return the longest delay that a crash may add to a write: an election, a lease and two margins."""
    return election_limit_seconds(topology) + LEASE_SECONDS + 2 * MARGIN_SECONDS


def format_ms(seconds: float) -> str:
    """Format a duration in milliseconds for a table, with one decimal place below 20 ms."""
    return f"{seconds * 1e3:,.1f}" if seconds < 0.02 else f"{seconds * 1e3:,.0f}"
