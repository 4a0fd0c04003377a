"""The commands that need Linux and the extra `server`, because they run nodes or use a node's files.

All others run on any system.
"""

from __future__ import annotations

import click

LINUX_COMMANDS = frozenset(
    {
        "admin adopt-store",
        "admin clean-backups",
        "admin clean-drill",
        "admin clear-alarm",
        "admin convert",
        "admin hash",
        "admin rejoin",
        "admin salvage",
        "backup create",
        "backup restore",
        "backup verify",
        "cluster create",
        "cluster join",
        "cluster recover",
        "drill job",
        "drill run",
        "lab",
        "local",
        "serve",
    }
)


def unavailable_command(path: str) -> click.Command:
    """Return the command that replaces one of LINUX_COMMANDS on another system. It fails with any arguments."""

    def fail() -> None:
        raise click.ClickException(f"`meridian {path}` needs Linux; run it on a node or in the container image")

    settings = {"ignore_unknown_options": True, "allow_extra_args": True}
    return click.Command(path.split()[-1], settings, fail, add_help_option=False)
