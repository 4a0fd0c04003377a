"""The calendar months that the CLI and the console offer as periods."""

from __future__ import annotations

import calendar
from datetime import UTC, date, datetime, timedelta

from consensus.system import clock


def today() -> date:
    """Return the current date in UTC."""
    return datetime.fromtimestamp(clock.wall_ms() / 1000, UTC).date()


def parse_month(text: str) -> tuple[date, date]:
    """Return the first and the last day of a month that is given as `2026-01`, `this` or `last`.

    Raises:
        ValueError: the text has another form.
    """
    if text == "this":
        first = today().replace(day=1)
    elif text == "last":
        first = (today().replace(day=1) - timedelta(days=1)).replace(day=1)
    else:
        try:
            first = date.fromisoformat(f"{text}-01")
        except ValueError:
            raise ValueError("expected a month such as 2026-01, or `this` or `last`") from None
    _, length = calendar.monthrange(first.year, first.month)
    return first, first.replace(day=length)
