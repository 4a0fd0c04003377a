"""The first stage of `meridian serve` on a node that has a `[cluster]` section, but is not a member yet.

The node keeps trying to join with `cluster.token_file`, and never creates a cluster by itself. Its addresses respond
with what it waits for, and its socket takes the requests of `meridian cluster create` and `join`. It locks its data
directory only to change it, so a backup can be restored while it waits.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial

import msgspec

from consensus.errors import ConsensusError
from consensus.system.backoff import Backoff
from node.config.contacts import load_contacts
from node.config.loader import ConfigError, read_initial_password
from node.config.schema import Config
from node.features.operations.enrollment.data_directory import former_cluster_id, restore_contacts
from node.features.operations.enrollment.new_node import NewNode, asgi_app
from node.features.operations.enrollment.protocol import EnrollmentFailed, Token
from node.http.request import Request
from node.http.response import JSON, Response
from node.http.server import HttpServer
from node.pki.ca import CertificateAuthority, CertificateAuthorityError
from node.pki.tls import TlsConfigError, load_tls_context
from node.runtime.identity import IdentityError
from node.schemas.api import ErrorDetail, ErrorResponse
from node.supervisor import systemd
from node.supervisor.handles import HandleUnavailable, listening, listening_on_api_socket, lock_data_directory
from node.telemetry.logs import configure_logging

COMMAND_PATH = "/enrollment"  # Only the socket of a waiting node serves it.
MIN_RETRY_SECONDS = 0.25
MAX_RETRY_SECONDS = 2.0
WATCH_SECONDS = 0.1

FAILURES = (EnrollmentFailed, IdentityError, HandleUnavailable, CertificateAuthorityError, ConsensusError, OSError)

log = logging.getLogger(__name__)


class Command(msgspec.Struct, frozen=True):
    """A request to join with `token`, or else to create a cluster, optionally with a CA's PEM certificate and key."""

    token: str = ""
    ca: bytes = b""
    drained: bool = False

    async def run(self, node: NewNode) -> None:
        """Create or join the cluster. Raises one of FAILURES."""
        if self.token:
            await node.join(Token.decode(self.token), drained=self.drained)
        else:
            await node.create(CertificateAuthority.parse(self.ca, self.ca) if self.ca else None)


def wait_for_cluster(config: Config) -> int | None:
    """Wait until the node is a member, and return None. Return the exit status if it is stopped or cannot start."""
    configure_logging("supervisor", config.telemetry)
    try:
        with lock_data_directory(config.data):  # This finishes a creation that was interrupted.
            if not load_contacts(config.data):
                restore_contacts(config)
        if load_contacts(config.data) or asyncio.run(_WaitingNode(config).run()):
            return None
    except (*FAILURES, ConfigError, TlsConfigError) as error:
        log.error("node_start_failed", extra={"reason": str(error)})  # noqa: TRY400
        return 1
    log.info("node_stopped")
    return 0


class _WaitingNode:
    def __init__(self, config: Config) -> None:
        self._config = config
        self._node = NewNode(config, partial(lock_data_directory, config.data, wait_seconds=0))
        self._reason = "this node is waiting to join the cluster"
        self._is_member = False
        self._is_stopping = False

    async def run(self) -> bool:
        """Return True once the node is a member, or False after SIGTERM or SIGINT."""
        config = self._config
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, self._stop)
        loop.add_signal_handler(signal.SIGINT, self._stop)
        loop.add_signal_handler(signal.SIGHUP, log.warning, "reload_needs_restart")
        if not (config.data / "state").exists():
            read_initial_password(config)  # A mistake must show before the cluster has a member that cannot start.

        async with AsyncExitStack() as stack:
            registry = stack.enter_context(listening(config.listen.address))
            admin = stack.enter_context(listening(config.listen.admin))
            await stack.enter_async_context(self._node.listen())
            with lock_data_directory(config.data):
                api = stack.enter_context(listening_on_api_socket(config))

            await self._serve(stack, registry, self._refuse, load_tls_context(config.listen))
            await self._serve(stack, admin, self._respond_to_probe)
            await self._serve(stack, api, self._respond_to_command)

            async with asyncio.TaskGroup() as tasks:
                joining = tasks.create_task(self._keep_joining())
                while not (self._is_member or self._is_stopping):
                    systemd.notify_watchdog()
                    await asyncio.sleep(WATCH_SECONDS)
                joining.cancel()
        return not self._is_stopping

    def _stop(self) -> None:
        self._is_stopping = True

    async def _serve(
        self,
        stack: AsyncExitStack,
        listener: socket.socket,
        respond: Callable[[Request], Awaitable[Response]],
        tls: Callable[[], ssl.SSLContext] | None = None,
    ) -> None:
        server = HttpServer(asgi_app(respond), self._config.limits, tls=tls)
        await server.start(listener)
        stack.push_async_callback(server.drain, WATCH_SECONDS)

    async def _keep_joining(self) -> None:
        backoff = Backoff(MIN_RETRY_SECONDS, MAX_RETRY_SECONDS)
        while not self._is_member:
            try:
                await self._join()
                self._is_member = True
            except FAILURES as error:
                self._report(str(error))
                await asyncio.sleep(backoff.next_delay())

    async def _join(self) -> None:
        former_cluster_id(self._config)
        token_file = self._config.cluster.token_file
        if not token_file:
            raise EnrollmentFailed("it has no cluster.token_file, so it needs `meridian cluster join TOKEN`")
        await self._node.join(Token.read(token_file))

    def _report(self, problem: str) -> None:
        reason = (
            f"this node is waiting to join the cluster: {problem}. If no cluster exists yet, run `meridian cluster "
            "create` on one node"
        )
        if reason != self._reason:
            self._reason = reason
            log.warning("node_waiting", extra={"reason": reason})
            systemd.notify(f"STATUS={reason}")

    async def _refuse(self, request: Request) -> Response:
        """Respond to a client of the registry, which needs no login and therefore gets no details."""
        return _error(503, "UNAVAILABLE", "this node is waiting to join the cluster; its log has the reason")

    async def _respond_to_probe(self, request: Request) -> Response:
        if request.path == b"/livez":
            return Response(200, body=b"ok")
        if request.path == b"/readyz":
            return Response(503, (JSON,), msgspec.json.encode({"cluster": self._reason}))
        return _error(503, "UNAVAILABLE", self._reason)

    async def _respond_to_command(self, request: Request) -> Response:
        if (request.method, request.path) != ("POST", COMMAND_PATH.encode()):
            return _error(503, "UNAVAILABLE", self._reason)

        body = b"".join([chunk async for chunk in request.chunks()])
        try:
            await msgspec.json.decode(body, type=Command).run(self._node)
        except (*FAILURES, msgspec.DecodeError) as error:
            return _error(409, "CONFLICT", str(error))
        self._is_member = True
        return Response(200, body=b"ok")


def _error(status: int, code: str, message: str) -> Response:
    return Response(status, (JSON,), msgspec.json.encode(ErrorResponse((ErrorDetail(code, message),))))
