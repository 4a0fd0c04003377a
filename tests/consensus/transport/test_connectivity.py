"""Tests of the measure of a member's links, and of when one voter is clearly better connected than another."""

import pytest

from consensus.model.members import Member
from consensus.transport.connectivity import Connectivity, measure_connectivity

VOTERS = [Member(name, name, voter=True) for name in ("ap", "eu", "us")]
MEMBERS = [*VOTERS, Member("sa", "sa"), Member("office", "office", lease=False)]


@pytest.mark.parametrize(
    ("local_name", "round_trips", "expected"),
    [
        ("eu", {"us": 0.08, "ap": 0.9, "sa": 0.01, "office": 0.01}, Connectivity(4, 0.08)),
        ("eu", {"ap": 0.9}, Connectivity(2, 0.9)),
        ("eu", {"sa": 0.01}, None),
        ("sa", {"us": 0.1, "eu": 0.2, "ap": 0.9}, Connectivity(4, 0.2)),
    ],
)
def test_round_trip_is_that_of_the_nearest_quorum_that_responds(
    local_name: str, round_trips: dict[str, float], expected: Connectivity | None
) -> None:
    assert measure_connectivity(local_name, MEMBERS, round_trips.get) == expected


@pytest.mark.parametrize(
    ("voter", "leader", "is_better"),
    [
        (Connectivity(3, 0.08), Connectivity(3, 0.9), True),
        (Connectivity(3, 0.001), Connectivity(3, 0.22), False),
        (Connectivity(3, 0.55), Connectivity(3, 0.9), False),
        (Connectivity(3, 0.22), Connectivity(2, 0.08), True),
        (Connectivity(5, 0.9), Connectivity(4, 0.08), False),
    ],
)
def test_only_a_clear_gain_moves_the_leadership(voter: Connectivity, leader: Connectivity, is_better: bool) -> None:
    assert voter.is_clearly_better(leader) == is_better
    assert not leader.is_clearly_better(voter)
