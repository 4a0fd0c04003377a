"""The supervisor behind `meridian serve`, which starts, restarts, reloads and drains a node's processes.

The processes are the metadata server, the gateways, the maintenance process and, in a cluster, the replicator. The
supervisor serves no requests and imports neither gRPC nor any HTTP code. If it dies, the whole node dies, so it does as
little as possible.

- Start: the node exits if it cannot become able to serve (`node.supervisor.startup`).
- systemd is told that the node is ready once it can serve (`node.supervisor.systemd`).
- A hung process is replaced (`node.supervisor.silence`), and the health of each process is published
  (`node.supervisor.health`). systemd's watchdog and `/livez` cover the supervisor itself.
- While no gateway is up, connections are refused (`node.supervisor.refusal`).
- SIGTERM or SIGINT: the gateways stop accepting connections and finish the requests in flight. The other processes then
  stop, and finally the supervisor exits.
- SIGHUP: the configuration file is read again. New gateways take over the same sockets, and the old ones drain once the
  new ones are serving. `node.supervisor.reload` decides which of the other processes are restarted.
- REJOIN_SIGNAL: the processes stop as for SIGTERM, and `run` raises RejoinRequested.
"""

from __future__ import annotations

import asyncio
import faulthandler
import logging
import signal
import socket
from collections.abc import Awaitable, Sequence
from functools import partial
from pathlib import Path

import msgspec

from consensus.db.damage import read_damage
from consensus.errors import VersionUnsupported
from consensus.system import clock, entropy
from consensus.system.ticks import next_tick
from node.config import loader
from node.config.buckets import bucket_type
from node.config.loader import ConfigError
from node.config.schema import Config
from node.health.checks import PASSED, Check
from node.health.probing import log_change
from node.health.table import HealthTable
from node.network import check_ca_file
from node.pki import credentials
from node.pki.tls import TlsConfigError, load_tls_context
from node.runtime.disk_space import fit_to_volume
from node.runtime.identity import IdentityError
from node.runtime.launch import ProcessSpec
from node.runtime.signals import REJOIN_SIGNAL, SUPERSEDED_SIGNAL
from node.supervisor import systemd
from node.supervisor.children import Supervised
from node.supervisor.forkserver import ForkServer, Program
from node.supervisor.handles import HandleUnavailable, NodeHandles, acquire_handles, bound_address
from node.supervisor.health import combine_gateways
from node.supervisor.refusal import Refuser
from node.supervisor.reload import plan_reload
from node.supervisor.startup import can_serve, start_failure
from node.telemetry import metric_files
from node.telemetry.logs import configure_logging

MAX_DRAIN_SECONDS = 24.0  # Together with the later shutdown steps, this keeps the total under 30 s.
DRAIN_MARGIN_SECONDS = 1.0
PROCESS_STOP_SECONDS = 4.0
RELOAD_SECONDS = 30.0
ABORT_SECONDS = 1.0  # The time that each process has to exit after a failed start.
START_POLL_SECONDS = 0.1
REPORT_SECONDS = 1.0
SUPERVISOR_VALID_SECONDS = 10.0
# The children keep working while the supervisor hangs, so their checks expire much later than its own.
CHILD_VALID_SECONDS = 300.0

# Settings for gRPC's C core. It needs no fork handlers, because no process forks after it has started to use gRPC, and
# it must not write its own lines to the log. It resolves names with the system's resolver, as the peer API does. Its
# own resolver waits for DNS even if /etc/hosts has the name.
GRPC_ENVIRONMENT = {"GRPC_ENABLE_FORK_SUPPORT": "0", "GRPC_VERBOSITY": "NONE", "GRPC_DNS_RESOLVER": "native"}
_AUXILIARY_MODULES = {"maintenance": "node.maintenance.process", "replicator": "node.replicator.process"}
MODULES = ("node.metadata.process", "node.gateway.process", "node.maintenance.process")
MEMBER_MODULES = (
    "consensus.cluster_log",
    "consensus.snapshots.sync",
    "consensus.transport.grpc",
    "node.gateway.peer_api",
    "node.metadata.state_replacement",
    "node.replicator.process",
)
AUTH_MODULES = ("node.gateway.auth_wiring", "aiohttp")
BUCKET_MODULES = (
    "node.storage.bucket.cleanup",
    "node.storage.bucket.identity",
    "node.storage.bucket.redirects",
    "node.storage.bucket.services",
    "node.storage.bucket.uploads",
    "node.features.operations.backup.bucket",
)

log = logging.getLogger(__name__)


class RejoinRequested(Exception):
    """A halted member has stopped its processes, so that it can set its log aside and start again."""


