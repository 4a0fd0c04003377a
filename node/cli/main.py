"""The root `meridian` command and the entry point of the CLI.

The exit code is 0 on success, 1 on failure (with a one-line reason on standard error), 2 for wrong usage or an invalid
configuration, and 3 if the node or region is not ready or is overloaded.

Each command imports its heavy dependencies itself, so that the CLI starts quickly. Higher-level packages add commands
through the entry point group `meridian.commands`.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

import click

from consensus.errors import ConsensusError
from node.config.loader import ConfigError, environment, load

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_INTERRUPTED = 130
ENTRY_POINTS = "meridian.commands"
_LAZY = {
    "admission": "node.cli.security.admission:admission",
    "advisories": "node.cli.security.advisories:advisories",
    "anomalies": "node.cli.security.anomalies:anomalies",
    "apply": "node.cli.resources:apply",
    "audit": "node.cli.audit:audit",
    "auth": "node.cli.auth.login:auth",
    "backup": "node.cli.backup:backup",
    "cluster": "node.cli.cluster:cluster",
    "config": "node.cli.config:config",
    "delete": "node.cli.resources:delete",
    "dns": "node.cli.dns.commands:dns",
    "doctor": "node.cli.doctor:doctor",
    "events": "node.cli.events:events",
    "export": "node.cli.resources:export",
    "export-layout": "node.cli.transfer:export_layout",
    "gc": "node.cli.gc:gc",
    "get": "node.cli.resources:get",
    "import": "node.cli.transfer:import_images",
    "local": "node.cli.local:local",
    "promote": "node.cli.lifecycle.promote:promote",
    "quota": "node.cli.lifecycle.rules:quota",
    "region": "node.cli.region:region",
    "replication": "node.cli.replication:replication",
    "lease": "node.cli.lease:lease",
    "login": "node.cli.auth.login:login",
    "logout": "node.cli.auth.login:logout",
    "manifest": "node.cli.catalog:manifest",
    "mirror": "node.cli.registries.mirrors:mirror",
    "repo": "node.cli.catalog:repo",
    "pin": "node.cli.lifecycle.retention:pin",
    "purge": "node.cli.lifecycle.retention:purge",
    "retention": "node.cli.lifecycle.retention:retention",
    "robot": "node.cli.auth.accounts:robot",
    "scan": "node.cli.security.scan:scan",
    "state": "node.cli.query:state",
    "status": "node.cli.query:status",
    "tag": "node.cli.catalog:tag",
    "token": "node.cli.auth.accounts:token",
    "user": "node.cli.auth.accounts:user",
    "vulnerabilities": "node.cli.security.scan:vulnerabilities",
    "upstream": "node.cli.registries.upstreams:upstream",
    "webhook": "node.cli.lifecycle.webhooks:webhook",
    "whoami": "node.cli.auth.login:whoami",
}
Command = TypeVar("Command", bound=Callable[..., Any])


class LazyGroup(click.Group):
    """A command group that imports some of its subcommands only when they are needed.

    `lazy` maps the name of each such subcommand to its location, as "module:attribute".
    """

    def __init__(self, *args: Any, lazy: Mapping[str, str], **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._lazy = lazy

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of all subcommands, without importing them."""
        return sorted({*super().list_commands(ctx), *self._lazy})

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Return a subcommand, importing its module if necessary."""
        if location := self._lazy.get(cmd_name):
            module, _, name = location.partition(":")
            command: click.Command = getattr(importlib.import_module(module), name)
            return command
        return super().get_command(ctx, cmd_name)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the subcommand in `args`. For a mistyped name, also suggest the lazy subcommands, which click omits."""
        try:
            return super().resolve_command(ctx, args)
        except click.NoSuchCommand as error:
            raise click.NoSuchCommand(error.command_name, possibilities=self.list_commands(ctx), ctx=ctx) from None


