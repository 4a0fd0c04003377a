"""The command that rotates the CA."""

from __future__ import annotations

import time
from contextlib import suppress

import click

from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient, ApiUnavailable
from node.client.connection import pass_client
from node.features.operations.enrollment import authority
from node.schemas.api import ApiRequest

_POLL_SECONDS = 0.5
_ROTATION_STEPS = {
    "trust": "step 1 of 3: the members start to trust the new CA",
    "reissue": "step 2 of 3: the members replace their certificates",
    "done": "step 3 of 3: the members stop trusting the old CA",
}


@click.command("rotate-ca")
@pass_client
def rotate_ca(client: ApiClient) -> None:
    """Replace the cluster's CA and all member certificates, without downtime.

    The rotation waits for a member that is down, except for an edge, which must then join again. It continues if you
    interrupt the command. Run the command again to follow it.

    \b
    Example:
      meridian cluster rotate-ca
    """

    client.timeout = SLOW_TIMEOUT_SECONDS
    status = client.call(authority.rotate_ca, ApiRequest())
    shown = set()
    while True:
        waiting = [f"  waiting for {member}: {reason}" for member, reason in status.waiting.items()]
        for line in (_ROTATION_STEPS[status.step], *waiting):
            if (status.step, line) not in shown:
                shown.add((status.step, line))
                click.echo(line)
        if status.step == "done" and not waiting:
            break
        time.sleep(_POLL_SECONDS)
        with suppress(ApiUnavailable):
            status = client.call(authority.get_ca, ApiRequest())
    click.echo(f"the CA is rotated; its SHA-256 fingerprint is {status.fingerprint}")
