"""The option `--format`, which prints a robot's new key as a Kubernetes Secret."""

from __future__ import annotations

import click

from node.client.api import ApiClient
from node.features.identity.access import keys
from node.features.identity.access.pull_secret import pull_secret, secret_name

format_option = click.option(
    "--format",
    "key_format",
    type=click.Choice(["text", "kubernetes"]),
    default="text",
    help="With kubernetes, print a Secret for imagePullSecrets, which `kubectl apply -f -` accepts.",
)


def check_format(client: ApiClient, key_format: str, as_json: bool) -> None:
    """Raise UsageError if the format cannot be printed. Call this before the key is created."""
    if key_format != "kubernetes":
        return
    if as_json:
        raise click.UsageError("--format kubernetes cannot be combined with --json")
    if client.socket_path and not (client.config and client.config.http.external_url):
        raise click.UsageError("a Secret needs the registry's name: set http.external_url, or give --server")


def show_pull_secret(client: ApiClient, robot_name: str, key: keys.NewKey) -> None:
    """Print a Secret for the registry's public name, and for the address that this command has used."""
    used_host = "" if client.socket_path else client.server.rstrip("/").partition("://")[2]
    hosts = [host for host in dict.fromkeys((key.registry, used_host)) if host]
    click.echo(pull_secret(robot_name, key.username, key.secret, hosts), nl=False)

    if key.expires:
        click.echo(f"The key expires at {key.expires}.", err=True)
    usage = f"imagePullSecrets: [{{name: {secret_name(robot_name)}}}]"
    click.echo(f"To pull from {' or '.join(hosts)}, apply this Secret and give each pod `{usage}`.", err=True)
