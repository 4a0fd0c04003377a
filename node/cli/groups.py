"""The command groups that have no commands of their own. Features add the commands."""

from __future__ import annotations

import click


@click.group("cluster")
def cluster() -> None:
    """Check the cluster with `cluster status`, or set it up and manage its members.

    \b
    Check its health. Both commands name the next step for each problem:
      meridian cluster status
      meridian doctor
    Create a cluster of three machines:
      meridian cluster create --region eu --address 10.0.0.1
      meridian cluster token --count 2
      meridian cluster join TOKEN --region us --address 10.1.0.1

    The members are recorded in the log. Voters elect the leader and commit writes, and a cluster should have three or
    five of them. Learners serve clients without voting.
    """
