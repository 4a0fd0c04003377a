"""Tests for the marking of members as leaving."""

from __future__ import annotations

import pytest

from consensus.model.members import Member, Membership
from node.errors import Conflict
from node.features.operations.members.removal import _with_leaving


def test_concurrent_removals_leave_one_voter_that_takes_uploads() -> None:
    voters = tuple(Member(name, name, voter=True) for name in ("ap", "eu", "us"))
    membership = Membership("id", 1, (*voters, Member("za", "za")))
    for name in ("ap", "eu", "za"):
        membership = _with_leaving(name, True, membership)
    with pytest.raises(Conflict, match="no other voter would stay"):
        _with_leaving("us", True, membership)
    assert _with_leaving("us", True, _with_leaving("eu", False, membership)) != membership