def run(config: Config, config_path: Path | None) -> int:
    """Run the node until SIGTERM and return the exit status.

    The status is 0 after a normal stop. If the node cannot start, the reason is logged and the status is 1.

    Raises:
        RejoinRequested: the node has stopped after REJOIN_SIGNAL.
    """
    configure_logging("supervisor", config.telemetry)
    faulthandler.enable(2)  # systemd's watchdog sends SIGABRT, and the log then shows where the supervisor hung.
    try:
        load_tls_context(config.listen)
        check_ca_file(config.outbound)
        with acquire_handles(config) as handles:
            if config.is_member:
                credentials.read_files(config)
            elif not handles.has_data:
                loader.read_initial_password(config)
            variables = metric_files.prepare_metrics(handles.metrics_directory)
            environment = {**loader.environment(), **variables, **GRPC_ENVIRONMENT}
            reason = asyncio.run(NodeSupervisor(config, config_path, handles, environment).serve())
    except (HandleUnavailable, IdentityError, VersionUnsupported, ConfigError, TlsConfigError, OSError) as error:
        reason = str(error)
    if reason:
        log.error("node_start_failed", extra={"reason": reason})
        return 1
    log.info("node_stopped")
    return 0


def modules_to_preload(config: Config) -> tuple[str, ...]:
    """Return the modules that the fork server imports for a node with this configuration.

    They must include everything that a process imports lazily, and may depend only on keys that a reload cannot change.
    """
    modules = list[str](MODULES)
    if config.is_member:
        modules += MEMBER_MODULES
    buckets = (config.bucket, *map(bucket_type, config.storage.backup_destinations))
    if services := {bucket.section for bucket in buckets if bucket}:
        modules += BUCKET_MODULES
        modules += [f"node.storage.bucket.{service}" for service in sorted(services)]
    if config.auth.mode != "none":
        modules += AUTH_MODULES
    return tuple(modules)


