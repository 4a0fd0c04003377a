"""The command `meridian admin convert`."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from consensus.errors import ConsensusError
from consensus.system import sqlite
from node.client.options import can_ask, config_option, find_config, resource_kinds, yes_option
from node.config.loader import environment, load
from node.config.schema import Config
from node.features.operations.convert.report import KEPT_SUFFIX, OLD_RELEASE, ConversionRefused
from node.runtime.data_swap import PREVIOUS_DIRECTORY
from node.runtime.identity import CONVERTED_FILE, IDENTITY_FILE

if TYPE_CHECKING:
    from node.features.operations.convert.config_file import OldConfig
    from node.features.operations.convert.data_directory import Plan


@click.command("convert")
@config_option
@yes_option
def convert(path: Path | None, yes: bool) -> None:
    """Convert the configuration and the data of a stopped node of 1.0.0rc1.

    In a cluster, stop all members and run this on each of them. The command shows the changes before it asks for
    confirmation, and prints the next steps. It keeps the old files, and you can repeat it after an interruption.

    \b
    Example:
      meridian admin convert --config /etc/meridian/meridian.toml
    """
    from node.features.operations.convert.config_file import OldConfig
    from node.features.operations.convert.data_directory import convert_node
    from node.supervisor.handles import HandleUnavailable

    path = find_config(path)
    old_config = OldConfig(path, environment())
    try:
        was_converted = convert_node(old_config, resource_kinds(), partial(_confirm, old_config, yes=yes))
    except ConversionRefused as error:
        raise click.ClickException(f"nothing was converted: {error}") from error
    except HandleUnavailable as error:
        raise click.ClickException(f"{error}: stop the node first") from error
    except (ConsensusError, sqlite.Error) as error:
        raise click.ClickException(f"the conversion failed, and can be repeated: {error}") from error

    click.echo("converted" if was_converted else "this node needs no conversion")
    _show_next_steps(load(path, environment()), path)


def _confirm(old_config: OldConfig, plan: Plan, *, yes: bool) -> None:
    config = plan.config
    if plan.applied is None:
        click.echo(f"{config.data} has no data of {OLD_RELEASE}, so only the configuration is converted.")
    else:
        click.echo(f"{config.data} has the data of {OLD_RELEASE} up to log index {plan.applied}.")
        click.echo(f"The old log and state will move to {config.data / PREVIOUS_DIRECTORY}.")
    if plan.edits:
        click.echo(f"Changes to {old_config.path}, whose old content is kept with the suffix {KEPT_SUFFIX}:")
        for step in old_config.describe(plan.edits):
            click.echo(f"  {step}")
    if plan.report.notes:
        click.echo("Changes to resources:")
        for note in plan.report.notes:
            click.echo(f"  {note}")
    if config.cluster.address and config.etcd.endpoints:
        click.echo(f"The cluster will start a new log in etcd at {','.join(config.etcd.endpoints)}.")

    if yes:
        return
    if not can_ask():
        raise ConversionRefused("the node can be converted. To do so, add --yes")
    click.confirm(f"{OLD_RELEASE} cannot use the converted node. Continue?", abort=True)


def _show_next_steps(config: Config, path: Path | None) -> None:
    option = f" --config {path}" if path else ""
    if not (config.data / IDENTITY_FILE).exists():
        click.echo(f"to restore a backup, run `meridian backup restore DESTINATION{option}`")
        return
    if not (config.data / CONVERTED_FILE).exists():
        click.echo(f"start the node with `meridian serve{option}`")
        return

    steps = [
        "convert every other member",
        f"start all members with `meridian serve{option}`; they wait for a cluster",
        f"on the voter with the highest log index, run `meridian cluster create{option}`",
    ]
    if not config.cluster.token_file:
        count = len(config.cluster.join)
        steps.append(f"there, run `meridian cluster token create --count {count}{option}`")
        steps.append("on each other member, run `meridian cluster join TOKEN` with its own configuration")
    if not config.cluster.join:
        steps = [f"run `meridian cluster create{option}`, which also starts the node"]

    click.echo("Next:")
    for number, step in enumerate(steps, 1):
        click.echo(f"  {number}. {step}")
