"""The `meridian admin` commands that inspect one node."""

from __future__ import annotations

import dataclasses
from contextlib import closing
from pathlib import Path

import click
import msgspec

from consensus.system import sqlite
from node.client.api import NOT_READY, ApiClient
from node.client.connection import load_config, pass_client
from node.client.options import config_option
from node.client.output import json_option, show_json, show_table
from node.config.schema import Config
from node.schemas.api import ApiRequest
from node.schemas.status import NodeStatus


@click.command("hash")
@config_option
@json_option
def hash_state(path: Path | None, as_json: bool) -> None:
    """Print this node's applied index and state hash.

    Nodes at the same applied index have the same hash. The command reads the data directory, so it works whether or not
    the node is running.

    \b
    Example:
      meridian admin hash --config meridian.toml
    """
    from consensus.state.read.view import StateReader

    try:
        with closing(StateReader(load_config(path).data / "state")) as reader:
            applied, digest = reader.hash()
    except sqlite.Error as error:
        raise click.ClickException(f"cannot read the state database: {error}") from error

    if as_json:
        show_json({"applied": applied, "hash": digest})
    else:
        click.echo(f"{applied} {digest}")


@click.command("node-status")
@pass_client
@json_option
def status(client: ApiClient, as_json: bool) -> None:
    """Show the status and readiness of a node.

    Without a server, this connects to the admin address of the configured node, which responds even while the node is
    starting. Exits with code 3 if the node is not ready.

    \b
    Examples:
      meridian admin node-status --config meridian.toml
      meridian admin node-status --server 127.0.0.1:5102
    """
    from node.features.operations.members.api import get_status

    report = get_status_from_admin_address(client.config) if client.config else client.call(get_status, ApiRequest())

    address = client.config.listen.address if client.config else client.server
    summary = {"ready": report.ready, "address": address, **msgspec.structs.asdict(report)}
    if as_json:
        show_json(summary)
    else:
        del summary["health"], summary["checks"]
        checks = {f"check: {name}": result for name, result in report.checks.items()}
        for check in report.health:
            if check.state != "ok":
                checks[f"check: {check.name}"] = f"{check.state}: {report.checks[check.name]}"
        show_table(["item", "value"], [{"item": key, "value": value} for key, value in (summary | checks).items()])
    click.get_current_context().exit(0 if report.ready else NOT_READY)


def get_status_from_admin_address(config: Config) -> NodeStatus:
    """Request the status of the configured node. Raises RequestFailed and ApiError."""
    from node.features.operations.members.api import get_status

    with closing(ApiClient(f"http://{config.listen.admin}")) as admin:
        return admin.call(dataclasses.replace(get_status, path="/status"), ApiRequest())
