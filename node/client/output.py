"""Table and JSON output for CLI commands."""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime

import click
import msgspec

from consensus.system import clock

json_option = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")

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


def row_of(item: msgspec.Struct, **cells: object) -> dict[str, object]:
    """Return a table row with a column for each field, with spaces for underscores, and the additional `cells`."""
    return {name.replace("_", " "): value for name, value in msgspec.structs.asdict(item).items()} | cells


def show_table(columns: Sequence[str], rows: Sequence[Mapping[str, object]]) -> None:
    """Print a table with a header row. If standard output is not a terminal, print aligned plain text."""
    cells = [_format_row(columns, row) for row in rows]
    if sys.stdout.isatty():
        _show_rich(columns, cells)
        return

    header = [column.upper() for column in columns]
    widths = [max(map(len, column)) for column in zip(header, *cells, strict=True)]
    for line in [header, *cells]:
        padded = [cell.ljust(width) for cell, width in zip(line, widths, strict=True)]
        click.echo("  ".join(padded).rstrip())


def _format_row(columns: Sequence[str], row: Mapping[str, object]) -> list[str]:
    return [_format_cell(row.get(column)) for column in columns]


def _format_cell(value: object) -> str:
    if value is None or value == "":
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return printable(str(value))


def _show_rich(columns: Sequence[str], cells: Sequence[Sequence[str]]) -> None:
    from rich.box import SIMPLE_HEAD
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(box=SIMPLE_HEAD, pad_edge=False)
    for column in columns:
        table.add_column(column.upper(), overflow="fold")

    for line in cells:
        table.add_row(*[Text(cell) for cell in line])
    Console().print(table)


@contextlib.contextmanager
def spinner(text: str) -> Iterator[None]:
    """Show a spinner if standard error is a terminal."""
    if not sys.stderr.isatty():
        yield
        return
    from rich.console import Console

    with Console(stderr=True).status(text):
        yield
