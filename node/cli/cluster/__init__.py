"""The `meridian cluster` commands, which create a cluster and manage its members, certificates and recovery."""

from __future__ import annotations

import click

from node.cli.main import LazyGroup

_COMMANDS = {
    "blobs": "blobs remove",
    "certificates": "ca cert init rotate-ca",
    "divergence": "check salvage",
    "members": "demote move-leader promote update version",
    "migration": "migrate",
    "recovery": "adopt-store clear-alarm recover rejoin",
    "status": "status",
    "setup": "create join replace token",
}
_LAZY = {
    name: f"{__name__}.{module}:{name.replace('-', '_')}"
    for module, names in _COMMANDS.items()
    for name in names.split()
}


@click.group("cluster", cls=LazyGroup, lazy=_LAZY)
def cluster() -> None:
    """Create a cluster, and manage its members and certificates.

    \b
    Create a cluster of three machines:
      meridian cluster create --region eu --address 10.0.0.1
      meridian cluster token --count 2
      meridian cluster join TOKEN --region us --address 10.1.0.1
    Check it:
      meridian cluster status
      meridian doctor

    The members are recorded in the log. Voters elect the leader and commit writes, and a cluster should have three or
    five of them. Learners serve clients without voting.
    """
