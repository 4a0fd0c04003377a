"""The root `meridian` command and the entry point of the CLI.

The exit code is 0 on success, 1 on failure (with a one-line reason on standard error), 2 for wrong usage or an invalid
configuration, and 3 if the node or region is not ready or is overloaded, or if a result is unconfirmed.

This module imports only the declarations of the commands, so that `meridian --help` is fast.
"""

from __future__ import annotations

import atexit
import gc
import signal
import sys
import threading

import click

from consensus.errors import ConsensusError
from node.cli.server_extra import NEEDS_EXTRA, is_extra_installed
from node.cli.tree import CommandGroup
from node.config.loader import ConfigError

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_INTERRUPTED = 130


def _print_version(ctx: click.Context, _: click.Parameter, requested: bool) -> None:
    if requested and not ctx.resilient_parsing:
        from node.cli.program import version

        ctx.invoke(version, as_json=False)
        ctx.exit()


def _load_kinds() -> object:
    """Return the kinds of all features. Commands call this through `node.client.options.resource_kinds`."""
    from node.features.loaded import KIND_CATALOG

    return KIND_CATALOG


def _require_confirmed(_result: object) -> None:
    """Run after every command that has succeeded."""
    from node.client.revocations import require_confirmed

    require_confirmed()


@click.group(
    "meridian",
    cls=CommandGroup,
    result_callback=_require_confirmed,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100, "obj": _load_kinds},
)
@click.option(
    "--server",
    metavar="URL",
    expose_value=False,
    help="The node to connect to: an http, https or unix:///PATH URL, HOST:PORT, or the name of a saved login.",
)
@click.option(
    "--ca",
    metavar="FILE",
    expose_value=False,
    help="PEM file of the CA that signed the server's TLS certificate. Defaults to $MERIDIAN_CA.",
)
@click.option(
    "--config",
    metavar="FILE",
    expose_value=False,
    help="The configuration of a node on this machine. Defaults to $MERIDIAN_CONFIG, then ./meridian.toml.",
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
    Log in to a cluster, and check its health:
      meridian login registry.example.com --docker
      meridian status
      meridian doctor

    Commands that manage a cluster connect to --server or $MERIDIAN_SERVER. Without either, they connect to the
    configured node, the local cluster or the current login. `meridian auth --help` has the details. The connection
    options below can stand before or after the command.

    An image is [HOST/]REPOSITORY[:TAG][@DIGEST]. A HOST must be the server's.
    A DURATION is written as 90s, 1h30m or 7d, and a SIZE as 512KiB or 10GB.

    Exit codes: 0 done, 1 failed, 2 wrong usage or configuration, 3 not ready or try again.
    """


def main() -> None:
    """Run the CLI, and convert errors that the user can fix into a one-line message and an exit code."""
    _skip_needless_work()
    sys.unraisablehook = _repeat_lost_interrupt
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
        damaged = f"cannot load a required module: {error}; check the installation"
        code = _print_error(damaged if is_extra_installed() else NEEDS_EXTRA, EXIT_FAILED)
    sys.exit(code)


def _repeat_lost_interrupt(unraisable: sys.UnraisableHookArgs) -> None:
    """Send a signal again whose KeyboardInterrupt Python has discarded because it arrived during a finalizer."""
    if unraisable.exc_type is not KeyboardInterrupt:
        sys.__unraisablehook__(unraisable)
        return

    handles_sigterm = signal.getsignal(signal.SIGTERM) is signal.default_int_handler
    number = signal.SIGTERM if handles_sigterm else signal.SIGINT
    delay_seconds = 0.1  # Python would also discard an interrupt within this hook.
    timer = threading.Timer(delay_seconds, signal.pthread_kill, (threading.get_ident(), number))
    timer.daemon = True
    timer.start()


def _skip_needless_work() -> None:
    """Save about a quarter of the CPU time of a short command."""
    # httpx imports its own CLI, and with it rich and pygments, unless that import fails.
    sys.modules.setdefault("httpx._main", None)  # type: ignore[arg-type]
    # At exit, the garbage collector would otherwise free every class and function, one by one.
    atexit.register(gc.freeze)


def _print_error(message: str, code: int) -> int:
    click.echo(f"meridian: {message}", err=True)
    return code
