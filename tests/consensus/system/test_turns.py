"""Tests of taking turns between shares."""

from consensus.system.turns import Turns, in_turns, may_take_more


def test_shares_alternate_and_keep_their_own_order() -> None:
    assert in_turns(["a1", "a2", "a3", "b1", "c1", "b2"], lambda item: item[0]) == ["a1", "b1", "c1", "a2", "b2", "a3"]


def test_one_share_can_borrow_two_thirds_and_leaves_room_for_another() -> None:
    assert [may_take_more(held, used, 48) for held, used in ((31, 31), (32, 32), (0, 47), (0, 48))] == [True, False] * 2


def test_share_that_has_waited_longest_is_first() -> None:
    turns = Turns()
    for share in "aba":
        turns.record(share)
    assert sorted("abc", key=turns.last_turn) == ["c", "b", "a"]
