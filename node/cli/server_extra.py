"""The error of a command that needs the extra `server`, in an installation that has only the client.

A command of `LINUX_COMMANDS` fails before it starts, because it could otherwise change a node and then be unable to run
it. Any other command fails when it imports a package of the extra.
"""

from __future__ import annotations

import copy
from importlib.util import find_spec

import click

from node.cli.platforms import LINUX_COMMANDS

NEEDS_EXTRA = 'this command needs the extra `server`; run `pip install ".[server]"` in a checkout of Meridian'


def is_extra_installed() -> bool:
    """Return whether the extra is installed, without importing any of it."""
    return find_spec("pysyncobj") is not None  # Other programs rarely install this package of the extra.


def require_extra(path: str, command: click.Command) -> click.Command:
    """Return the command at `path`. If it needs the extra and that is missing, return a copy that only has its help."""
    group = path.partition(" ")[0]
    uses_a_node = path in LINUX_COMMANDS or group in LINUX_COMMANDS
    if not uses_a_node or is_extra_installed():
        return command

    def fail(**_: object) -> None:
        raise click.ClickException(NEEDS_EXTRA)

    refusal = copy.copy(command)
    refusal.callback = fail
    return refusal
