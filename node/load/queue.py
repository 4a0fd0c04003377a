"""The node's queue of new uploads. It adds up the reports of the gateways, and gives turns up to the limit."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from statistics import median_high

from consensus.system import clock
from node.load.limit import ONE_PUSH, UploadLimit
from node.load.messages import Arrived, Event, Left, ManifestArrived, Progressed, Report, Update
from node.load.order import UploadOrder
from node.telemetry import metrics

SILENT_SECONDS = 2.0  # A gateway with uploads reports far more often. One that hangs must not block the others.
MAX_PAUSE_SECONDS = 2.0  # Between two new pushes. Manifests and started uploads never wait, and can fill the limit.


@dataclass(eq=False, slots=True)
class Subscription:
    """A gateway that uses the queue."""

    on_update: Callable[[Update], None]
    report: Report = field(default_factory=lambda: Report([], 0, 0, 0.0, frozenset()))
    reported_at: float = field(default_factory=clock.monotonic)
    turns_given: int = 0
    knows_of_waiters: bool = False
    waiting: dict[int, Arrived] = field(default_factory=dict)  # By the number of the request.
    is_silent: bool = False  # Its requests are then not in the order, because their turns could not be counted.

    @property
    def uploads(self) -> int:
        """Its uploads that count against the limit, including those whose turn is on its way to the gateway."""
        return self.report.uploads + self.turns_given - self.report.turns_received


class UploadQueue:
    """The queue has no timer, because a gateway keeps reporting while it has uploads or waiting requests."""

    def __init__(self) -> None:
        self.limit = UploadLimit()
        self._order = UploadOrder[tuple[Subscription, int]]()
        self._gateways: list[Subscription] = []
        self._paused_at = clock.monotonic()  # When a new push last had its chance, or nothing waited.

    def subscribe(self, on_update: Callable[[Update], None]) -> Subscription:
        """Add a gateway. `on_update` must not call the queue."""
        gateway = Subscription(on_update)
        self._gateways.append(gateway)
        return gateway

    def unsubscribe(self, gateway: Subscription) -> None:
        """Remove a gateway with its requests."""
        self._gateways.remove(gateway)
        self._withdraw_all(gateway)
        self._give_turns()

    def receive(self, gateway: Subscription, report: Report) -> None:
        """Apply a gateway's report, and send the updates that follow from it."""
        gateway.report = report
        gateway.reported_at = clock.monotonic()
        if not self._order:
            self._paused_at = gateway.reported_at
        if gateway.is_silent:
            gateway.is_silent = False
            for arrival in list(gateway.waiting.values()):
                self._apply(gateway, arrival)
        for event in report.events:
            self._apply(gateway, event)
        self._give_turns()

    def _apply(self, gateway: Subscription, event: Event) -> None:
        match event:
            case Arrived():
                gateway.waiting[event.number] = event
                self._order.add((gateway, event.number), event.place, event.connection, event.backlogs)
            case Left():
                gateway.waiting.pop(event.number, None)
                self._order.withdraw((gateway, event.number))
            case Progressed():
                self._order.record_progress(event.place, event.connection)
            case ManifestArrived():
                self._order.end_place(event.place)

    def _withdraw_all(self, gateway: Subscription) -> None:
        for number in reversed(gateway.waiting):  # A place returns its tickets in the opposite order.
            self._order.withdraw((gateway, number))

    def _take_next(self, uploads: int, full_backlogs: frozenset[str], now: float) -> list[tuple[Subscription, int]]:
        if now - self._paused_at > MAX_PAUSE_SECONDS:
            self._paused_at = now
            started = self._order.take_next(full_backlogs, may_start_push=False)
            return started + self._order.take_new(full_backlogs)
        if uploads >= self.limit.value + ONE_PUSH:  # A started push gets room to finish.
            return []

        may_start_push = uploads < self.limit.value
        requests = self._order.take_next(full_backlogs, may_start_push=may_start_push)
        if requests and may_start_push:
            self._paused_at = now
        return requests

    def _give_turns(self) -> None:
        now = clock.monotonic()
        for gateway in self._gateways:
            if not gateway.is_silent and now - gateway.reported_at >= SILENT_SECONDS:
                gateway.is_silent = True
                self._withdraw_all(gateway)

        active = [gateway for gateway in self._gateways if not gateway.is_silent]
        uploads = sum(gateway.uploads for gateway in active)
        full_backlogs = frozenset[str]().union(*(gateway.report.full_backlogs for gateway in active))

        turns: dict[Subscription, list[int]] = {gateway: [] for gateway in self._gateways}
        while requests := self._take_next(uploads, full_backlogs, now):
            uploads += len(requests)
            for gateway, number in requests:
                del gateway.waiting[number]
                turns[gateway].append(number)

        has_waiters = len(self._order) > 0
        delay_seconds = median_high([gateway.report.delay_seconds for gateway in active] or [0.0])
        is_reached = has_waiters and uploads >= self.limit.value
        self.limit.adjust(now, delay_seconds, len(self._gateways), is_reached=is_reached)
        if has_waiters:
            metrics.UPLOAD_LIMIT.set(self.limit.value)

        for gateway, numbers in turns.items():
            if numbers or gateway.knows_of_waiters != has_waiters:
                gateway.turns_given += len(numbers)
                gateway.knows_of_waiters = has_waiters
                gateway.on_update(Update(numbers, has_waiters))
