"""Keeps the last free space of a node for the commands with which an operator can get more of it."""

from __future__ import annotations

from contextlib import suppress

from consensus.errors import LogFull
from consensus.state.commands.base import Command, Limit
from node.config.schema import Config
from node.runtime.disk_space import SpaceLimit, missing_bytes


def require_space(config: Config, command: Command) -> None:
    """Raise LogFull if the command grows the state, and the free space is below `SpaceLimit.GROWTH`."""
    if Limit.DISK_SPACE not in command.limits:
        return
    with suppress(OSError):  # The log reports a disk that fails.
        if missing := missing_bytes(config, SpaceLimit.GROWTH):
            raise LogFull(f"{config.data} needs {missing} more free bytes for writes that add content")
