"""Writes audit records for an in-process node, tampers with its state, and runs `meridian audit` against it."""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing
from typing import cast

import click
from click.testing import CliRunner, Result

from consensus.db import files
from consensus.system import sqlite
from node.cli.main import cli
from node.config.schema import Config, LimitsConfig
from node.http.server import HttpServer
from node.telemetry.audit import AuditLog, AuditType
from tests.support.management import ManagedNode


def record(config: Config, *requests: tuple[AuditType, str, str], **fields: str) -> None:
    """Write a record for each type, principal and repository to a node's audit files."""
    with closing(AuditLog(config, "test")) as log:
        for type_, principal, repository in requests:
            log(type_, principal, "10.0.0.1", repository, **fields)


def tamper(config: Config, script: str) -> None:
    """Run SQL statements on a node's state, behind the back of its state machine."""
    with closing(sqlite.connect(files.current(config.data / "state"))) as connection:
        sqlite.run_script(connection, script)


async def run_audit(api: ManagedNode, *arguments: object) -> Result:
    """Run a `meridian audit` command against the node, in this process."""
    return await run_command(api, "audit", *arguments)


async def run_command(api: ManagedNode, *arguments: object) -> Result:
    """Run a `meridian` command against the node, in this process."""
    server, listener = HttpServer(api.socket_app, LimitsConfig()), socket.create_server(("127.0.0.1", 0))
    line = [*map(str, arguments), "--server", f"127.0.0.1:{listener.getsockname()[1]}"]
    await server.start(listener)
    try:
        return await asyncio.to_thread(CliRunner().invoke, cast(click.Command, cli), line, catch_exceptions=False)
    finally:
        await server.drain(1)
