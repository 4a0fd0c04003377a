"""The commands that create a cluster and add nodes to it with join tokens."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec

from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.node import run_node, stopped_node
from node.client.options import Duration, config_option, find_config
from node.client.output import format_age, json_option, row_of, show_json, show_table, warn
from node.config.contacts import with_contacts
from node.config.loader import environment, load
from node.config.schema import Config
from node.schemas.api import ApiRequest, ErrorResponse

if TYPE_CHECKING:
    from node.features.operations.enrollment.protocol import Token
    from node.features.operations.enrollment.waiting import Command

_no_start_option = click.option(
    "--no-start", is_flag=True, help="Only prepare a stopped node. Start it later with `meridian serve`."
)


@click.command("create")
@click.option(
    "--ca-dir",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Use your own CA, whose ca.crt and ca.key are in DIR, instead of a new one.",
)
@_no_start_option
@config_option
def create(path: Path | None, ca_dir: Path | None, no_start: bool) -> None:
    """Create a cluster with this node as its first member.

    Run this once, on one node, whose configuration needs a [cluster] section. Every other node in cluster.join must be
    running and waiting. The token in cluster.token_file becomes a reusable token, so those nodes then join.

    The node first listens for up to ten seconds, and refuses if a running cluster has a member at its address.

    A node that is waiting continues as the first member. A stopped node is started in the foreground, also if it is a
    member already. A standalone or restored node keeps all of its data.

    \b
    Example:
      meridian cluster create --config /etc/meridian/meridian.toml
    """
    from node.features.operations.enrollment.data_directory import has_created_with
    from node.features.operations.enrollment.waiting import Command

    path, config = _load(path)
    command = Command(ca=_read_ca(ca_dir) if ca_dir else b"")
    is_running = _send_to_running_node(config, command, partial(has_created_with, ca_pem=command.ca))
    if not is_running:
        with stopped_node(config):
            if not with_contacts(config).is_member:
                _run_on_stopped_node(config, command)

    click.echo(f"{config.node.name} is a member of cluster {with_contacts(config).cluster.id}")
    if not config.cluster.token_file:
        click.echo("to add members, run `meridian cluster token create` while this node is running")
    if config.auth.mode == "none":
        click.echo('the registry has no authentication; to turn it on, set auth.mode = "rbac"')
    elif not config.auth.initial_admin_password_file:
        click.echo("if there is no administrator yet, run `meridian user create NAME --role admin` on this node")
    if not is_running:
        _start(path, no_start)


@click.group("token")
def token() -> None:
    """Manage the tokens with which new nodes join the cluster.

    Without a subcommand, `meridian cluster token` creates tokens.

    \b
    Example:
      meridian cluster token create --count 2
    """


@token.command("create")
@click.option("--count", type=click.IntRange(1, 64), default=1, help="The number of tokens.")
@click.option("--reusable", is_flag=True, help="Let any number of nodes join with a token, and replace lost members.")
@click.option(
    "--role",
    type=click.Choice(["auto", "voter", "learner", "witness", "edge"]),
    default="auto",
    show_default=True,
    help="The role of the new members. With auto, their cluster.role decides.",
)
@click.option(
    "--ttl",
    type=Duration(whole=True),
    help="How long a token is valid, up to a week. Defaults to 1h, and to no limit for a reusable token.",
)
@pass_client
@json_option
def create_token(client: ApiClient, *, count: int, reusable: bool, role: Any, ttl: int | None, as_json: bool) -> None:
    """Create tokens with which new nodes join the cluster.

    Prints one token per line. A token gives full access to the cluster's data, so keep it secret. Without --reusable,
    it works once, and is revoked if a member is removed, if you are deleted or disabled, or if your password changes.

    \b
    Example:
      meridian cluster token create --count 2
    """
    from node.features.operations.enrollment.tokens import TokenRequest, create_tokens

    client.timeout = SLOW_TIMEOUT_SECONDS
    result = client.call(create_tokens, TokenRequest(count=count, ttl_seconds=ttl, role=role, reusable=reusable))
    if as_json:
        show_json(result)
    else:
        click.echo("\n".join(result.tokens))


@token.command("list")
@pass_client
@json_option
def list_tokens(client: ApiClient, as_json: bool) -> None:
    """List the join tokens that are still valid, without their secrets."""
    from node.features.operations.enrollment.tokens import list_join_tokens

    tokens = client.call(list_join_tokens, ApiRequest()).items
    if as_json:
        show_json(tokens)
    else:
        rows = [
            row_of(summary, expires=format_age(summary.expires) if summary.expires else "never") for summary in tokens
        ]
        show_table(["id", "reusable", "role", "member", "created by", "expires"], rows)


@token.command("revoke")
@click.argument("token_id", metavar="ID")
@pass_client
def revoke_token(client: ApiClient, token_id: str) -> None:
    """Revoke a join token.

    `meridian cluster token list` shows each ID. A node that has already used the token stays in the cluster.
    """
    from node.features.operations.enrollment.tokens import TokenDeletion, delete_join_token

    client.timeout = SLOW_TIMEOUT_SECONDS
    client.call(delete_join_token, TokenDeletion(token_id))
    click.echo(f"join token {token_id} revoked")


@click.command("replace")
@click.argument("member")
@click.option(
    "--ttl",
    type=Duration(whole=True),
    default="1h",
    show_default=True,
    help="How long the token is valid, up to a week.",
)
@pass_client
@json_option
def replace(client: ApiClient, member: str, ttl: int, as_json: bool) -> None:
    """Remove a lost member, and create a token for its replacement.

    The certificate of MEMBER is revoked, and its blobs are declared lost. If it is still running, first run `meridian
    node remove`, which copies them. The other voters must have a quorum. The node that joins with the token needs
    the member's name and region, and takes over its role. With a reusable token, that node does not need this command.

    The cluster replaces the keys that the member had, in the background. `meridian doctor` reports what remains.

    \b
    Example:
      meridian node replace us-1
    """
    from node.features.operations.enrollment.tokens import ReplaceRequest, replace_member

    client.timeout = SLOW_TIMEOUT_SECONDS
    result = client.call(replace_member, ReplaceRequest(member=member, ttl_seconds=ttl))
    if as_json:
        show_json(result)
        return
    click.echo(f"{member} is removed; `meridian status` lists any images whose layers only it had")
    click.echo(f"on the new machine, run this before {result.expires}:")
    click.echo(f"  meridian cluster join {result.tokens[0]}")
    for warning in result.warnings:
        warn(warning)


@click.command("join")
@click.argument("text", metavar="[TOKEN]", required=False)
@click.option("--drained", is_flag=True, help="Keep the new region out of DNS until it is undrained.")
@_no_start_option
@config_option
def join(text: str | None, path: Path | None, no_start: bool, drained: bool) -> None:
    """Join a cluster with a token.

    TOKEN is from `meridian cluster token create` or `meridian node replace`, and defaults to the one in
    cluster.token_file. The configuration needs a [cluster] section. The cluster first checks that it reaches both ports
    at cluster.address, and then issues the node's certificate. A removed member can join again, and keeps its blobs.

    A node that is waiting continues as a member. A stopped node is started in the foreground, also if it is a
    member already.

    With --drained, fill the region with `meridian region warm`. It is refused if the region already takes clients.

    \b
    Example:
      meridian cluster join TOKEN --config /etc/meridian/meridian.toml
    """
    from node.features.operations.enrollment.data_directory import has_joined_with
    from node.features.operations.enrollment.protocol import EnrollmentFailed, Token
    from node.features.operations.enrollment.waiting import Command

    path, config = _load(path)
    if not (text or config.cluster.token_file):
        raise click.UsageError("Missing argument 'TOKEN'.")
    try:
        parsed = Token.decode(text) if text else Token.read(config.cluster.token_file)
    except EnrollmentFailed as error:
        raise click.UsageError(str(error)) from error

    command = Command(token=parsed.encode(), drained=drained)
    was_member = with_contacts(config).is_member
    is_running = _send_to_running_node(config, command, partial(has_joined_with, token=parsed))
    if not is_running:
        with stopped_node(config):
            if _must_join(with_contacts(config), parsed):
                _run_on_stopped_node(config, command)
                was_member = False

    region = config.node.region
    if drained and was_member:
        warn(f"{config.node.name} is a member already, so --drained has no effect; see `meridian region drain`")
    elif drained:
        click.echo(f"region {region} is drained; fill it with `meridian region warm {region} --undrain`")
    click.echo(f"{config.node.name} has its certificate for cluster {with_contacts(config).cluster.id}")
    if not is_running:
        _start(path, no_start)


def _must_join(config: Config, token: Token) -> bool:
    """Return whether a stopped node needs a new certificate. A member that the others accept does not."""
    from node.cluster.membership import MemberView
    from node.features.operations.enrollment.data_directory import has_joined_with
    from node.features.operations.members.links import probe_members
    from node.pki.credentials import check_credentials
    from node.runtime.alarm import read_alarm

    alarm = read_alarm(config.data)
    if not config.is_member or (alarm and alarm.kind == "removed"):
        return True
    if check_credentials(config):  # A member renews an expired certificate when it starts.
        return not has_joined_with(config, token)

    with closing(MemberView(config)) as members:
        membership = members.membership
    probes = asyncio.run(probe_members(config, membership)) if membership else ()  # Others refuse a new node anyway.
    probes = tuple(probe for probe in probes if probe.port == "peer_api")
    if any(not probe.problem for probe in probes):
        return False
    return any(probe.is_refusal for probe in probes) or not has_joined_with(config, token)


def _load(path: Path | None) -> tuple[Path | None, Config]:
    path = find_config(path)
    config = load(path, environment())
    if not config.cluster.address:
        raise click.UsageError(
            f"{path or 'the configuration'} has no [cluster] section: add one with at least the key address. "
            "See docs/how-to/set-up-a-cluster.md"
        )
    return path, config


def _read_ca(directory: Path) -> bytes:
    from node.pki.ca import CertificateAuthority, CertificateAuthorityError

    try:
        return b"".join(CertificateAuthority.load(directory).files.values())
    except CertificateAuthorityError as error:
        raise click.ClickException(str(error)) from error


def _send_to_running_node(config: Config, command: Command, is_done: Callable[[Config], bool]) -> bool:
    """Let the running node carry out a command, unless it has done so before. Return False if the node is stopped."""
    import httpx

    from node.features.operations.enrollment.waiting import COMMAND_PATH
    from node.runtime.alarm import read_alarm
    from node.runtime.launch import API_SOCKET
    from node.supervisor.handles import runtime_directory

    transport = httpx.HTTPTransport(uds=str(runtime_directory(config) / API_SOCKET), verify=False)
    try:
        # The node bounds each of its own requests, but it may have to copy a large state.
        with httpx.Client(transport=transport, timeout=None, trust_env=False) as client:  # noqa: S113
            response = client.post(f"http://localhost{COMMAND_PATH}", content=msgspec.json.encode(command))
    except httpx.ConnectError:
        return False
    except httpx.TransportError as error:
        raise click.ClickException("the node closed the connection: see its log, and repeat this command") from error

    if response.status_code == httpx.codes.CONFLICT:
        raise click.ClickException(msgspec.json.decode(response.content, type=ErrorResponse).errors[0].message)
    alarm = read_alarm(config.data)
    is_removed = alarm is not None and alarm.kind == "removed"
    if response.is_error and (is_removed or not is_done(with_contacts(config))):
        cluster_id = config.cluster.id
        state = (
            f"as a member of cluster {cluster_id}, and is not waiting for one"
            if cluster_id
            else "standalone: stop it first"
        )
        raise click.ClickException(f"{config.node.name} is running {state}")
    return True


def _run_on_stopped_node(config: Config, command: Command) -> None:
    """Carry out a command. The caller must hold the lock of the data directory."""
    from node.features.operations.enrollment.new_node import NewNode
    from node.features.operations.enrollment.waiting import FAILURES

    async def run() -> None:
        node = NewNode(config, nullcontext)
        async with node.listen():
            await command.run(node)

    try:
        asyncio.run(run())
    except FAILURES as error:
        raise click.ClickException(str(error)) from error


def _start(path: Path | None, no_start: bool) -> None:
    if no_start:
        config_argument = f" --config {path}" if path else ""
        click.echo(f"start the node with `meridian serve{config_argument}`")
    else:
        run_node(path)
