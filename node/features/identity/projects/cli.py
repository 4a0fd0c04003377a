"""The `meridian project` commands."""

from __future__ import annotations

import click


@click.group("project")
def project() -> None:
    """Manage projects and their members."""
