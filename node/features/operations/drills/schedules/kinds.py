"""The resource kind `DrillSchedule`, and the times and regions of its runs."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from datetime import datetime
from typing import Annotated
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError, reset_tzpath

import msgspec
from cronsim import CronSim, CronSimError
from msgspec import Meta

from consensus.model.history import DAY_SECONDS
from consensus.model.policy import Regions
from consensus.model.spec import ResourceSpec
from consensus.state.read.cluster import get_membership
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from consensus.version import SCHEDULED_DRILLS_VERSION
from node.features.operations.drills.process import ProbeDns
from node.features.operations.drills.start import SCENARIOS
from node.resources.kinds import InvalidField, KindGroup, ResourceKind, Review
from node.schemas.resources import StateSource

_CRON_FORMAT = 'five fields of cron (minute, hour, day, month and weekday), such as "0 3 * * 2"'

reset_tzpath([])  # Use only the package tzdata, because the systems of two members can have different rules.


class DrillSchedule(ResourceSpec, frozen=True):
    """A live drill that the cluster runs by itself, on one region after another. Real clients see the outage."""

    drill: Annotated[
        str,
        Meta(max_length=63, description="The built-in drill. Its fault goes to the region whose turn it is."),
        Meta(extra_json_schema={"enum": list(SCENARIOS)}),
    ]
    schedule: Annotated[str, Meta(max_length=200, examples=["0 3 * * 2"], description=f"The times, as {_CRON_FORMAT}.")]
    time_zone: Annotated[
        str, Meta(max_length=64, examples=["Europe/Berlin"], description="The IANA time zone of the schedule.")
    ] = "UTC"
    window_seconds: Annotated[
        int,
        Meta(ge=5, le=7 * DAY_SECONDS),
        Meta(description="How late a run may start. It is skipped after that, or once the next run is due."),
    ] = 3600
    regions: Annotated[
        Regions, Meta(description="The regions, in order. Empty means all, except for edges and witnesses.")
    ] = ()
    dns: Annotated[
        ProbeDns | None,
        Meta(description="Makes the probes follow the global name. Otherwise they use their own health checks."),
        Meta(title="DNS"),
    ] = None

    def __post_init__(self) -> None:
        if self.drill not in SCENARIOS:
            raise ValueError(f"drill must be a built-in live drill: one of {', '.join(SCENARIOS)}")
        if len(set(self.regions)) < len(self.regions):
            raise ValueError("regions must not name a region twice")
        try:
            ZoneInfo(self.time_zone)
        except ZoneInfoNotFoundError, ValueError, OSError:
            raise ValueError("time_zone must be an IANA time zone, such as Europe/Berlin") from None
        if self.time_zone == "localtime":
            raise ValueError("time_zone must be the same on all members, so it cannot be localtime")

        if len(self.schedule.split()) != 5:
            raise ValueError(f"schedule must have {_CRON_FORMAT}")
        try:
            self.next_time_ms(0)
        except CronSimError as error:
            raise ValueError(f"schedule must have {_CRON_FORMAT}: {str(error).lower()}") from None
        except StopIteration:
            raise ValueError("schedule matches no date") from None

    def times_ms(self, after_ms: int) -> Iterator[int]:
        """Yield the Unix times of the runs after a time.

        A time of day that daylight saving repeats counts once, and one that it omits moves to the end of the gap. A
        schedule for every hour keeps its pace.
        """
        minute, hour, *days = self.schedule.split()
        if hour != "*":  # Like Debian's cron, the library follows that rule only if neither field starts with "*".
            minute = minute.replace("*", "0-59")
            hour = hour.replace("*", "0-23")

        start = datetime.fromtimestamp(after_ms // 1000, ZoneInfo(self.time_zone))
        for time in CronSim(" ".join([minute, hour, *days]), start):
            time_ms = 1000 * int(time.timestamp())
            if time_ms > after_ms:  # During a repeated hour, the library returns the times of its first pass.
                after_ms = time_ms
                yield time_ms

    def next_time_ms(self, after_ms: int) -> int:
        """Return the Unix time of the first run after a time."""
        return next(self.times_ms(after_ms))

    def window_end_ms(self, due_ms: int) -> int:
        """Return the Unix time from which the run that is due at `due_ms` may no longer start."""
        return min(due_ms + 1000 * self.window_seconds, self.next_time_ms(due_ms))

    def format_time(self, time_ms: int) -> str:
        """Return a Unix time in the schedule's time zone, such as "Tue 2027-01-05 03:00 CET"."""
        return datetime.fromtimestamp(time_ms / 1000, ZoneInfo(self.time_zone)).strftime("%a %Y-%m-%d %H:%M %Z")

    def check_days(self) -> None:
        """Raise InvalidField if both the day and the weekday are restricted. Cron then runs when either one matches."""
        _, _, day, _, weekday = self.schedule.split()
        if not (day.startswith("*") or weekday.startswith("*")):
            raise InvalidField(
                "schedule",
                f"schedule would run on the days {day} and also on the weekdays {weekday}. Write * for one of them. "
                'The first Tuesday of a month is "0 3 * * 2#1"',
            )

    def regions_among(self, existing: Collection[str]) -> list[str]:
        """Return those of the cluster's regions that the schedule drills, in its order."""
        return [region for region in self.regions or sorted(existing) if region in existing]


def drillable_regions(txn: ReadTxn) -> set[str]:
    """Return the regions that serve clients through DNS, and that are not being removed."""
    membership = get_membership(txn)
    members = membership.members if membership else ()
    return {member.region for member in members if member.region and member.is_full_region and not member.leaving}


def region_problem(spec: DrillSchedule, existing: Collection[str]) -> str:
    """Return the reason why a schedule can drill none of the cluster's regions, or ""."""
    if len(existing) < 2:
        return "this registry has only one region, so no other could take over"
    if not spec.regions_among(existing):
        return f"none of its regions is among those of the cluster ({', '.join(sorted(existing))})"
    return ""


async def _describe_runs(review: Review) -> None:
    existing = await review.this_member.read_local(drillable_regions)
    for kind, name, stored in sorted(set(review.after) - set(review.before)):
        spec = msgspec.json.decode(stored, type=DrillSchedule)
        spec.check_days()  # A stored schedule that fails this check must still open.
        regions = spec.regions_among(existing)
        targets = f" on {', '.join(regions)} in turn" if regions else ""
        next_run = spec.format_time(spec.next_time_ms(clock.cluster_ms()))
        review.warnings.append(
            f"{kind} {name} runs the live drill {spec.drill}{targets}, without confirmation. Real clients see the "
            f"outage. The next run is at {next_run}"
        )

        if problem := region_problem(spec, existing):
            review.warnings.append(f"{kind} {name} will skip its runs, because {problem}")
        elif absent := [region for region in spec.regions if region not in existing]:
            review.warnings.append(f"{kind} {name} leaves out {', '.join(absent)} until it has a voter or a learner")


DRILL_SCHEDULE = ResourceKind(
    "DrillSchedule",
    DrillSchedule,
    since=SCHEDULED_DRILLS_VERSION,
    group=KindGroup.CLUSTER,
    max_count=16,
    review=_describe_runs,
    related=("DrillSchedule",),
    state=StateSource("drill-schedules"),
    field_hints={"timezone": "write time_zone", "cron": "write schedule"},
    main_fields=("drill", "schedule", "time_zone", "window", "regions"),
)
