"""Locks the data of the node on this machine, or runs that node."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

import click

from node.config.loader import environment, load
from node.config.schema import Config


@contextmanager
def stopped_node(config: Config) -> Iterator[None]:
    """Lock the data directory of a stopped node, and report errors about its data as one line."""
    from consensus.system import sqlite
    from node.runtime.identity import IdentityError
    from node.supervisor.handles import HandleUnavailable, lock_data_directory

    try:
        with lock_data_directory(config.data, wait_seconds=2.0):
            yield
    except HandleUnavailable as error:
        raise click.ClickException(f"{error}: stop the node first") from error
    except (IdentityError, sqlite.Error) as error:
        raise click.ClickException(str(error)) from error


def run_node(config_file: Path | None) -> NoReturn:
    """Run a node in the foreground, and exit with its exit code. Raises ConfigError for an invalid configuration."""
    config = load(config_file, environment())
    from node.supervisor import supervisor

    while True:
        try:
            sys.exit(supervisor.run(config, config_file.absolute() if config_file else None))
        except supervisor.RejoinRequested:
            config = load(config_file, environment())
            _set_log_aside(config)


def _set_log_aside(config: Config) -> None:
    from node.metadata import offline
    from node.runtime.alarm import read_alarm

    with stopped_node(config):
        if read_alarm(config.data):
            offline.rejoin(config)
