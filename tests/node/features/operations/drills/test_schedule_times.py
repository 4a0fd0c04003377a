"""The times of a schedule's runs, and the schedules that are refused."""

from __future__ import annotations

import zoneinfo
from datetime import datetime
from itertools import islice

import pytest

from node.features.operations.drills.schedules.kinds import DrillSchedule
from tests.support.management import document, managed_node


def time_ms(text: str) -> int:
    return 1000 * int(datetime.fromisoformat(text).timestamp())


# In Berlin, 02:00 to 03:00 is omitted on 2027-03-28, and repeated on 2027-10-31.
@pytest.mark.parametrize(
    ("cron", "after", "expected"),
    [
        ("0 3 * * 2", "03-23T03:00+01", ["03-30T03:00+02", "04-06T03:00+02"]),
        ("30 2 * * *", "03-27T12:00+01", ["03-28T03:00+02", "03-29T02:30+02"]),
        ("30 2 * * *", "10-30T12:00+02", ["10-31T02:30+02", "11-01T02:30+01"]),
        ("30 2 * * *", "10-31T02:10+01", ["11-01T02:30+01"]),
        ("*/30 2 * * *", "03-27T12:00+01", ["03-28T03:00+02", "03-29T02:00+02"]),
        ("*/30 2 * * *", "10-30T12:00+02", ["10-31T02:00+02", "10-31T02:30+02", "11-01T02:00+01"]),
        ("0 */2 * * *", "03-28T01:00+01", ["03-28T03:00+02", "03-28T04:00+02"]),
        ("0 */2 * * *", "10-31T01:00+02", ["10-31T02:00+02", "10-31T04:00+01"]),
        ("0 * * * *", "10-31T01:30+02", ["10-31T02:00+02", "10-31T02:00+01", "10-31T03:00+01"]),
    ],
)
def test_daylight_saving_neither_repeats_nor_loses_a_run(cron: str, after: str, expected: list[str]) -> None:
    spec = DrillSchedule(drill="region-loss", schedule=cron, time_zone="Europe/Berlin")
    times_ms = [time_ms(f"2027-{text}") for text in (after, *expected)]
    assert list(islice(spec.times_ms(times_ms[0]), len(expected))) == times_ms[1:]
    assert [spec.next_time_ms(previous_ms) for previous_ms in times_ms[:-1]] == times_ms[1:]


@pytest.mark.parametrize(
    ("field", "value"),
    [
        *(("schedule", cron) for cron in ("", "@weekly", "0 0 3 * * 2", "61 3 * * *", "0 3 31 2 *", "*/0 3 * * *")),
        *(("schedule", cron) for cron in ("² 3 * * *", "0 3 * * 1#9", "0 3 30 2 */2", "0 3 1 * */7#5")),
        *(("time_zone", zone) for zone in ("", "Berlin", "Europe", "../UTC", "localtime", "zone.tab", "a\0")),
        ("drill", "disk-loss"),
        ("regions", ("eu", "eu")),
    ],
)
def test_invalid_schedule_is_refused_with_the_name_of_the_field(field: str, value: object) -> None:
    fields = {"drill": "region-loss", "schedule": "0 3 * * 2", field: value}
    with pytest.raises(ValueError, match=f"^{field} "):
        DrillSchedule(**fields)


def test_time_zones_do_not_come_from_the_system() -> None:
    assert zoneinfo.TZPATH == ()


async def test_schedule_with_a_day_and_a_weekday_is_refused_with_the_form_that_was_meant(tmp_path) -> None:
    async with managed_node(tmp_path) as node:
        spec = {"drill": "region-loss", "schedule": "0 3 1-7 * 2"}
        refusal = await node.try_apply(document("DrillSchedule", "monthly", spec))
        assert (refusal.status_code, "2#1" in refusal.text) == (400, True)

    first_tuesdays = DrillSchedule(drill="region-loss", schedule="0 3 * * 2#1").times_ms(time_ms("2027-01-01T00:00Z"))
    assert list(islice(first_tuesdays, 2)) == [time_ms("2027-01-05T03:00Z"), time_ms("2027-02-02T03:00Z")]
