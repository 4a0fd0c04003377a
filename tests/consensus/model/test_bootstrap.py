"""Tests of the rule that the members which a bootstrap node does not list cannot accept writes by themselves."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from consensus.model.bootstrap import bootstrap_problem, bootstrap_refusal
from consensus.model.members import EtcdTarget, Member, Membership

ETCD = EtcdTarget("id", ("http://etcd:2379",), "/meridian")


def cluster(voters: str, *, listed: str, learners: str = "") -> Membership:
    """Return a membership with one-letter names, whose bootstrap node is `a`."""
    members = tuple(Member(name, name, voter=name in voters) for name in voters + learners)
    return Membership("cluster", 1, members).with_bootstrap_list("a", list(listed))


@pytest.mark.parametrize(
    ("voters", "learners", "listed", "is_safe"),
    [
        ("a", "", "a", True),
        ("a", "b", "a", False),
        ("ab", "", "a", False),
        ("abc", "", "", True),
        ("abcd", "efg", "ab", True),
        ("abcde", "", "ab", False),
        ("abcde", "", "abc", True),
        ("abcde", "", "abxyz", False),
        ("ade", "bc", "abc", False),
        ("abcdefg", "", "abc", False),
    ],
)
def test_unlisted_voters_must_not_be_a_quorum(voters: str, learners: str, listed: str, is_safe: bool) -> None:
    membership = cluster(voters, learners=learners, listed=listed)
    assert (not bootstrap_problem(membership, "a", list(listed))) == is_safe


def test_every_kind_of_change_that_leaves_an_unlisted_quorum_is_refused() -> None:
    old = cluster("abcd", learners="e", listed="ab")
    changes = {
        "join": old.with_member(Member("f", "f", promote=True)),
        "promotion": old.with_member(Member("e", "e", voter=True)),
        "demotion": old.with_member(Member("b", "b")),
        "removal": old.without("b", revoke_ms=1),
        "migration": replace(old, etcd=ETCD),
    }
    for kind, new in changes.items():
        assert "Remove cluster.bootstrap from a" in bootstrap_refusal(old, new), kind


def test_on_etcd_only_listed_nodes_join() -> None:
    old = replace(cluster("abc", listed="abcd"), etcd=ETCD)
    assert not bootstrap_refusal(old, old.with_member(Member("d", "d")))
    assert "does not list e" in bootstrap_refusal(old, old.with_member(Member("e", "e")))


@pytest.mark.parametrize("name", ["a", "b"])
def test_replacement_of_a_listed_voter_is_allowed_and_lets_no_other_voter_in(name: str) -> None:
    old = cluster("abcde", listed="abc")
    removed = old.without(name, replaced=True)
    assert not bootstrap_refusal(old, removed)
    assert not bootstrap_refusal(removed, removed.with_member(Member(name, "new", promote=True)))
    assert bootstrap_refusal(removed, removed.with_member(Member("f", "f", promote=True)))


def test_second_replacement_waits_until_the_first_one_votes() -> None:
    removed = cluster("abcde", listed="abc").without("b", replaced=True)
    joined = removed.with_member(Member("b", "new", promote=True))
    promoted = joined.with_member(Member("b", "new", voter=True))
    refusals = [bootstrap_refusal(old, old.without("c", replaced=True)) for old in (removed, joined, promoted)]
    assert list(map(bool, refusals)) == [True, True, False]


def test_list_of_a_replacement_that_never_joined_can_be_cleared() -> None:
    removed = cluster("abc", listed="abc").without("a", replaced=True)
    assert removed.bootstrap_lists
    assert not removed.with_bootstrap_list("a", []).bootstrap_lists


@pytest.mark.parametrize("replaced", [False, True])
def test_unsafe_removal_of_a_lost_bootstrap_node_needs_a_confirmation(replaced: bool) -> None:
    old = cluster("abcd", listed="ab")
    unconfirmed = old.without("a", replaced=replaced, revoke_ms=1)
    assert "`meridian node remove a --force --forget-bootstrap`" in bootstrap_refusal(old, unconfirmed)

    new = old.without("a", replaced=replaced, revoke_ms=1, forget_bootstrap=True)
    assert not bootstrap_refusal(old, new)
    assert not new.with_bootstrap_list("a", ["a", "b"]).bootstrap_lists


@pytest.mark.parametrize("etcd", [None, ETCD])
def test_no_sequence_of_accepted_changes_lets_the_unlisted_members_write_by_themselves(etcd: EtcdTarget | None) -> None:
    pending = [replace(cluster("abc", listed="abc"), etcd=etcd)]
    visited = set()
    while pending:
        old = pending.pop()
        state = (old.members, tuple(old.bootstrap_lists))
        if state in visited:
            continue
        visited.add(state)

        unlisted_voters = sum(voter.name not in "abc" for voter in old.voters)
        needed_voters = 1 if etcd else len(old.voters) // 2 + 1
        assert unlisted_voters < needed_voters, old

        changes = [old.without(member.name, revoke_ms=1) for member in old.members]
        changes += [old.with_member(Member(name, name, voter=voter)) for name in "abcde" for voter in (False, True)]
        pending += [new for new in changes if new.voters and not bootstrap_refusal(old, new)]


def test_problem_that_exists_already_is_recorded_and_blocks_no_repair() -> None:
    old = cluster("acde", listed="")
    recorded = old.with_bootstrap_list("a", ["a", "b"])
    assert not bootstrap_refusal(old, recorded)
    assert not bootstrap_refusal(recorded, recorded.with_member(Member("b", "b", promote=True)))
    assert bootstrap_refusal(recorded, recorded.with_member(Member("f", "f", promote=True)))
    assert recorded.with_bootstrap_list("a", ["b", "a"]) is recorded
