"""The output of dry runs, and the question before a change that blocks or removes images."""

from __future__ import annotations

import contextlib
import sys
from typing import Any

import click
import msgspec

from node.client.api import ApiClient, ApiUnavailable
from node.client.options import can_ask
from node.client.output import printable, spinner, warn
from node.management.operation import Operation
from node.schemas.api import ApiRequest
from node.schemas.impact import Impact
from node.units import format_count

dry_run_option = click.option("--dry-run", is_flag=True, help="Show the consequences, and change nothing.")


def is_interactive() -> bool:
    """Return whether a person can see and answer a question. Any redirected standard stream indicates a script."""
    return can_ask() and all(stream is not None and stream.isatty() for stream in (sys.stdout, sys.stderr))


def show_impact(impact: Impact | None) -> None:
    """Print the consequences that a dry run has found. A real change reports none."""
    if impact is None:
        return

    for consequence in impact.consequences:
        color = "red" if consequence.is_destructive else None
        click.secho(f"{consequence.effect}: {printable(consequence.summary)}", fg=color, bold=True)
        for reason in consequence.reasons:
            click.echo(printable(f"  {reason.count:>5,}  {reason.reason}"))
            click.echo(printable(f"         for example {', '.join(reason.examples)}"))
        if consequence.more_reasons:
            click.echo(f"  and {format_count(consequence.more_reasons, 'more reason')}")

    for unchecked in impact.unchecked:
        click.secho(f"incomplete: {printable(unchecked)}", fg="yellow")
    if not impact.consequences and not impact.unchecked:
        click.echo("no existing image would be blocked, removed or exposed")


def confirm_impact[Q: ApiRequest](
    client: ApiClient, operation: Operation[Q, Any], request: Q, *, skip: bool, always_show: bool = False
) -> None:
    """On a terminal, preview a request and ask if it may block or remove images, unless `skip` is set.

    With `always_show`, the preview is printed on standard error even if nobody is asked. The request must have the
    field `dry_run`, and the response must have `impact`.

    Raises:
        ClickException: the user declined, or the request is invalid.
    """
    asks = not skip and is_interactive()
    if not (asks or always_show):
        return

    try:
        with spinner("Checking the consequences"):
            preview = client.call(operation, msgspec.structs.replace(request, dry_run=True))
    except ApiUnavailable as error:
        warn(f"the consequences are unknown, because the dry run failed: {error.message}")
    else:
        if preview.impact is None or not preview.impact.needs_confirmation:
            return
        with contextlib.redirect_stdout(sys.stderr):
            show_impact(preview.impact)
        for warning in getattr(preview, "warnings", ()) if asks else ():  # The change itself returns them too.
            warn(warning)

    if asks and not click.confirm("Make this change?", err=True):
        raise click.ClickException("nothing was changed")