class _RootGroup(LazyGroup):
    """The root command group, which also loads the commands that other packages register as entry points."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted({*super().list_commands(ctx), *(point.name for point in _entry_points())})

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if command := super().get_command(ctx, cmd_name):
            return command
        return next((point.load() for point in _entry_points() if point.name == cmd_name), None)


def _entry_points() -> Any:
    from importlib.metadata import entry_points

    return entry_points(group=ENTRY_POINTS)


def config_option(command: Command, **attributes: Any) -> Command:
    """Add the `--config FILE` option to a command, which receives it as `path` and passes it to `find_config`."""
    option = click.option(
        "--config",
        "path",
        type=click.Path(path_type=Path, dir_okay=False),
        metavar="FILE",
        help="Configuration file. Defaults to $MERIDIAN_CONFIG, then ./meridian.toml, then built-in values. "
        "Commands that query a node try the first running region of `meridian local` before the built-in values.",
        **attributes,
    )
    return option(command)


def find_config(path: Path | None) -> Path | None:
    """Return the configuration file to use: `path`, $MERIDIAN_CONFIG, ./meridian.toml or None, in that order."""
    if path is not None:
        return path
    if from_environment := environment().get("MERIDIAN_CONFIG"):
        return Path(from_environment)
    default = Path("meridian.toml")
    return default if default.is_file() else None


def _print_version(ctx: click.Context, _: click.Parameter, requested: bool) -> None:
    if requested and not ctx.resilient_parsing:
        ctx.invoke(version, as_json=False)
        ctx.exit()


@click.group(
    "meridian",
    cls=_RootGroup,
    lazy=_LAZY,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_version,
    help="Print the version and exit.",
)
def cli() -> None:
    """Run and manage Meridian, a multi-region OCI container registry.

    \b
    Try a cluster on this machine (stop it with Ctrl-C):
      meridian local up
      meridian local status
    Configure and run a node:
      meridian config init meridian.toml
      meridian serve --config meridian.toml
    Create a cluster, and join it from another machine:
      meridian cluster create --region eu --address HOST
      meridian cluster token
      meridian cluster join TOKEN --region us --address HOST
    Log in, and create an account for a CI job:
      meridian login registry.example.com --docker
      meridian robot create ci --role writer --repository 'team/**'
    Monitor replication between regions:
      meridian replication watch
      meridian replication explain sha256:...
    Preview and apply resources, such as replication rules:
      meridian apply -f rules.yaml --dry-run
      meridian get ReplicationRule
    See what changed, and undo a push:
      meridian events --follow
      meridian tag rollback team/app:latest
    Show read leases and any member that is delaying writes:
      meridian lease status

    Commands that manage a cluster connect to --server or $MERIDIAN_SERVER. Without either, they connect to the
    configured node, the local cluster or the current login. `meridian auth --help` has the details.

    Exit codes: 0 done, 1 failed, 2 wrong usage or configuration, 3 not ready or try again.
    """


@cli.command("serve")
@config_option
def serve(path: Path | None) -> None:
    """Run a node in the foreground.

    Starts the node's metadata server and gateways. All of the node's processes exit together with this one.

    SIGTERM stops the node after in-flight requests have finished. SIGHUP reloads the configuration and replaces the
    gateways without dropping requests.

    \b
    Examples:
      meridian serve --config /etc/meridian/meridian.toml
      MERIDIAN_LISTEN_ADDRESS=127.0.0.1:6000 meridian serve
    """
    config_file = find_config(path)
    config = load(config_file, environment())
    from node.supervisor import supervisor

    sys.exit(supervisor.run(config, config_file.absolute() if config_file else None))


@cli.command("version")
@click.option("--json", "as_json", is_flag=True, help="Print the versions as JSON.")
def version(as_json: bool) -> None:
    """Print the Meridian and Python versions."""
    import importlib.metadata
    import platform

    from node.cli.output import show_json

    versions = {"meridian": importlib.metadata.version("meridian-registry"), "python": platform.python_version()}
    if as_json:
        show_json(versions)
    else:
        click.echo(f"meridian {versions['meridian']} (Python {versions['python']})")


@cli.command("completion")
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
    completer = completion_class(cli, {}, "meridian", "_MERIDIAN_COMPLETE")
    click.echo(completer.source_template % completer.source_vars())


def main() -> None:
    """Run the CLI, and convert errors that the user can fix into a one-line message and an exit code."""
    try:
        code = cli.main(prog_name="meridian", standalone_mode=False)
    except click.exceptions.NoArgsIsHelpError as error:
        error.show()
        code = EXIT_USAGE
    except click.UsageError as error:
        command_path = error.ctx.command_path if error.ctx else "meridian"
        code = _print_error(f"{error.format_message()} (see `{command_path} --help`)", EXIT_USAGE)
    except click.ClickException as error:
        code = _print_error(error.format_message(), error.exit_code)
    except ConfigError as error:
        code = _print_error(str(error), EXIT_USAGE)
    except click.Abort:
        code = EXIT_INTERRUPTED
    except (ConsensusError, OSError) as error:
        code = _print_error(str(error), EXIT_FAILED)
    except ImportError as error:
        code = _print_error(f"cannot load a required module: {error}; check the installation", EXIT_FAILED)
    sys.exit(code)


def _print_error(message: str, code: int) -> int:
    click.echo(f"meridian: {message}", err=True)
    return code
