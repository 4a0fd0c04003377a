"""Taking turns between shares in queues that are plain collections. `fair_queue` is for tasks that wait."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable

from consensus.system.fair_queue import BORROWING_FACTOR

MAX_REMEMBERED_SHARES = 10_000


def in_turns[T](items: Iterable[T], share_of: Callable[[T], str]) -> list[T]:
    """Return the first item of each share, then the second item of each, and so on. Each round keeps the given order.

    Cutting the result to a length therefore drops only items of the shares that have the most.
    """
    counts = Counter[str]()

    def next_round(item: T) -> int:
        share = share_of(item)
        counts[share] += 1
        return counts[share]

    return sorted(items, key=next_round)


def may_take_more(held: int, used: int, capacity: int) -> bool:
    """Return whether a share that holds `held` of the `used` units may take another one, by the rule of `FairQueue`."""
    return held < BORROWING_FACTOR * (capacity - used)


class Turns:
    """The order in which shares were last served, for a consumer that chooses one item at a time."""

    def __init__(self) -> None:
        self._last_turns: dict[str, int] = {}  # The least recently served share is first.
        self._turn = 0

    def last_turn(self, share: str) -> int:
        """Return a number that is lower the longer the share has not been served."""
        return self._last_turns.get(share, 0)

    def record(self, share: str) -> None:
        """Record that the share has been served."""
        self._turn += 1
        self._last_turns.pop(share, None)
        self._last_turns[share] = self._turn
        if len(self._last_turns) > MAX_REMEMBERED_SHARES:
            del self._last_turns[next(iter(self._last_turns))]
