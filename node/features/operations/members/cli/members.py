"""The commands that change a member's role or address, and transfer the leadership."""

from __future__ import annotations

from typing import get_args

import click

from consensus.model.members import Role
from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.output import json_option, show_json, warn
from node.features.operations.members import api
from node.features.operations.members.members import MemberUpdate, update_member


@click.group("node")
def node() -> None:
    """List, change, remove and replace the members of the cluster.

    To add a member, run `meridian cluster token`.
    """


@node.command("update")
@click.argument("member")
@click.option(
    "--address",
    metavar="HOST:PORT[/PORT]",
    help="The new address of its Raft listener. The peer API port is the second one, or else 100 higher.",
)
@click.option("--role", type=click.Choice(get_args(Role)), help="Its new role.")
@pass_client
@json_option
def update(client: ApiClient, *, member: str, address: str | None, role: Role | None, as_json: bool) -> None:
    """Change the role or the address of a member.

    A cluster should have three or five voters, in different regions. To become a voter, MEMBER must be running and must
    have caught up with the log. A voter that becomes a learner keeps serving clients, and first hands over the
    leadership if it has it. That change is refused if the remaining voters would not have a quorum.

    A member that moves records its new address by itself. --address replaces an address that still works.

    An edge does not vote, caches only what is pulled there, and may be switched off. No write waits for it, but each of
    its reads needs a round trip to the leader. A witness only votes, so a member that stores blobs cannot become one.

    \b
    Examples:
      meridian node update sa-1 --role voter
      meridian node update us-1 --address 10.1.0.7:5200
      meridian node update sa-1 --role edge
    """
    if address is None and role is None:
        raise click.UsageError("nothing to change: give --role or --address")

    client.timeout = SLOW_TIMEOUT_SECONDS
    result = client.call(update_member, MemberUpdate(member=member, address=address, role=role))
    if as_json:
        show_json(result)
        return

    updated = result.member
    article = "an" if updated.role == "edge" else "a"
    click.echo(f"{updated.name} is {article} {updated.role} at {updated.raft_address}; voters: {result.voters}")
    for warning in result.warnings:
        warn(warning)


@click.command("move-leader")
@click.argument("member")
@pass_client
@json_option
def move_leader(client: ApiClient, member: str, as_json: bool) -> None:
    """Transfer leadership to another member.

    MEMBER is the name of the member that should become the leader. Writes pause briefly during the transfer.

    Every write needs a round trip to the leader, so the best leader is in the region that receives the most pushes. You
    can run this command against any member. The leader does not change if MEMBER is unreachable or behind. A later
    election may move the leadership again.

    \b
    Example:
      meridian admin move-leader us-1
    """

    client.timeout = SLOW_TIMEOUT_SECONDS
    result = client.call(api.move_leader, api.LeaderName(member=member))
    if as_json:
        show_json(result)
    else:
        click.echo(f"{result.member} is now the leader")
