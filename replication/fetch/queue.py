"""The queue in which blobs that clients wait for get a slot for their transfer.

Shares take turns, and one share holds at most two thirds of the slots, as in `consensus.system.fair_queue`. Within a
share, a blob is ordered as if it had arrived later by a time that grows with its size. Small blobs therefore go ahead,
but only of large ones that have not waited that long yet. Large blobs also never get all the slots, because they can
keep them for minutes.
"""

import asyncio
import math
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from itertools import count

from consensus.model import parts
from consensus.system import clock
from consensus.system.turns import may_take_more

LARGE_FRACTION = 0.75  # Of the slots, for blobs that have parts.
DELAY_BYTES_PER_SECOND = 1024 * 1024  # A blob is ordered one second later for each of these.
MAX_DELAY_SECONDS = 30.0

type WhileWaiting = Callable[[], AbstractContextManager[object]]


@dataclass(order=True, slots=True)
class Place:
    """A blob's place in the queue, and then its slot. Places compare by their order within a share."""

    due_at: float
    number: int
    share: str = field(compare=False)
    is_large: bool = field(compare=False)
    on_admitted: Callable[[], None] = field(compare=False)
    has_slot: bool = field(default=False, compare=False)


class _Slots:
    """The number of slots that each share holds."""

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._used = 0
        self._held = Counter[str]()

    @property
    def is_full(self) -> bool:
        return self._used >= self._capacity

    def has_room(self, share: str) -> bool:
        return may_take_more(self._held[share], self._used, self._capacity)

    def add(self, share: str, slots: int) -> None:
        self._used += slots
        self._held[share] += slots
        if not self._held[share]:
            del self._held[share]


class BlobQueue:
    """`capacity` slots, of which large blobs get at most `large_capacity`. Use it from one event loop.

    Every place must be passed to `leave` once. The caller bounds the number of places.
    """

    def __init__(self, capacity: int, large_capacity: int | None = None) -> None:
        self._slots = _Slots(capacity)
        self._large_slots = _Slots(large_capacity or math.ceil(capacity * LARGE_FRACTION))
        # The sorted places of the small and of the large blobs of each share. The share whose turn is next is first.
        self._waiting: dict[str, tuple[list[Place], list[Place]]] = {}
        self._numbers = count()
        self.total_waiting = 0

    def waiting(self, share: str) -> int:
        """Return the number of the share's blobs that have no slot yet."""
        return sum(map(len, self._waiting.get(share, ())))

    def has_room(self, share: str, size_bytes: int) -> bool:
        """Return whether a blob would get a slot without waiting."""
        return self._fits(share, is_large=_is_large(size_bytes))

    def join(self, share: str, size_bytes: int, on_admitted: Callable[[], None]) -> Place:
        """Queue a blob. `on_admitted` is called when it gets its slot, which may happen before this returns."""
        place = self._new_place(share, size_bytes, on_admitted)
        insort(self._waiting.setdefault(share, ([], []))[place.is_large], place)
        self.total_waiting += 1
        self._admit()
        return place

    def take(self, share: str, size_bytes: int) -> Place:
        """Count a transfer that is already running, even if no slot is free."""
        place = self._new_place(share, size_bytes, lambda: None)
        self._set_slot(place, has_slot=True)
        return place

    async def acquire(self, share: str, size_bytes: int, while_waiting: WhileWaiting) -> Place:
        """Wait for a slot without a time limit. If there is a wait, it happens in a block of `while_waiting`."""
        admitted = asyncio.Event()
        place = self.join(share, size_bytes, admitted.set)
        if place.has_slot:
            return place

        try:
            with while_waiting():
                await admitted.wait()
        except BaseException:
            self.leave(place)
            raise
        return place

    def leave(self, place: Place) -> None:
        """Give up a slot, or the wait for one."""
        if place.has_slot:
            self._set_slot(place, has_slot=False)
            self._admit()
        else:
            self._remove(place)

    def _new_place(self, share: str, size_bytes: int, on_admitted: Callable[[], None]) -> Place:
        delay_seconds = min(size_bytes / DELAY_BYTES_PER_SECOND, MAX_DELAY_SECONDS)
        return Place(clock.monotonic() + delay_seconds, next(self._numbers), share, _is_large(size_bytes), on_admitted)

    def _fits(self, share: str, *, is_large: bool) -> bool:
        return self._slots.has_room(share) and (not is_large or self._large_slots.has_room(share))

    def _set_slot(self, place: Place, *, has_slot: bool) -> None:
        place.has_slot = has_slot
        change = 1 if has_slot else -1
        self._slots.add(place.share, change)
        if place.is_large:
            self._large_slots.add(place.share, change)

    def _remove(self, place: Place) -> None:
        by_size = self._waiting[place.share]
        places = by_size[place.is_large]
        del places[bisect_left(places, place)]
        self.total_waiting -= 1
        if not any(by_size):
            del self._waiting[place.share]

    def _admit(self) -> None:
        while not self._slots.is_full and (place := self._next()):
            self._waiting[place.share] = self._waiting.pop(place.share)  # The share has had its turn.
            self._remove(place)
            self._set_slot(place, has_slot=True)
            place.on_admitted()

    def _next(self) -> Place | None:
        for share, by_size in self._waiting.items():
            first_places = [places[0] for places in by_size if places]
            fitting = [place for place in first_places if self._fits(share, is_large=place.is_large)]
            if fitting:
                return min(fitting)
        return None


def _is_large(size_bytes: int) -> bool:
    return size_bytes >= parts.MIN_MULTIPART_BYTES
