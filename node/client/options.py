"""The options, value types and argument parsers that several commands share."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, TypeVar

import click

from consensus.errors import InvalidName
from consensus.model.names import Digest, Reference, RepositoryName, parse_reference
from consensus.system import clock
from node.access import ANONYMOUS
from node.config.loader import environment

Command = TypeVar("Command", bound=Callable[..., Any])


def config_option(command: Command, **attributes: Any) -> Command:
    """Add the `--config FILE` option to a command, which receives it as `path` and passes it to `find_config`."""
    option = click.option(
        "--config",
        "path",
        type=click.Path(path_type=Path, dir_okay=False),
        metavar="FILE",
        help="Configuration file. Defaults to $MERIDIAN_CONFIG, then ./meridian.toml, then built-in values. "
        "Commands that query a node try the first running region of `meridian local` before the built-in values.",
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


def parse_principal(text: str) -> str:
    """Return the principal for a login name, such as `bob` or `robot+ci`. A principal is returned as it is."""
    if ":" in text or text in ("", ANONYMOUS, "unknown"):
        return text
    return text.replace("+", ":", 1) if text.startswith(("robot+", "workload+")) else f"user:{text}"


def parse_image(text: str) -> tuple[RepositoryName, Reference]:
    """Parse an image reference of the form REPOSITORY:TAG or REPOSITORY@DIGEST.

    Raises:
        BadParameter: the reference is malformed.
    """
    try:
        if "@" in text:
            name, _, reference = text.partition("@")
            return RepositoryName.parse(name), Digest.parse(reference)
        name, _, tag = text.partition(":")
        return RepositoryName.parse(name), parse_reference(tag or "latest")
    except InvalidName as error:
        raise click.BadParameter(
            f"{error}; expected REPOSITORY:TAG or REPOSITORY@DIGEST, without the registry's host", param_hint="'REF'"
        ) from error


_UNIT_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86400}


def parse_time(ctx: click.Context | None, param: click.Parameter | None, value: str | None) -> datetime | None:
    """Parse an RFC 3339 time, or a duration before now such as 15m."""
    if value is None:
        return None
    if match := re.fullmatch(r"([0-9]{1,6})([smhd])", value):
        return datetime.fromtimestamp(max(0, clock.wall_ms() / 1000 - int(match[1]) * _UNIT_SECONDS[match[2]]), UTC)
    with contextlib.suppress(ValueError):
        if (parsed := datetime.fromisoformat(value.upper())).tzinfo:
            return parsed
    raise click.BadParameter(f"{value!r} is neither a time such as 2026-01-31T12:00:00Z nor a duration such as 15m")


def parse_duration(ctx: click.Context, param: click.Parameter, value: str) -> float:
    """Parse a duration such as 90, 90s, 5m, 1h or 30d into seconds."""
    match = re.fullmatch(r"([0-9]{1,6}(?:\.[0-9]{1,3})?)([smhd]?)", value, re.ASCII)
    if match is None:
        raise click.BadParameter(f"{value!r} is not a duration such as 90s, 5m or 1h")
    return float(match[1]) * {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}[match[2]]
