"""The options, value types and argument parsers that several commands share."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from consensus.system import clock
from node.access import ANONYMOUS
from node.config.loader import environment
from node.units import parse_duration, parse_size

if TYPE_CHECKING:
    from node.resources.kinds import KindCatalog


yes_option = click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")


class Duration(click.ParamType[float]):
    """The type of every flag that takes a duration, such as 90s, 1h30m or 7d.

    Args:
        minimum: The shortest accepted duration.
        maximum: The longest accepted duration.
        unit: The unit of a bare number, and of the value that the command receives.
        whole: Accept only whole units, and pass an int.
    """

    name = "duration"

    def __init__(self, minimum: str = "0s", maximum: str = "36500d", *, unit: str = "s", whole: bool = False) -> None:
        self._minimum = minimum
        self._maximum = maximum
        self._unit = unit
        self._whole = whole

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Return the duration as a number of units. Raises BadParameter if it is malformed or out of range."""
        text = str(value)
        is_bare_number = text.replace(".", "", 1).isdecimal()
        try:
            seconds = parse_duration(text + self._unit if is_bare_number else text)
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if not parse_duration(self._minimum) <= seconds <= parse_duration(self._maximum):
            self.fail(f"expected a duration between {self._minimum} and {self._maximum}", param, ctx)

        count = round(seconds / parse_duration(f"1{self._unit}"), 9)
        if not self._whole:
            return count
        if not count.is_integer():
            self.fail(f"expected a multiple of 1{self._unit}", param, ctx)
        return int(count)


class Size(click.ParamType[int]):
    """The type of every flag that takes a size of at least `minimum`, such as 512KiB or 10GB."""

    name = "size"

    def __init__(self, minimum: str = "0B") -> None:
        self._minimum = minimum

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Return the size in bytes. Raises BadParameter if it is malformed or too small."""
        try:
            size_bytes = parse_size(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if size_bytes < parse_size(self._minimum):
            self.fail(f"expected a size of at least {self._minimum}", param, ctx)
        return size_bytes


def resource_kinds() -> KindCatalog:
    """Return the resource kinds of all features, which the root command provides. This loads the server's code."""
    load_kinds: Callable[[], KindCatalog] = click.get_current_context().obj
    return load_kinds()


def config_option[Command: Callable[..., Any]](command: Command, **attributes: Any) -> Command:
    """Add the `--config FILE` option to a command, which receives it as `path` and passes it to `find_config`."""
    option = click.option(
        "--config",
        "path",
        type=click.Path(path_type=Path, dir_okay=False),
        metavar="FILE",
        help="The node's configuration. Defaults to $MERIDIAN_CONFIG, then ./meridian.toml.",
        **attributes,
    )
    return option(command)


def find_config(path: Path | None) -> Path | None:
    """Return the configuration file to use: `path`, $MERIDIAN_CONFIG, ./meridian.toml or None, in that order."""
    if path is not None:
        return path
    if from_environment := environment().get("MERIDIAN_CONFIG"):
        return Path(from_environment)
    default = Path("meridian.toml")
    return default if default.is_file() else None


def can_ask() -> bool:
    """Return whether a person can answer a question. A CI job, which sets `CI`, may have a terminal but cannot."""
    is_ci_job = environment().get("CI", "").lower() not in ("", "0", "false")
    return not is_ci_job and sys.stdin is not None and sys.stdin.isatty()


def parse_principal(text: str) -> str:
    """Return the principal for a login name, such as `bob` or `robot+ci`. A principal is returned as it is."""
    if ":" in text or text in ("", ANONYMOUS, "unknown"):
        return text
    return text.replace("+", ":", 1) if text.startswith(("robot+", "workload+")) else f"user:{text}"


def parse_time(ctx: click.Context | None, param: click.Parameter | None, value: str | None) -> datetime | None:
    """Parse an RFC 3339 time, or a duration before now such as 15m. Raises BadParameter for anything else."""
    if value is None:
        return None

    has_unit = value[-1:].isalpha()  # A bare number could also be a date or a Unix time.
    if has_unit:
        with contextlib.suppress(ValueError):
            unix_seconds = clock.wall_ms() / 1000 - parse_duration(value)
            return datetime.fromtimestamp(max(0, unix_seconds), UTC)

    with contextlib.suppress(ValueError):
        parsed = datetime.fromisoformat(value.upper())
        if parsed.tzinfo:
            return parsed
    raise click.BadParameter(f"{value!r} is neither a time such as 2026-01-31T12:00:00Z nor a duration such as 15m")
