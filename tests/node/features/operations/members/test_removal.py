"""Tests for the marking of members as leaving, and for the removal of lost members."""

from __future__ import annotations

import pytest

from consensus.model.members import Member, Membership
from node.errors import Conflict
from node.features.operations.members.removal import _with_leaving, _without_lost_member

PAIR = Membership("id", 1, (Member("ap", "old"), Member("eu", "eu", voter=True)))
TAKEN_OVER = PAIR.without("ap", replaced=True)


def test_concurrent_removals_leave_one_voter_that_takes_uploads() -> None:
    voters = tuple(Member(name, name, voter=True) for name in ("ap", "eu", "us"))
    membership = Membership("id", 1, (*voters, Member("za", "za")))
    for name in ("ap", "eu", "za"):
        membership = _with_leaving(name, True, membership)
    with pytest.raises(Conflict, match="no other voter would stay"):
        _with_leaving("us", True, membership)
    assert _with_leaving("us", True, _with_leaving("eu", False, membership)) != membership


@pytest.mark.parametrize("observed", [PAIR, TAKEN_OVER])
def test_removal_fails_if_a_node_takes_the_name_before_the_revocation(observed: Membership) -> None:
    joined = TAKEN_OVER.with_member(Member("ap", "new"))

    with pytest.raises(Conflict, match="no certificate was revoked"):
        _without_lost_member(observed, "ap", joined)


@pytest.mark.parametrize("observed", [PAIR, TAKEN_OVER])
def test_retried_removal_keeps_a_node_that_joined_after_the_revocation(observed: Membership) -> None:
    joined = _without_lost_member(observed, "ap", observed).with_member(Member("ap", "new"))

    assert _without_lost_member(observed, "ap", joined) is joined


def test_replacement_after_a_removal_passes_on_the_role_and_revokes_again() -> None:
    removed = _without_lost_member(PAIR, "ap", PAIR)
    assert _without_lost_member(removed, "ap", removed) is removed

    replaced = _without_lost_member(removed, "ap", removed, replaced=True)

    assert replaced.removed == TAKEN_OVER.removed
    assert replaced.revoked["ap"] > removed.revoked["ap"]
    assert replaced.version == removed.version + 1
