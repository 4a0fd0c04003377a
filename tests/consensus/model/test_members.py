"""Tests of the membership value, the rules for changing it, and the comparison of histories."""

from __future__ import annotations

from typing import get_args

import pytest
from msgspec.structs import replace

from consensus.errors import InvalidCommand
from consensus.model.members import (
    MAX_REMOVED,
    MAX_VOTERS,
    EtcdTarget,
    Member,
    Membership,
    Role,
    TermStart,
    change_refusal,
    has_two_leaders_in_a_term,
    histories_conflict,
)

A, B, C = (Member(name, f"id-{name}", raft_address=f"{name}:1", voter=True) for name in "abc")
D = Member("d", "id-d")
OLD = Membership("cluster", 7, (A, B, C, D))


def test_encoding_round_trips_and_ignores_unknown_fields() -> None:
    membership = replace(OLD.without("b", revoke_ms=5000), terms=(TermStart(3, 1, 99),))
    assert Membership.decode(membership.encode()) == membership
    assert Membership.decode(b'{"later":1,' + membership.encode()[1:]) == membership


@pytest.mark.parametrize("payload", [b"", b"\xff", b"{}", OLD.encode().replace(b'"d"', b'"../d"')])
def test_invalid_payload_is_rejected(payload: bytes) -> None:
    with pytest.raises(InvalidCommand, match="invalid membership"):
        Membership.decode(payload)


def test_with_member_replaces_by_name_and_sorts() -> None:
    new = OLD.with_member(replace(A, lease=False))
    assert (new.version, new.members) == (8, (replace(A, lease=False), B, C, D))
    assert new.voters == new.members[:3]


def test_removal_is_remembered_by_id_and_revokes_only_on_request() -> None:
    replaced, revoked = OLD.without("b", replaced=True), OLD.without("b", revoke_ms=5999)
    assert (replaced.version, replaced.get("b"), replaced.last_removed("b")) == (8, None, replaced.removed[0])
    assert (replaced.is_removed("id-b"), replaced.is_removed("id-a")) == (True, False)
    assert not replaced.is_revoked("b", 0)
    assert [revoked.is_revoked(*each) for each in (("b", 5), ("b", 6), ("a", 5))] == [True, False, False]
    assert revoked.with_member(B).without("b", revoke_ms=1000).is_revoked("b", 6)  # The clock has gone back.


def test_record_of_removed_members_is_bounded() -> None:
    membership = OLD
    for number in range(MAX_REMOVED + 1):
        membership = membership.with_member(Member("e", str(number))).without("e")
    assert [membership.is_removed(each) for each in ("0", "1")] == [False, True]


@pytest.mark.parametrize(
    ("members", "reason"),
    [
        ((A, B, C, replace(D, voter=True)), ""),
        ((A, B, replace(C, voter=False)), ""),
        ((A, B, C, D, Member("e", "id-e"), Member("f", "id-f")), ""),
        ((A, D), "only one voter"),
        ((A, B, replace(D, voter=True)), "only one voter"),
        ((A, B, replace(C, id="wiped")), "only one voter"),
        ((A, B, C, replace(D, id="wiped", voter=True)), "must join as a learner"),
        ((A, B, C, D, replace(D, id="other")), "same name or address"),
        ((A, B, C, replace(D, peer_address="a:1")), "same name or address"),
        ((A, B, C, *(Member(f"n{each}", str(each), promote=True) for each in range(MAX_VOTERS - 2))), "at most"),
    ],
)
def test_change_refusal(members: tuple[Member, ...], reason: str) -> None:
    refusal = change_refusal(OLD.members, replace(OLD, members=members))
    assert reason in refusal
    assert bool(refusal) == bool(reason)


def test_histories_conflict_only_where_both_know_different_leaders() -> None:
    shared, ours = TermStart(3, 1, 11), TermStart(10, 2, 22)
    for theirs, is_same_term in ((TermStart(10, 2, 33), True), (TermStart(10, 3, 22), False)):
        assert [histories_conflict((shared, ours), (shared, theirs), each) for each in (2, 9, 10)] == [0, 0, 1]
        assert not histories_conflict((shared, ours), (theirs,), 9)
        assert has_two_leaders_in_a_term((shared, ours), (shared, theirs)) is is_same_term


@pytest.mark.parametrize("role", get_args(Role))
def test_role_is_a_name_for_voting_and_the_lease(role: Role) -> None:
    member = D.with_role(role)
    assert member.role == role
    assert member.voter == OLD.joins_as_voter(role) == (role in ("voter", "witness"))
    assert member.lease == member.is_full_region == (role in ("voter", "learner"))
    assert member.stores_blobs == (role != "witness")


def test_witnesses_are_refused_on_etcd_and_as_a_majority() -> None:
    one = OLD.with_member(C.with_role("witness"))
    assert change_refusal(OLD.members, one) == ""
    assert "most voters" in change_refusal(one.members, one.with_member(B.with_role("witness")))
    assert "on etcd" in change_refusal(one.members, replace(one, etcd=EtcdTarget("id", (), "/meridian")))

    pair = one.without("b")
    assert "most voters" in change_refusal(pair.members, pair.with_member(A.with_role("edge")))
    assert change_refusal(pair.members, pair.without("a")) == ""  # It may be lost.
