"""The figures of a period, and the statement of what they lack."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from datetime import date, timedelta

from consensus.model.projects import NO_PROJECT
from consensus.state.commands.usage import DAY_MS, UsageKind
from consensus.state.read.view import ReadTxn
from node.features.lifecycle.usage import queries
from node.features.lifecycle.usage.history import current_sources
from node.features.lifecycle.usage.queries import Days, UsageSource
from node.schemas.base import Schema
from node.telemetry.logs import timestamp

_EPOCH = date(1970, 1, 1)


def date_of(day: int) -> date:
    """Return the date of a day that is counted from 1970."""
    return _EPOCH + timedelta(days=day)


def day_of(value: date) -> int:
    """Return the number of days from 1970 to a date."""
    return (value - _EPOCH).days


class UsageGap(Schema, frozen=True):
    """Days for which the figures are too low or missing. `member` is empty if this concerns all members."""

    first_day: date
    last_day: date
    member: str
    reason: str


class RegionStorage(Schema, frozen=True):
    """The size of a project's blobs in all stores of a region.

    Attributes:
        size_bytes: The last measurement in the period.
        average_bytes: The average of each day's last measurement, over the days on which the region was measured.
    """

    region: str
    size_bytes: int
    average_bytes: int


class LinkUsage(Schema, frozen=True):
    """The blob data that was sent from one region to another for a project."""

    source: str
    destination: str
    size_bytes: int


class ProjectUsage(Schema, frozen=True):
    """The usage of a project in a period. `pulls` is null if nothing was counted in that period."""

    project: str
    pulls: int | None
    stored: tuple[RegionStorage, ...]
    moved: tuple[LinkUsage, ...]


class DailyUsage(Schema, frozen=True):
    """The usage of a project on one day, in all regions together. A figure is null if it is not known."""

    day: date
    pulls: int | None
    moved_bytes: int | None
    stored_bytes: int | None


class UsageReader:
    """Computes the figures of a period within one transaction. `members` has the names of the current members."""

    def __init__(self, txn: ReadTxn, days: Days, members: Collection[str]) -> None:
        self.days = days
        self._txn = txn
        self._members = members
        self._sources = queries.usage_sources(txn)
        self._current = current_sources(self._sources, members)
        self._first_counted_ms = min((source.since_ms for source in self._sources), default=None)

        self._measured_days = defaultdict[tuple[str, str], list[int]](list)  # By region and store, oldest first.
        self._region_days = defaultdict[str, set[int]](set)
        for day, region, store, _ in queries.daily_amounts(txn, days, UsageKind.STORED_BYTES, NO_PROJECT):
            self._measured_days[region, store].append(day)
            self._region_days[region].add(day)

        end_ms = (days.last + 1) * DAY_MS
        self._stores_at_end = {source.store for source in self._sources if source.until_ms >= end_ms}
        self._stores_at_end |= {source.store for source in self._current.values()}

    def project(self, project: str) -> ProjectUsage:
        """Return the totals of a project."""
        pulls = queries.total_amounts(self._txn, self.days, UsageKind.PROJECT_PULLS, project)
        links = queries.total_amounts(self._txn, self.days, UsageKind.MOVED_BYTES, project)
        return ProjectUsage(
            project=project,
            pulls=sum(total.amount for total in pulls) if self._is_counted(self.days.last) else None,
            stored=self.stored(project),
            moved=tuple(LinkUsage(*link) for link in links),
        )

    def stored(self, project: str) -> tuple[RegionStorage, ...]:
        """Return the bytes of a project in each region that was measured."""
        last_sizes = Counter[str]()
        byte_days = Counter[str]()
        counts = queries.daily_amounts(self._txn, self.days, UsageKind.STORED_BYTES, project)
        for day, region, store, size_bytes in counts:
            measured_days = self._measured_days.get((region, store), [])
            if day in measured_days:
                byte_days[region] += size_bytes
                if day == measured_days[-1] and store in self._stores_at_end:
                    last_sizes[region] += size_bytes

        return tuple(
            RegionStorage(region, last_sizes[region], byte_days[region] // len(days))
            for region, days in sorted(self._region_days.items())
        )

    def daily(self, project: str) -> tuple[DailyUsage, ...]:
        """Return the usage of a project on each day."""
        pulls = self._by_day(UsageKind.PROJECT_PULLS, project)
        moved = self._by_day(UsageKind.MOVED_BYTES, project)
        stored = self._by_day(UsageKind.STORED_BYTES, project)
        measured_days = set[int]().union(*self._region_days.values())
        return tuple(
            DailyUsage(
                day=date_of(day),
                pulls=pulls[day] if self._is_counted(day) else None,
                moved_bytes=moved[day] if self._is_counted(day) else None,
                stored_bytes=stored[day] if day in measured_days else None,
            )
            for day in range(self.days.first, self.days.last + 1)
        )

    def gaps(self, current_members: Collection[str], today: int) -> tuple[UsageGap, ...]:
        """Return what the figures lack. `current_members` are those that have just sent all of their counts."""
        gaps = []
        for first, last, member, reason in (*self._count_gaps(current_members, today), *self._storage_gaps()):
            days = Days(max(first, self.days.first), min(last, self.days.last))
            if days.first <= days.last:
                gaps.append(UsageGap(date_of(days.first), date_of(days.last), member, reason))
        return tuple(gaps)

    def _is_counted(self, day: int) -> bool:
        return self._first_counted_ms is not None and day >= self._first_counted_ms // DAY_MS

    def _by_day(self, kind: UsageKind, project: str) -> Counter[int]:
        amounts = Counter[int]()
        for count in queries.daily_amounts(self._txn, self.days, kind, project):
            amounts[count.day] += count.amount
        return amounts

    def _count_gaps(self, current_members: Collection[str], today: int) -> Iterator[tuple[int, int, str, str]]:
        """Yield the first day, the last day, the member and the reason of each gap in the pulls and transfers."""
        if self._sources:
            # A file that is newer than the first batch belongs to a new member, which had nothing to count before.
            first_batch_ms = min(source.first_ms for source in self._sources)
            starts = [source.since_ms for source in self._sources if source.since_ms <= first_batch_ms]
            start_ms = max(starts, default=first_batch_ms)
            yield 0, start_ms // DAY_MS, "", f"counting began at {timestamp(start_ms)}"

        for member in sorted(set(self._members) - set(current_members)):
            source = self._current.get(member)
            if source and source.until_ms:
                reason = f"member {member} has not sent its counts since {timestamp(source.until_ms)}"
                yield min(source.until_ms // DAY_MS, today), today, member, reason
            else:
                yield 0, today, member, f"member {member} has not sent its counts yet"

        for source in self._sources:
            if source not in self._current.values():
                sent_ms = source.until_ms or source.since_ms
                reason = f"member {source.member} was removed or replaced. Its counts end at {timestamp(sent_ms)}"
                yield sent_ms // DAY_MS, _last_day(source, today), source.member, reason

    def _storage_gaps(self) -> Iterator[tuple[int, int, str, str]]:
        """Yield a gap for each current member whose store was not measured on some of the days since its start."""
        for member, source in sorted(self._current.items()):
            expected = range(max(source.since_ms // DAY_MS, self.days.first), self.days.last + 1)
            missing = sorted(set(expected) - set(self._measured_days.get((source.region, source.store), ())))
            if missing:
                reason = f"the store of member {member} has no measurement on {len(missing)} of these days"
                yield missing[0], missing[-1], member, reason


def _last_day(source: UsageSource, today: int) -> int:
    return today if source.ended_ms is None else source.ended_ms // DAY_MS
