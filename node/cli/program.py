"""The commands `serve`, `version` and `completion`."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import click

from node.client.node import run_node
from node.client.options import config_option, find_config
from node.config.loader import environment, load


@click.command("serve")
@config_option
def serve(path: Path | None) -> None:
    """Run a node in the foreground.

    Starts the node's metadata server and gateways. All of the node's processes exit together with this one.

    A node with a [cluster] section that is not a member yet joins with cluster.token_file, or waits. It never creates a
    cluster: see `meridian cluster create`.

    SIGTERM stops the node after in-flight requests have finished. SIGHUP reloads the configuration and replaces the
    gateways without dropping requests.

    \b
    Examples:
      meridian serve --config /etc/meridian/meridian.toml
      MERIDIAN_LISTEN_ADDRESS=127.0.0.1:6000 meridian serve
    """
    path = find_config(path)
    config = load(path, environment())
    if config.cluster.address and not config.is_member:
        from node.features.operations.enrollment.waiting import wait_for_cluster

        exit_status = wait_for_cluster(config)
        if exit_status is not None:
            sys.exit(exit_status)
    run_node(path)


@click.command("version")
@click.option("--json", "as_json", is_flag=True, help="Print the versions as JSON.")
def version(as_json: bool) -> None:
    """Print the Meridian and Python versions."""
    import platform

    from consensus.version import RELEASE
    from node.client.output import show_json

    versions = {"meridian": RELEASE, "python": platform.python_version()}
    if as_json:
        show_json(versions)
    else:
        click.echo(f"meridian {versions['meridian']} (Python {versions['python']})")


@click.command("completion")
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Generate a shell completion script.

    The argument selects the shell. The script is printed to standard output.

    \b
    Examples:
      meridian completion bash > ~/.local/share/bash-completion/completions/meridian
      meridian completion zsh > "${fpath[1]}/_meridian"
      meridian completion fish > ~/.config/fish/completions/meridian.fish
    """
    from click.shell_completion import get_completion_class

    # Avoid `source()`, because for bash it runs bash itself to check the version.
    completion_class: Any = get_completion_class(shell)
    root = click.get_current_context().find_root().command
    completer = completion_class(root, {}, "meridian", "_MERIDIAN_COMPLETE")
    click.echo(completer.source_template % completer.source_vars())
