"""The exit code of a command whose revocation some members have not confirmed."""

from __future__ import annotations

import click

from node.schemas.revocations import describe_unconfirmed, parse_unconfirmed


class Unconfirmed(click.ClickException):
    """The change was made, but is not in effect everywhere."""

    exit_code = 3


def remember_unconfirmed(header: str) -> None:
    """Keep the members that a response names until the running command has shown its result."""
    context = click.get_current_context(silent=True)
    if context and header:
        context.meta.setdefault(__name__, set()).update(parse_unconfirmed(header))


def require_confirmed() -> None:
    """Raise ClickException if any response to the command that has just run has named unconfirmed members."""
    if members := click.get_current_context().meta.get(__name__):
        raise Unconfirmed(describe_unconfirmed(members))
