"""The order in which waiting uploads start. Does no I/O.

Work is wasted unless all uploads of a push are served before its client gives up, so the queue serves pushes. The
protocol does not say which uploads belong together. A *place* therefore stands for a push: it belongs to one client at
one repository, outlasts a refusal, and ends with a manifest.

1. A push that has started goes first, within the allowances below.
2. The share that was served least recently is next.
3. Within a share, repositories take turns.
4. Within a repository, the oldest place is next.

Pushes from one address with the same credentials share a place. Within it, each request has a *ticket*, which is the
time at which its push first arrived, as far as that can be told.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from operator import attrgetter
from weakref import WeakValueDictionary

from cachetools import TTLCache

from consensus.system import clock
from node.load.messages import PlaceKey

PLACE_SECONDS = 120.0  # A place ends after this long without a request.
MAX_PLACES = 32_768
PLACE_ALLOWANCE = 128  # The uploads of one turn of a place. An image has at most 127 layers.
SHARE_ALLOWANCE = 32  # The uploads with which a share's started pushes may pass other shares, for each turn.
# Requests of a place whose tickets are this close start together. Otherwise the rest of a push could be refused for the
# last time just after its first upload has started.
SAME_PUSH_SECONDS = 0.25
MAX_STARTED_TOGETHER = 16
MAX_KEPT_TICKETS = 1024  # For each place.


@dataclass(eq=False, slots=True, weakref_slot=True)
class _Turn:
    """The last turn of a share or a repository."""

    served_at: float = -math.inf
    allowance: int = SHARE_ALLOWANCE


@dataclass(eq=False, slots=True)
class _Waiter[R]:
    request: R
    place: _Place[R]
    ticket: float


@dataclass(eq=False, slots=True)
class _Place[R]:
    key: PlaceKey
    share: _Turn
    repository: _Turn
    since: float
    allowance: int = 0  # Above 0 while its push has started.
    backlogs: frozenset[str] = frozenset()
    waiters: dict[R, _Waiter[R]] = field(default_factory=dict)
    refused_tickets: deque[float] | None = None
    served_connections: set[int] = field(default_factory=set)

    @property
    def has_priority(self) -> bool:
        return self.allowance > 0 and self.share.allowance > 0

    def is_ready(self, full_backlogs: frozenset[str]) -> bool:
        return full_backlogs.isdisjoint(self.backlogs)

    def rank(self) -> tuple[float, bool, float, float]:
        return self.share.served_at, self.allowance <= 0, max(self.repository.served_at, self.since), self.since

    def next_ticket(self, connection: int, now: float) -> float:
        """Return the ticket of a new request. It continues a push, repeats the latest refused request, or is new."""
        if connection in self.served_connections:
            self.served_connections.remove(connection)
            return min((waiter.ticket for waiter in self.waiters.values()), default=now) - SAME_PUSH_SECONDS
        return self.refused_tickets.pop() if self.refused_tickets else now

    def end_turn(self, now: float) -> None:
        self.since = now
        self.allowance = 0
        self.served_connections.clear()


class UploadOrder[R: Hashable]:
    """The waiting requests of a node, each identified by a value of `R`."""

    def __init__(self) -> None:
        self._places = TTLCache[PlaceKey, _Place[R]](MAX_PLACES, PLACE_SECONDS, clock.monotonic)
        self._shares = TTLCache[str, _Turn](MAX_PLACES, PLACE_SECONDS, clock.monotonic)
        self._repositories = WeakValueDictionary[tuple[str, str], _Turn]()
        self._waiters: dict[R, _Waiter[R]] = {}
        self._waiting_places: dict[_Place[R], None] = {}
        self._started_places: dict[_Place[R], None] = {}  # Includes those of them whose push has started.

    def __len__(self) -> int:
        """Return the number of waiting requests."""
        return len(self._waiters)

    def add(self, request: R, key: PlaceKey, connection: int, backlogs: frozenset[str]) -> None:
        """Add a request. It does not start while one of the `backlogs` is full."""
        place = self._renew_place(key)
        place.backlogs = backlogs
        waiter = _Waiter(request, place, place.next_ticket(connection, clock.monotonic()))
        self._waiters[request] = place.waiters[request] = waiter
        self._waiting_places[place] = None
        if place.allowance > 0:
            self._started_places[place] = None

    def withdraw(self, request: R) -> None:
        """Remove a request if it is still waiting. Its retry keeps its place and its ticket."""
        if waiter := self._waiters.get(request):
            self._remove(waiter)
            place = waiter.place
            place.refused_tickets = place.refused_tickets or deque(maxlen=MAX_KEPT_TICKETS)
            place.refused_tickets.append(waiter.ticket)
            self._places[place.key] = place

    def record_progress(self, key: PlaceKey, connection: int) -> None:
        """Record that a push is under way, although it may have no place yet or any more."""
        is_new = key not in self._places
        place = self._renew_place(key)
        if is_new:
            place.allowance = PLACE_ALLOWANCE
        if place.waiters and len(place.served_connections) < MAX_KEPT_TICKETS:
            place.served_connections.add(connection)

    def end_place(self, key: PlaceKey) -> None:
        """End a place, because its manifest has arrived. Other pushes that share it go to the back."""
        place = self._places.get(key)
        if place and (place.waiters or place.refused_tickets):
            place.end_turn(clock.monotonic())
        elif place:
            del self._places[key]

    def take_next(self, full_backlogs: frozenset[str], *, may_start_push: bool) -> list[R]:
        """Remove and return the requests that start next, if there are any that wait for no full backlog."""
        started = [place for place in self._started_places if place.is_ready(full_backlogs) and place.has_priority]
        return self.take_new(full_backlogs) if may_start_push and not started else self._take_first(started)

    def take_new(self, full_backlogs: frozenset[str]) -> list[R]:
        """Do the same as `take_next`, but leave out the started pushes that would go first."""
        ready = [place for place in self._waiting_places if place.is_ready(full_backlogs) and not place.has_priority]
        return self._take_first(ready)

    def _take_first(self, ready: list[_Place[R]]) -> list[R]:
        if not ready:
            return []
        place = min(ready, key=_Place.rank)

        oldest = sorted(place.waiters.values(), key=attrgetter("ticket"))[:MAX_STARTED_TOGETHER]
        together = [waiter for waiter in oldest if waiter.ticket < oldest[0].ticket + SAME_PUSH_SECONDS]
        for waiter in together:
            self._remove(waiter)
        self._charge(place, len(together))
        return [waiter.request for waiter in together]

    def _charge(self, place: _Place[R], uploads: int) -> None:
        now = clock.monotonic()
        if not place.has_priority:
            place.share.served_at = now
            place.share.allowance = SHARE_ALLOWANCE
        if place.allowance <= 0:
            place.repository.served_at = now
            place.allowance = PLACE_ALLOWANCE
        if place.waiters:
            self._started_places[place] = None

        place.share.allowance -= uploads
        place.allowance -= uploads
        if place.allowance <= 0:
            place.end_turn(now)

    def _renew_place(self, key: PlaceKey) -> _Place[R]:
        """Return the key's place, which is created if necessary, and keep it for another PLACE_SECONDS."""
        share = self._shares[key.share] = self._shares.get(key.share) or _Turn()
        place = self._places.get(key)
        if place is None:
            repository = self._repositories.setdefault((key.share, key.repository), _Turn())
            place = _Place(key, share, repository, since=clock.monotonic())
        self._places[key] = place
        return place

    def _remove(self, waiter: _Waiter[R]) -> None:
        del self._waiters[waiter.request]
        del waiter.place.waiters[waiter.request]
        if not waiter.place.waiters:
            del self._waiting_places[waiter.place]
            self._started_places.pop(waiter.place, None)
