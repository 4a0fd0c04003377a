"""Table and JSON output for CLI commands."""

from __future__ import annotations

import contextlib
import json
import sys
import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime

import click
import msgspec

from consensus.model.changes import FieldChange
from consensus.system import clock

json_option = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")

MAX_COLUMNS = 100
_MIN_WRAPPED_COLUMNS = 30
_GAP = "  "
_AGE_UNITS = (("d", 86_400), ("h", 3600), ("min", 60))


def show_json(value: object) -> None:
    """Print a value, which may contain Structs, as one JSON document."""
    click.echo(json.dumps(msgspec.to_builtins(value), indent=2))


def warn(message: str) -> None:
    """Print a warning on standard error."""
    click.echo(f"warning: {message}", err=True)


def printable(text: str) -> str:
    """Escape control characters, so that text that other users have chosen cannot control the terminal."""
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)


def short_digest(digest: str) -> str:
    """Abbreviate a digest to its algorithm and twelve hex digits."""
    return digest[: len("sha256:") + 12]


def format_age(time: int | str | None) -> str:
    """Format a time relative to now, such as "3 min ago" or "in 29 d".

    `time` is in Unix milliseconds or in RFC 3339. A missing time gives an empty cell.
    """
    if not time:
        return ""

    unix_seconds = datetime.fromisoformat(time.upper()).timestamp() if isinstance(time, str) else time / 1000
    age_seconds = int(clock.wall_ms() / 1000 - unix_seconds)
    amount = f"{abs(age_seconds)} s"
    for unit, unit_seconds in _AGE_UNITS:
        if abs(age_seconds) >= unit_seconds:
            amount = f"{abs(age_seconds) // unit_seconds} {unit}"
            break
    return f"{amount} ago" if age_seconds >= 0 else f"in {amount}"


def format_subject(*, resource: str, repository: str, tag: str, digest: str, detail: str) -> str:
    """Describe the subject of an event as `RESOURCE REPOSITORY:TAG@DIGEST (DETAIL)`, without the empty parts."""
    image = repository
    if tag:
        image += f":{tag}"
    if digest:
        image += f"@{digest}"
    parts = (resource, image, f"({detail})" if detail else "")
    return " ".join(filter(None, parts))


def format_changes(changes: Iterable[FieldChange]) -> str:
    """Return the indented lines to append to the line of an event, one for each changed field."""
    return "".join(f"\n    {printable(change.describe())}" for change in changes)


def row_of(item: msgspec.Struct, **cells: object) -> dict[str, object]:
    """Return a table row with a column for each field, with spaces for underscores, and the additional `cells`."""
    return {name.replace("_", " "): value for name, value in msgspec.structs.asdict(item).items()} | cells


def show_fields(fields: Iterable[tuple[str, str]]) -> None:
    """Print each label with its value, aligned and wrapped at MAX_COLUMNS. Empty values are left out."""
    rows = [(f"{label}:", printable(value)) for label, value in fields if value]
    label_width = max((len(label) for label, _ in rows), default=0)
    widths = (label_width, MAX_COLUMNS - label_width - len(_GAP))
    for row in rows:
        click.echo("\n".join(_format_row(row, widths)))


def show_table(columns: Sequence[str], rows: Sequence[Mapping[str, object]]) -> None:
    """Print the result of `format_table`. On a terminal, a rule separates the header from the rows."""
    lines = format_table(columns, rows)
    if sys.stdout.isatty() and sys.stdout.encoding.lower() == "utf-8":
        lines.insert(1, "\u2500" * max(map(len, lines)))
    click.echo("\n".join(lines))


def format_table(columns: Sequence[str], rows: Sequence[Mapping[str, object]]) -> list[str]:
    """Return the lines of a table with a header row. Only a single longer word can exceed MAX_COLUMNS.

    No word is cut. The first column that does not fit is wrapped if there is room. Any remaining cells are printed with
    their labels below their row, so the most important columns should come first.
    """
    header = [column.upper() for column in columns]
    body = [[_format_cell(row.get(column)) for column in columns] for row in rows]
    widths = _fitting_widths([header, *body])
    count = len(widths)

    lines = _format_row(header[:count], widths)
    for cells in body:
        lines += _format_row(cells[:count], widths)
        remaining = zip(columns[count:], cells[count:], strict=True)
        labeled = "; ".join(f"{column}: {cell}" for column, cell in remaining if cell != "-")
        lines += [_GAP + line for line in _wrap(labeled, MAX_COLUMNS - len(_GAP))]
    return lines


def _fitting_widths(rows: Sequence[Sequence[str]]) -> list[int]:
    """Return the widths of the leading columns that fit. There is at least one."""
    widths: list[int] = []
    room = MAX_COLUMNS
    for cells in zip(*rows, strict=True):
        width = max(map(len, cells))
        if width > room:
            longest_word = max(len(word) for cell in cells for word in cell.split())
            can_wrap = room >= max(longest_word, _MIN_WRAPPED_COLUMNS)
            return [*widths, room] if can_wrap or not widths else widths
        widths.append(width)
        room -= width + len(_GAP)
    return widths


def _format_row(cells: Sequence[str], widths: Sequence[int]) -> list[str]:
    """Align the cells, and wrap the last one."""
    start = "".join(cell.ljust(width) + _GAP for cell, width in zip(cells[:-1], widths[:-1], strict=True))
    first, *others = _wrap(cells[-1], widths[-1]) or [""]
    return [start + first, *(" " * len(start) + line for line in others)]


def _wrap(text: str, width: int) -> list[str]:
    return textwrap.wrap(text, width, break_long_words=False, break_on_hyphens=False)


def _format_cell(value: object) -> str:
    if value is None or value == "":
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return printable(str(value))


@contextlib.contextmanager
def spinner(text: str) -> Iterator[None]:
    """Show a spinner if standard error is a terminal."""
    if not sys.stderr.isatty():
        yield
        return
    from rich.console import Console

    with Console(stderr=True).status(text):
        yield
