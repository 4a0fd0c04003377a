"""The commands that create a cluster and add nodes to it with join tokens.

`create` and `join` can be interrupted at any point. The last change that each makes to the data directory marks it as
finished, and every earlier step can be repeated.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.node import run_node, stopped_node
from node.client.options import Duration, config_option, find_config
from node.client.output import format_age, json_option, row_of, show_json, show_table, warn
from node.config.addresses import is_loopback, member_addresses, member_entry, split_address
from node.config.editing import update_file
from node.config.loader import ConfigWithOrigins, environment, load_with_origins
from node.config.schema import Config
from node.schemas.api import ApiRequest

if TYPE_CHECKING:
    from node.features.operations.enrollment.tokens import Token

JOIN_KEY_FILE = "join.key"  # The key of an unfinished join, with which a token can be used again.
JOINED_FILE = "joined"  # The id of the token with which the node has joined.


_ttl_option = click.option(
    "--ttl",
    type=Duration(whole=True),
    default="1h",
    show_default=True,
    help="How long a token is valid, such as 15m or 24h. The maximum is a week.",
)


def _node_options(command: Callable[..., None]) -> Callable[..., None]:
    for option in (
        click.option("--no-start", is_flag=True, help="Only prepare the node. Start it later with `meridian serve`."),
        click.option("--name", help="The member's name. Defaults to node.name if that is set, or else to REGION-1."),
        click.option(
            "--address",
            required=True,
            metavar="HOST[:PORT[/PORT]]",
            help="The address at which the other members reach this one. The ports are those of Raft and the peer "
            "API, by default 5200 and 5300.",
        ),
        click.option("--region", help="The member's region. Defaults to node.region if that is set."),
    ):
        command = option(command)
    return config_option(command)


@click.command("create")
@_node_options
def create(path: Path | None, region: str | None, address: str, name: str | None, no_start: bool) -> None:
    """Create a cluster with this node as its first member, and run the node.

    Writes the cluster settings to the configuration file, by default ./meridian.toml, and keeps its other settings. A
    stopped standalone node becomes the first member with all of its data. If the node is a member already, it is only
    started.

    \b
    Example:
      meridian cluster create --region eu --address 10.0.0.1
    """
    from node.metadata import offline
    from node.pki.credentials import create_credentials
    from node.runtime.identity import NodeIdentity

    path, traced = _load(path)
    config = traced.config
    settings = _node_settings(traced, name, region, address)
    with stopped_node(config):
        identity = NodeIdentity.load(config.data)
        if not (identity and identity.member):
            if config.cluster.members and (identity is None or identity.cluster_id != config.cluster.id):
                raise click.ClickException(
                    f"{path} describes a member of cluster {config.cluster.id}, whose data is not in {config.data}. To "
                    "get a lost member back, see `meridian node replace`. To start anew, remove [cluster]"
                )
            identity = NodeIdentity.load_or_create(config.data)
            config = update_file(path, settings | {"cluster.id": identity.cluster_id})
            with offline.new_cluster(config, identity) as (staging, state):
                former = state.membership()
                revoked = former.revoked.get(config.node.name, 0) if former else 0
                if not config.cluster.ca_key:
                    create_credentials(staging, identity.cluster_id, config.node.name, revoked)
        NodeIdentity.from_config(config)

    click.echo(f"{config.node.name} is a member of the cluster; its configuration is in {path}")
    if config.cluster.ca_key:
        click.echo(f'to add members, start nodes with the same cluster.ca_key and cluster.id = "{config.cluster.id}"')
    else:
        click.echo("to add members, run `meridian cluster token` while this node is running")

    if config.auth.mode == "none":
        click.echo(f'the registry has no authentication; to turn it on, set auth.mode = "rbac" in {path}')
    else:
        click.echo(f"to create the first administrator, run `meridian user create NAME --role admin --config {path}`")
    _start(path, no_start)


@click.group("token")
def token() -> None:
    """Manage the tokens with which new nodes join the cluster.

    Without a subcommand, `meridian cluster token` creates tokens.
    """


@token.command("create")
@click.option("--count", type=click.IntRange(1, 64), default=1, help="The number of tokens. Each node needs its own.")
@click.option(
    "--role",
    type=click.Choice(["auto", "voter", "learner", "witness", "edge"]),
    default="auto",
    show_default=True,
    help="The role of the new members. With auto, they become voters while the cluster has fewer than three.",
)
@_ttl_option
@pass_client
@json_option
def create_token(client: ApiClient, count: int, role: Any, ttl: int, as_json: bool) -> None:
    """Create tokens with which new nodes join the cluster.

    Prints one token per line. A token works once, and gives full access to the cluster's data, so keep it secret. It
    is revoked if you are deleted or disabled, or if your password changes.

    \b
    Example:
      meridian cluster token create --count 2
    """
    from node.features.operations.enrollment.tokens import TokenRequest, create_tokens

    client.timeout = SLOW_TIMEOUT_SECONDS
    result = client.call(create_tokens, TokenRequest(count=count, ttl_seconds=ttl, role=role))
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
        rows = [row_of(summary, expires=format_age(summary.expires)) for summary in tokens]
        show_table(["id", "role", "member", "created by", "expires"], rows)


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
@_ttl_option
@pass_client
@json_option
def replace(client: ApiClient, member: str, ttl: int, as_json: bool) -> None:
    """Remove a lost member, and create a token for its replacement.

    The certificate of MEMBER is revoked, and its blobs are declared lost. If it is still running, first run `meridian
    node remove`, which copies them. The other voters must have a quorum. The node that joins with the token takes
    over the member's name, region and role.

    Each run replaces the key that signs login tokens, so users must log in again.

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
    click.echo(f"  meridian cluster join {result.tokens[0]} --address HOST")
    for warning in result.warnings:
        warn(warning)


