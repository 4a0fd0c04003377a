"""How well a member is connected to the others. Election timeouts and the choice of the leader depend on it."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from consensus.model.members import Member

# A voter is clearly nearer to a quorum if it saves more than this. Ordinary distances between regions differ by less.
MIN_GAIN_SECONDS = 0.3

RoundTrips = Callable[[str], float | None]  # See `Transport.round_trip_seconds`.


@dataclass(frozen=True, slots=True)
class Connectivity:
    """The links of a member that reaches a quorum.

    Attributes:
        reach: The number of voters and possible lease holders with which it has working links, including itself.
        quorum_round_trip: The seconds that the nearest majority of the voters needs to respond.
    """

    reach: int
    quorum_round_trip: float

    def is_clearly_better(self, other: Connectivity) -> bool:
        """Return whether a leader with the links `other` should hand over to a voter with these.

        The reach never falls, and at the same reach the round trip does. The leadership therefore cannot move in a
        circle while the links stay as they are.
        """
        if self.reach > other.reach:
            return not other._is_clearly_nearer(self)
        return self.reach == other.reach and self._is_clearly_nearer(other)

    def _is_clearly_nearer(self, other: Connectivity) -> bool:
        gain_seconds = other.quorum_round_trip - self.quorum_round_trip
        return gain_seconds > max(MIN_GAIN_SECONDS, other.quorum_round_trip / 2)


def measure_connectivity(local_name: str, members: Iterable[Member], round_trips: RoundTrips) -> Connectivity | None:
    """Return the connectivity of the member `local_name`, or None if no majority of the voters responds."""
    reach = voters = 0
    voter_round_trips = []
    for member in members:
        voters += member.voter
        seconds = 0.0 if member.name == local_name else round_trips(member.name)
        if seconds is None:
            continue
        reach += member.voter or member.lease
        if member.voter:
            voter_round_trips.append(seconds)

    majority = voters // 2 + 1
    if len(voter_round_trips) < majority:
        return None
    return Connectivity(reach, sorted(voter_round_trips)[majority - 1])
