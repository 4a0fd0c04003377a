"""Keeps the last free space of a node for the commands with which an operator can get more of it."""

from __future__ import annotations

from contextlib import suppress

from consensus.errors import LogFull
from consensus.state import commands
from consensus.state.repositories.commands import DescribeRepository, RenameRepository, RestoreRepository
from consensus.state.usage.commands import RecordUsage
from node.config.schema import Config
from node.runtime.disk_space import SpaceLimit, missing_bytes

MAX_NEW_RESOURCE_BYTES = 16 * 1024  # Enough for a retention policy, a join token or the record of a user who logs in.

_ADDING_COMMANDS = (
    commands.MountBlob,
    commands.MountBlobIfUnchanged,
    commands.StageContent,
    commands.PutManifest,
    commands.PutStagedManifest,
    commands.PromoteImages,
    commands.RestoreImages,
    DescribeRepository,
    RenameRepository,
    RestoreRepository,
    RecordUsage,
)


def grows_state(command: commands.Command) -> bool:
    """Return whether a command adds content. All others remove something, or change little of what exists."""
    if isinstance(command, commands.RecordBlobs):
        return command.create_links  # Residency and the removal of a member wait for the records of further copies.
    if isinstance(command, commands.MoveTags):
        return any(move.current is None for move in command.moves)
    if isinstance(command, commands.WriteResources):
        created = [write.spec for write in command.writes if write.spec and not write.expected]
        return sum(map(len, created)) > MAX_NEW_RESOURCE_BYTES
    return isinstance(command, _ADDING_COMMANDS)


def require_space(config: Config, command: commands.Command) -> None:
    """Raise LogFull if the command grows the state, and the free space is below `SpaceLimit.GROWTH`."""
    if not grows_state(command):
        return
    with suppress(OSError):  # The log reports a disk that fails.
        if missing := missing_bytes(config, SpaceLimit.GROWTH):
            raise LogFull(f"{config.data} needs {missing} more free bytes for writes that add content")