@click.command("join")
@click.argument("text", metavar="TOKEN")
@_node_options
def join(*, text: str, path: Path | None, region: str | None, address: str, name: str | None, no_start: bool) -> None:
    """Join a cluster with a token, and run the node.

    TOKEN is from `meridian cluster token` or `meridian node replace`. The node gets its certificate and settings
    from the cluster, and writes them to the data directory and the configuration file, by default ./meridian.toml. A
    removed member can join again, and keeps its blobs. If the node has joined with TOKEN already, it is only started.

    If the cluster has authentication, the command turns it on for this node too.

    \b
    Example:
      meridian cluster join TOKEN --region us --address 10.1.0.1
    """
    from node.features.operations.enrollment.join import JoinFailed
    from node.features.operations.enrollment.tokens import Token, token_id
    from node.pki.credentials import TLS_DIRECTORY, store_file

    try:
        parsed = Token.decode(text)
    except ValueError as error:
        raise click.UsageError(str(error)) from error

    path, traced = _load(path)
    config = traced.config
    joined = token_id(parsed.secret).encode()
    settings = _node_settings(traced, name or parsed.name, region or parsed.region, address)
    directory = config.data / TLS_DIRECTORY
    with stopped_node(config):
        marker = directory / JOINED_FILE
        has_joined = marker.exists() and marker.read_bytes() == joined
        if not has_joined:
            try:
                config = _join(parsed, path, config.data, settings)
            except JoinFailed as error:
                raise click.ClickException(str(error)) from error
            store_file(config.data, JOINED_FILE, joined)
        (directory / JOIN_KEY_FILE).unlink(missing_ok=True)
    click.echo(f"{config.node.name} has its certificate and can now join; its configuration is in {path}")
    _start(path, no_start)


