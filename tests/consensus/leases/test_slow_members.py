"""Tests of how slow members are detected and how long they are suspended."""

from consensus.leases.slow_members import CommitHistory, Distance, Penalty


def test_commit_history_returns_the_commit_index_at_a_time() -> None:
    commits = CommitHistory()
    for number in range(2000):
        commits.record(100 + number * 0.005, number)
    assert commits.commit_at(0.0) == 0
    assert 0 <= commits.commit_at(109.0) - 1796 <= 4
    assert commits.commit_at(200.0) == 1999
    commits.record(201.0, 5)
    assert commits.commit_at(300.0) == 1999


def test_node_is_distant_from_five_slow_seconds_until_a_clearly_fast_reply() -> None:
    round_trips = [0.9, 2.0, 0.9, 0.9, 0.55, *[0.9] * 6, 0.55, 0.35]
    distance = Distance()
    distant_seconds = []
    for second, round_trip in enumerate(round_trips):
        distance.on_round_trip(second, round_trip)
        if distance.is_distant:
            distant_seconds.append(second)
    assert distant_seconds == [10, 11]


def test_suspension_doubles_and_resets_after_an_hour() -> None:
    penalty, now = Penalty(), 1000.0
    lengths = []
    for _ in range(3):
        penalty.penalize(now)
        penalty.penalize(now + 1)  # This has no effect during a suspension.
        lengths.append(penalty.suspended_until - now)
        now = penalty.suspended_until
    assert lengths == [10, 20, 40]
    penalty.penalize(now + 3600)
    assert penalty.suspended_until - now - 3600 == 10


def test_member_is_penalized_at_most_four_times_in_ten_minutes() -> None:
    penalty, penalized_at, now = Penalty(), [], 0.0
    while now < 7200:
        if not penalty.is_suspended(now):
            penalty.penalize(now)
            penalized_at.append(now)
        now += 1
    assert all(sum(start <= each < start + 600 for each in penalized_at) <= 4 for start in penalized_at)
    assert penalty.suspended_until - penalized_at[-1] == 600


def test_suspension_ends_with_an_overload_but_lasts_ten_seconds() -> None:
    penalty = Penalty()
    for now in (0, 10, 30, 70):
        penalty.penalize(now)
    penalty.on_load(71, is_overloaded=False)
    penalty.on_load(72, is_overloaded=True)
    assert penalty.suspended_until == 600

    penalty.on_load(73, is_overloaded=False)
    assert penalty.suspended_until == 80
    penalty.penalize(100)
    penalty.on_load(101, is_overloaded=False)
    penalty.penalize(110)
    assert penalty.suspended_until == 130


def test_overload_can_end_twice_during_one_suspension() -> None:
    penalty = Penalty()
    penalty.penalize(100)
    for now in (101, 103):
        penalty.on_load(now, is_overloaded=True)
        penalty.on_load(now + 1, is_overloaded=False)
    assert penalty.suspended_until == 110
