"""The command groups that have no commands of their own. Features add the commands."""

from __future__ import annotations

import click


@click.group("cluster")
def cluster() -> None:
    """Create, join, upgrade and recover a cluster.

    \b
    Create a cluster of three machines:
      meridian cluster create
      meridian cluster token create --count 2
      meridian cluster join TOKEN

    The members are recorded in the log. Voters elect the leader and commit writes, and a cluster should have three or
    five of them. Learners serve clients without voting.
    """


@click.group("admin")
def admin() -> None:
    """Run the tools for rare maintenance and repairs.

    These commands are outside the compatibility promise, so a minor release may change them.
    """