def _join(parsed: Token, path: Path, data_dir: Path, settings: dict[str, Any]) -> Config:
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    from node.features.operations.enrollment.join import JoinFailed, fetch_ca, request_certificate, signing_request
    from node.features.operations.enrollment.tokens import JoinRequest
    from node.metadata import offline
    from node.pki.ca import encode_key, generate_key
    from node.pki.certificates import cluster_id_of
    from node.pki.credentials import MEMBER_FILE, NEW_CA_FILE, TLS_DIRECTORY, TRUSTED_FILE, store_file
    from node.runtime.identity import NodeIdentity

    name = settings["node.name"]
    (entry,) = settings["cluster.members"]
    identity = NodeIdentity.load(data_dir)
    if identity and not identity.member:
        raise JoinFailed(
            f"{data_dir} belongs to a standalone node, whose data cannot be merged into a cluster: set node.data_dir "
            "to an empty directory, or make this node the first member with `meridian cluster create`"
        )

    ca = fetch_ca(parsed)
    if identity:  # This fails if the directory belongs to another member or cluster.
        NodeIdentity.load_or_create(data_dir, cluster_id=cluster_id_of(ca), member=name)

    settings |= {"cluster.id": cluster_id_of(ca)}
    update_file(path, settings, dry_run=True)

    key_file = data_dir / TLS_DIRECTORY / JOIN_KEY_FILE
    if not key_file.exists():
        store_file(data_dir, JOIN_KEY_FILE, encode_key(generate_key()))

    key: Any = load_pem_private_key(key_file.read_bytes(), None)
    address = entry.partition("=")[2]
    region = settings["node.region"]
    request = JoinRequest(secret=parsed.secret, name=name, region=region, address=address, csr=signing_request(key))
    reply = request_certificate(parsed, ca, request)

    settings |= {"cluster.members": [entry, *reply.voters], "cluster.role": reply.role}
    if reply.auth_mode != "none":
        settings["auth.mode"] = reply.auth_mode

    config = update_file(path, settings)
    if config.auth.mode != reply.auth_mode:
        warn(f'this node has auth.mode "{config.auth.mode}", but the cluster has "{reply.auth_mode}"')
    if identity:
        offline.rejoin(config)

    (data_dir / TLS_DIRECTORY / NEW_CA_FILE).unlink(missing_ok=True)
    store_file(data_dir, TRUSTED_FILE, reply.trusted)
    store_file(data_dir, MEMBER_FILE, reply.certificate + encode_key(key))
    return config


def _load(path: Path | None) -> tuple[Path, ConfigWithOrigins]:
    """Load the configuration. A missing file is created first, because relative paths are resolved against it."""
    path = find_config(path) or Path("meridian.toml")
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    return path, load_with_origins(path, environment())


def _node_settings(traced: ConfigWithOrigins, name: str | None, region: str | None, address: str) -> dict[str, Any]:
    """Return the settings that describe this node as a member, keyed by "section.key"."""
    from node.pki.ca import CertificateAuthorityError, check_member_name

    node = traced.config.node
    listen = traced.config.listen
    if not region and traced.origins["node.region"] == "default":
        raise click.UsageError("Missing option '--region'.")

    region = region or node.region
    if not name:
        name = f"{region}-1" if traced.origins["node.name"] == "default" else node.name

    has_port = ":" in address.rpartition("]")[2]  # An IPv6 address is in brackets.
    if not has_port:
        _, raft_port = split_address(listen.raft)
        _, peer_api_port = split_address(listen.peer_api)
        address += f":{raft_port}/{peer_api_port}"

    try:
        raft, peer_api = member_addresses(address)
        check_member_name(name)
    except (ValueError, CertificateAuthorityError) as error:
        raise click.UsageError(str(error)) from error
    return {
        "node.name": name,
        "node.region": region,
        "listen.raft": _listen_address(raft, listen.raft),
        "listen.peer_api": _listen_address(peer_api, listen.peer_api),
        "cluster.members": [member_entry(name, raft, peer_api)],
        "cluster.bootstrap": None,
    }


def _listen_address(advertised: str, configured: str) -> str:
    """Return the address on which to listen, so that other machines reach this one at `advertised`."""
    host, port = split_address(advertised)
    if split_address(configured)[1] == port and not is_loopback(configured):
        return configured
    with suppress(OSError), socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        probe.bind((host, 0))
        if is_loopback(advertised) or probe.getsockname()[0] == host:
            return advertised
    # The host is behind NAT, or is a name, which may resolve to a loopback address on its own machine.
    return f"[::]:{port}" if ":" in host else f"0.0.0.0:{port}"


def _start(path: Path, no_start: bool) -> None:
    if no_start:
        click.echo(f"start the node with `meridian serve --config {path}`")
    else:
        run_node(path)