class NodeSupervisor:
    """The manager of all processes of one node."""

    def __init__(
        self, config: Config, config_path: Path | None, handles: NodeHandles, environment: dict[str, str]
    ) -> None:
        self._config = config
        self._config_path = config_path
        self._handles = handles
        self._fork_server = ForkServer(config.node.name, modules_to_preload(config), environment)
        self._health = HealthTable(handles.health_descriptor)
        self._incarnation = entropy.token_bytes(16).hex()
        self._signing_seed = entropy.token_bytes(32)
        self._started_ms = clock.wall_ms()
        self._tasks = asyncio.TaskGroup()
        self._stopping = asyncio.Event()
        self._reload = asyncio.Event()
        self._gateways: list[Supervised] = []
        self._auxiliary: dict[str, Supervised] = {}  # Processes that are not needed to serve clients.
        self._refusers: dict[socket.socket, Refuser] = {}  # By listening socket.
        self._start_failure = ""
        self._is_rejoining = False

    async def serve(self) -> str:
        """Run until SIGTERM, SIGINT or a failed start, then wait for all processes to exit.

        Returns the reason why the start failed, or "" after a signal. Raises RejoinRequested after REJOIN_SIGNAL.
        """
        loop = asyncio.get_running_loop()
        handles = self._handles
        listeners = filter(None, (handles.registry, handles.admin, handles.api, handles.peer_api))
        self._refusers = {listener: Refuser(listener, is_tls=listener is handles.peer_api) for listener in listeners}
        self._update_refusers()

        loop.add_signal_handler(signal.SIGTERM, self._stop)
        loop.add_signal_handler(signal.SIGINT, self._stop)
        loop.add_signal_handler(REJOIN_SIGNAL, self._stop_to_rejoin)
        loop.add_signal_handler(signal.SIGHUP, self._reload.set)

        async with self._tasks:
            self._metadata = self._start_metadata(self._config)
            self._gateways = self._start_gateways(self._config)
            names = ("maintenance", "replicator") if self._config.is_member else ("maintenance",)
            self._auxiliary = {name: self._start_auxiliary(self._config, name) for name in names}

            self._report_health()  # No child has been forked yet.
            health_task = self._tasks.create_task(self._keep_reporting_health())
            fork_server_task = self._tasks.create_task(self._fork_server.watch())

            processes = [self._metadata, *self._auxiliary.values(), *self._gateways]
            announce_task = self._tasks.create_task(self._log_when_ready(processes))
            start_task = self._tasks.create_task(self._stop_if_start_fails())
            while await self._wait_for_reload():
                await self._reload_once()

            announce_task.cancel()
            start_task.cancel()
            fork_server_task.cancel()
            await self._drain()
            health_task.cancel()
        if self._is_rejoining:
            raise RejoinRequested
        return self._start_failure

    def _stop(self) -> None:
        self._is_rejoining = False
        self._stopping.set()

    def _stop_to_rejoin(self) -> None:
        if not self._stopping.is_set():
            log.warning("member_rejoining")
            self._is_rejoining = True
            self._stopping.set()

    async def _keep_reporting_health(self) -> None:
        while True:
            await next_tick(REPORT_SECONDS)
            self._report_health()

    def _report_health(self) -> None:
        now = clock.monotonic()
        outcomes = {
            Check(process.kind): process.health.outcome(now) for process in (self._metadata, *self._auxiliary.values())
        }
        outcomes[Check.GATEWAYS] = combine_gateways([gateway.health.outcome(now) for gateway in self._gateways])
        for check, outcome in outcomes.items():
            previous = self._health.record(check)
            if previous and previous.outcome.state != outcome.state:
                log_change(check, outcome)
            self._health.report(check, outcome, valid_seconds=CHILD_VALID_SECONDS)

        self._health.report(Check.SUPERVISOR, PASSED, valid_seconds=SUPERVISOR_VALID_SECONDS)
        systemd.notify_watchdog()

    async def _stop_if_start_fails(self) -> None:
        has_data = self._handles.has_data
        started_at = clock.monotonic()
        systemd.notify("STATUS=Starting, or waiting to join the cluster")
        while not self._stopping.is_set():
            metadata = self._metadata.history
            gateways = [gateway.history for gateway in self._gateways]
            if can_serve(metadata, gateways, has_data=has_data):
                systemd.notify("READY=1", "STATUS=Serving")
                return
            if self._config.is_member and read_damage(self._config.data / "state"):
                # The start begins again after the repair, which the node must not interrupt.
                started_at = clock.monotonic()
                for gateway in gateways:
                    gateway.failures = 0
            timed_out = clock.monotonic() - started_at > self._config.supervisor.start_timeout_seconds
            self._start_failure = start_failure(metadata, gateways, has_data=has_data, timed_out=timed_out)
            if self._start_failure:
                self._stopping.set()
            await asyncio.sleep(START_POLL_SECONDS)

    def _update_refusers(self) -> None:
        """Refuse connections on the sockets that no gateway serves. A gateway serves the admin address first."""
        is_started = any(gateway.is_started for gateway in self._gateways)
        is_ready = any(gateway.ready.is_set() for gateway in self._gateways)
        for listener, refuser in self._refusers.items():
            if listener is self._handles.registry:
                refuser.is_tls = bool(self._config.listen.tls_certificate)
            is_served = is_started if listener is self._handles.admin else is_ready
            if is_served:
                refuser.stop()
            else:
                refuser.start()

    async def _log_when_ready(self, processes: Sequence[Supervised]) -> None:
        await _wait_until_ready(processes)
        addresses = {"registry": bound_address(self._handles.registry), "admin": bound_address(self._handles.admin)}
        if self._handles.peer_api:
            addresses["peer_api"] = bound_address(self._handles.peer_api)
        log.info("node_serving", extra=addresses)

    async def _wait_for_reload(self) -> bool:
        """Wait for a signal. Return True for SIGHUP, or False if the node is stopping."""
        await _wait_for_any(self._stopping.wait(), self._reload.wait())
        self._reload.clear()
        return not self._stopping.is_set()

    # Starting processes

    def _start_metadata(self, config: Config) -> Supervised:
        return self._supervise("metadata", "metadata", partial(self._metadata_program, config), config)

    def _start_auxiliary(self, config: Config, name: str) -> Supervised:
        return self._supervise(name, name, partial(self._auxiliary_program, config, name), config)

    def _start_gateways(self, config: Config) -> list[Supervised]:
        return [
            self._supervise("gateway", f"gateway-{number}", partial(self._gateway_program, config, number), config)
            for number in range(config.node.gateway_count)
        ]

    def _supervise(self, kind: str, name: str, make_program: partial[Program], config: Config) -> Supervised:
        process = Supervised(
            kind, name, make_program, config.supervisor, self._fork_server, on_change=self._update_refusers
        )
        self._tasks.create_task(process.run(), name=name)
        return process

    def _metadata_program(self, config: Config, ready_descriptor: int) -> Program:
        return Program("node.metadata.process", self._make_spec("metadata", config, ready_descriptor))

    def _auxiliary_program(self, config: Config, name: str, ready_descriptor: int) -> Program:
        return Program(_AUXILIARY_MODULES[name], self._make_spec(name, config, ready_descriptor))

    def _gateway_program(self, config: Config, number: int, ready_descriptor: int) -> Program:
        spec = msgspec.structs.replace(
            self._make_spec(f"gateway-{number}", config, ready_descriptor),
            number=number,
            registry_descriptor=self._handles.registry.fileno(),
            admin_descriptor=self._handles.admin.fileno(),
            api_descriptor=self._handles.api.fileno(),
            peer_api_descriptor=self._handles.peer_api.fileno() if self._handles.peer_api else -1,
        )
        return Program("node.gateway.process", spec)

    def _make_spec(self, name: str, config: Config, ready_descriptor: int) -> ProcessSpec:
        return ProcessSpec(
            name=name,
            config=fit_to_volume(config),
            runtime=str(self._handles.runtime),
            incarnation=self._incarnation,
            signing_seed=self._signing_seed,
            started_ms=self._started_ms,
            ready_descriptor=ready_descriptor,
            lease_status_descriptor=self._handles.lease_status_descriptor,
            commit_counter_descriptor=self._handles.commit_counter_descriptor,
            health_descriptor=self._handles.health_descriptor,
        )

    # Draining and reloading

    async def _drain(self) -> None:
        log.info("node_draining")
        if not self._is_rejoining:
            systemd.notify("STOPPING=1", "STATUS=Finishing the requests in flight")
        for gateway in self._gateways:
            gateway.disable_restart()
        while self._refusers:
            listener, refuser = self._refusers.popitem()
            refuser.close()
            listener.close()

        await self._stop_gateways(self._gateways)
        seconds = ABORT_SECONDS if self._start_failure else PROCESS_STOP_SECONDS
        await asyncio.gather(*(process.stop(seconds) for process in (self._metadata, *self._auxiliary.values())))
        self._fork_server.close()

    async def _stop_gateways(
        self, gateways: Sequence[Supervised], stop_signal: signal.Signals = signal.SIGTERM
    ) -> None:
        drain_seconds = min(self._config.supervisor.drain_seconds, MAX_DRAIN_SECONDS) + DRAIN_MARGIN_SECONDS
        seconds = ABORT_SECONDS if self._start_failure else drain_seconds
        await asyncio.gather(*(gateway.stop(seconds, stop_signal) for gateway in gateways))

    async def _reload_once(self) -> None:
        try:
            new_config = loader.load(self._config_path, loader.environment())
            load_tls_context(new_config.listen)
            check_ca_file(new_config.outbound)
        except (ConfigError, TlsConfigError) as error:
            reason = f"{error}; the old gateways keep serving"
            log.error("reload_failed", extra={"reason": reason})  # noqa: TRY400
            return

        plan = plan_reload(self._config, new_config)
        if plan.needs_node_restart:
            log.warning("reload_needs_restart", extra={"keys": ", ".join(plan.needs_node_restart)})
        gateways = self._start_gateways(plan.config)
        if not await self._all_ready(gateways):
            log.error("reload_failed", extra={"reason": "the new gateways did not start; the old ones keep serving"})
            await self._stop_gateways(gateways)
            return

        self._config = plan.config
        configure_logging("supervisor", self._config.telemetry)
        old = self._gateways
        self._gateways = gateways
        self._update_refusers()
        self._tasks.create_task(self._stop_gateways(old, SUPERSEDED_SIGNAL))

        for process in (self._metadata, *self._auxiliary.values()):
            process.set_backoff(self._config.supervisor)
        if "metadata" in plan.restarts:
            await self._metadata.stop(PROCESS_STOP_SECONDS)
            self._metadata = self._start_metadata(self._config)
        await asyncio.gather(*(self._restart_auxiliary(name) for name in self._auxiliary if name in plan.restarts))
        log.info("node_reloaded")

    async def _restart_auxiliary(self, name: str) -> None:
        await self._auxiliary[name].stop(PROCESS_STOP_SECONDS)
        self._auxiliary[name] = self._start_auxiliary(self._config, name)

    async def _all_ready(self, processes: Sequence[Supervised]) -> bool:
        """Return whether all processes become ready in time.

        The wait ends early if one of them dies or the node is stopping.
        """
        try:
            async with asyncio.timeout(RELOAD_SECONDS):
                await _wait_for_any(
                    _wait_until_ready(processes), self._stopping.wait(), *(process.died.wait() for process in processes)
                )
        except TimeoutError:
            return False
        return all(process.ready.is_set() for process in processes)


async def _wait_until_ready(processes: Sequence[Supervised]) -> None:
    for process in processes:
        await process.ready.wait()


async def _wait_for_any(*waits: Awaitable[object]) -> None:
    """Wait until one of the awaitables completes, then cancel the others."""
    tasks = [asyncio.ensure_future(wait) for wait in waits]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
