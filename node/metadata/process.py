"""The metadata server: the only process of a node that writes metadata.

It owns the log and the state, and serves the gateways over RPC. It exits as soon as its log or its disk can no longer
be trusted, and the supervisor restarts it. If it then cannot start, it logs the cause and the remedy. Gateways keep
serving reads in the meantime.

A cluster member starts serving immediately, with or without a quorum. Operations that need a quorum wait and are then
rejected. They succeed again, without intervention, as soon as there is a quorum.

While the node has an alarm (`node.runtime.alarm`), this process opens nothing and only reports the alarm. The
exception is a damaged database, which it replaces if it can (`node.metadata.repair`).
"""

from __future__ import annotations

import asyncio
import logging
import signal
import threading
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import apsw

from consensus.db import files
from consensus.db.damage import Damage, damage_of, read_damage, report_damage
from consensus.db.integrity import check_integrity
from consensus.errors import ConsensusError, LogCorrupt, LogFull, LogUnavailable, MemberHalted, VersionUnsupported
from consensus.leases.last_confirmed import LastConfirmedFile
from consensus.leases.service import LeaseService
from consensus.leases.shared_status import LeaseStatusWriter, boot_id, open_shared_status
from consensus.log.port import Entry, Log, LogStatus
from consensus.proposer import Proposer
from consensus.replica import Replica
from consensus.state.commands.cluster import RaiseClusterVersion
from consensus.state.machine import StateMachine
from consensus.system import clock, sqlite
from consensus.system.tasks import in_background
from consensus.system.ticks import next_tick, seconds_to_tick
from consensus.version import MAX_CLUSTER_VERSION
from node.config.schema import Config
from node.metadata import engines, growth
from node.metadata.fitness import report_fitness
from node.metadata.repair import StateRepair
from node.metadata.rpc import serve_metadata
from node.metadata.service import MetadataService
from node.metadata.stored_state import LAST_CONFIRMED_FILE
from node.runtime import event_loop, malloc
from node.runtime.alarm import Alarm, raise_alarm, read_alarm, set_damage_alarm
from node.runtime.faults import FaultFile
from node.runtime.identity import LOG_CREATED_FILE, IdentityError, NodeIdentity
from node.runtime.launch import ProcessSpec
from node.runtime.service import unless_stopped
from node.schemas.leases import lease_report
from node.telemetry import metrics
from node.telemetry.heartbeat import start_heartbeat
from node.telemetry.logs import configure_logging

METRICS_INTERVAL_SECONDS = 1.0
WATCH_SECONDS = 1.0  # The interval between checks for an alarm, for damage and for a new certificate.

log = logging.getLogger("node.metadata")


class InstrumentedLog:
    """A `Log` wrapper that records metrics for appends and compactions."""

    def __init__(self, log: Log) -> None:
        self._log = log

    async def append(self, payload: bytes) -> int:
        """Append an entry and record how long it took to commit."""
        started_at = clock.monotonic()
        index = await self._log.append(payload)
        metrics.APPEND_SECONDS.observe(clock.monotonic() - started_at)
        return index

    def entries(self, after: int) -> AsyncIterator[tuple[Entry, ...]]:
        """Iterate over batches of the committed entries that follow index `after`."""
        return self._log.entries(after)

    async def read_index(self) -> int:
        """Return a read index that covers every append acknowledged before this call."""
        return await self._log.read_index()

    async def compact(self, upto: int, *, keep_bytes: int = 0) -> None:
        """Compact the wrapped log."""
        await self._log.compact(upto, keep_bytes=keep_bytes)

    @property
    def status(self) -> LogStatus:
        """The status of the wrapped log."""
        return self._log.status

    async def close(self) -> None:
        """Close the wrapped log."""
        await self._log.close()


@asynccontextmanager
async def open_replica(spec: ProcessSpec) -> AsyncIterator[tuple[Replica, engines.LogEngine]]:
    """Open the node's log and state, and yield the replica that runs on them along with the engine.

    Raises:
        IdentityError: the data directory's identity is unusable or belongs to another node, or its log is lost.
        ConsensusError, OSError, sqlite.Error: the log or the state could not be opened.
    """
    config = spec.config
    identity = NodeIdentity.from_config(config)
    _check_log_not_lost(config)
    files.require_room(config.data)
    async with engines.open_engine(config, identity, FaultFile(Path(spec.runtime)).link_delay) as engine:
        snapshot_sync = engine.member.snapshot_sync if engine.member else None
        state = StateMachine.open(config.data / "state", identity.cluster_id, spec.open_commit_counter())
        try:
            async with Replica.open(
                InstrumentedLog(engine.log),
                state,
                keep_bytes=config.wal.retain_bytes,
                snapshot_sync=snapshot_sync,
                region=config.node.region,
            ) as replica:
                if engine.member:
                    engine.member.log.follow_cluster_version(lambda: replica.cluster_version)
                else:
                    with suppress(OSError):  # A full disk must not prevent the start.
                        (config.data / LOG_CREATED_FILE).touch(0o600)
                yield replica, engine
        except ConsensusError as error:
            if engine.member and engine.member.log.halted:
                raise engine.member.log.halted from error
            raise
        finally:
            state.close()
            files.keep_wal_files(config.data / "state")


def _check_log_not_lost(config: Config) -> None:
    """Refuse to replace a standalone node's log with an empty one. A member gets its log back from the others."""
    marker = config.data / LOG_CREATED_FILE
    if config.is_member or not marker.exists():
        return
    if any(config.data.glob("wal/*.log")) or files.current(config.data / "state"):
        return
    raise IdentityError(
        f"the log and the state of this node are missing from {config.data}: mount or restore wal/ and state/, or use "
        f"`meridian backup restore`. To start without any images, accounts or policies instead, delete {marker}"
    )


async def serve(spec: ProcessSpec) -> None:
    """Run the metadata server until SIGTERM.

    Errors from `open_replica` propagate, as does the error with which the replica or the lease service fails.
    """
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    start_heartbeat("metadata", stopping)
    _reset_lease_status(spec)

    try:
        await _serve_and_repair(spec, stopping)
    except MemberHalted as error:
        _reset_lease_status(spec)
        set_damage_alarm(spec.config.data, None)
        _report_alarm(spec, raise_alarm(spec.config.data, error.kind, str(error)))
        await stopping.wait()
    log.info("metadata_stopped")


async def _serve_and_repair(spec: ProcessSpec, stopping: asyncio.Event) -> None:
    """Serve until `stopping`, except while the database is damaged. Raises MemberHalted for any other alarm."""
    data_dir = spec.config.data
    repair = StateRepair(spec)
    while not stopping.is_set():
        status_writer = _reset_lease_status(spec)
        alarm = read_alarm(data_dir)
        if alarm and alarm.kind != "damaged":
            raise MemberHalted(alarm.kind, alarm.reason)

        damage = repair.damage()
        if damage and await repair.must_stop(damage):
            await _repair(spec, repair, damage, stopping)
            continue

        if alarm:
            set_damage_alarm(data_dir, None)
        metrics.ALARM.labels("damaged").set(0)
        try:
            await _serve_replica(spec, status_writer, repair, stopping)
        except (ConsensusError, sqlite.Error) as error:
            if not await asyncio.to_thread(_is_caused_by_damage, data_dir / "state", error):
                raise


async def _repair(spec: ProcessSpec, repair: StateRepair, damage: Damage, stopping: asyncio.Event) -> None:
    alarm = repair.alarm_for(damage)
    set_damage_alarm(spec.config.data, alarm)
    _report_alarm(spec, alarm)
    try:
        await unless_stopped(repair.run(), stopping)
    except LogCorrupt as error:
        reason, _, cure = str(error).partition(". ")
        set_damage_alarm(spec.config.data, Alarm("damaged", f"{alarm.reason}, and {reason}", cure=cure))
        await stopping.wait()


def _is_caused_by_damage(state_dir: Path, error: Exception) -> bool:
    """Report the damage behind an error of the replica, if there is any. Return whether such a report exists."""
    if damage := damage_of(error):
        report_damage(state_dir, damage)
    elif isinstance(error, apsw.ConstraintError):  # An index may contradict its table.
        check_integrity(state_dir, threading.Event())
    else:
        return False

    reported = read_damage(state_dir)  # A full disk has no room for the report.
    return reported is not None and not reported.is_contained


def _report_alarm(spec: ProcessSpec, alarm: Alarm) -> None:
    log.critical("member_halted", extra={"kind": alarm.kind, "reason": alarm.message})
    if read_alarm(spec.config.data) is None:
        # The alarm could not be stored. Without a last confirmation, the gateways still serve no stale reads.
        with suppress(OSError):
            (spec.config.data / LAST_CONFIRMED_FILE).unlink()

    metrics.ALARM.labels(alarm.kind).set(1)
    for gauge in (metrics.CAUGHT_UP, metrics.IS_LEADER):
        gauge.set(0)
    spec.report_started()


async def _watch_files(
    config: Config, member: engines.MemberComponents | None, repair: StateRepair, stopping: asyncio.Event
) -> None:
    """Wait for `stopping`, or for damage that requires a stop.

    Until then, pick up a member's new certificates, and raise MemberHalted on an alarm.
    """
    credentials = engines.watch_credentials(config, member.transport.credentials) if member else None

    def check_files() -> Damage | None:
        if member and credentials:
            alarm = read_alarm(config.data)
            if alarm and alarm.kind != "damaged":
                raise MemberHalted(alarm.kind, alarm.reason)
            member.transport.credentials = credentials()
        return repair.damage()

    while not stopping.is_set():
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds_to_tick(WATCH_SECONDS)):
                await stopping.wait()
        damage = await asyncio.to_thread(check_files)
        if damage and not stopping.is_set() and await repair.must_stop(damage):
            return


async def _serve_replica(
    spec: ProcessSpec, status_writer: LeaseStatusWriter | None, repair: StateRepair, stopping: asyncio.Event
) -> None:
    async with (
        open_replica(spec) as (replica, engine),
        run_lease_service(spec, status_writer, replica, engine) as leases,
    ):
        service = MetadataService(replica, leases, require_space=partial(growth.require_space, spec.config))
        member = engine.member
        if member is None:
            await _raise_version_of_new_log(replica, service)

        server = serve_metadata(
            service,
            spec.metadata_socket,
            leases=(lambda: lease_report(leases.report, replica.status.problem)) if leases else None,
            transfer_leadership=partial(engines.transfer_leadership, member.log) if member else None,
            change_membership=member.log.change_membership if member else None,
            redirect_link=member.links.redirect if member else None,
        )

        async with server, service.track_caught_up(spec.report_ready):
            spec.report_started()
            log.info("metadata_serving", extra={"applied": replica.applied})
            watch = _watch_files(spec.config, engine.member, repair, stopping)
            failures = [replica.failed, leases.failed] if leases else [replica.failed]
            await _wait_or_fail(watch, *failures)

            await engines.step_down(engine.log)
            if leases:
                await leases.drain()


async def _raise_version_of_new_log(replica: Replica, service: MetadataService) -> None:
    """Give a new standalone node the highest cluster version, so that its first request can use every feature."""
    if await replica.read_index() == 0:
        with suppress(LogFull, LogUnavailable):  # The `upgrade` controller then raises the version later.
            await Proposer(service, "metadata").propose(RaiseClusterVersion(MAX_CLUSTER_VERSION))


def _reset_lease_status(spec: ProcessSpec) -> LeaseStatusWriter | None:
    """Reset the shared lease status and return its writer, or None on a standalone node.

    This must happen first, so that no gateway keeps using a lease that was granted to the previous metadata server.
    """
    if spec.lease_status_descriptor < 0:
        return None
    return LeaseStatusWriter(open_shared_status(spec.lease_status_descriptor), boot_id())


@asynccontextmanager
async def run_lease_service(
    spec: ProcessSpec, status_writer: LeaseStatusWriter | None, replica: Replica, engine: engines.LogEngine
) -> AsyncIterator[LeaseService | None]:
    """Run the node's lease service for the duration of the block. Yields None on a standalone node."""
    member = engine.member
    if member is None or status_writer is None:
        yield None
        return

    leases = LeaseService(
        member.transport.authenticator,
        member.incarnation,
        replica=replica,
        log=member.log,
        status_writer=status_writer,
        last_confirmed_file=LastConfirmedFile(spec.config.data / LAST_CONFIRMED_FILE, boot_id()),
        connect=member.transport.async_channel,
        round_trips=member.transport.round_trip_seconds,
    )
    member.add_handler(leases.handler())
    async with (
        leases.running(),
        in_background(_publish_lease_metrics(leases)),
        in_background(report_fitness(spec, leases, replica)),
    ):
        yield leases


async def _publish_lease_metrics(leases: LeaseService) -> None:
    while True:
        metrics.observe_leases(lease_report(leases.report))
        await next_tick(METRICS_INTERVAL_SECONDS)


async def _wait_or_fail(wait: Coroutine[Any, Any, object], *failed: asyncio.Future[Exception]) -> None:
    """Await `wait`. If one of the `failed` futures completes first, raise the exception that it holds."""
    wait_task = asyncio.create_task(wait)
    futures: list[asyncio.Future[Any]] = [wait_task, *failed]
    try:
        await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
        for failure in failed:
            if failure.done():
                raise failure.result()
        await wait_task
    finally:
        for future in futures:
            future.cancel()


def main(spec: ProcessSpec) -> None:
    """Run the metadata server process. Exits with status 1 if the log or the state fails."""
    malloc.use_one_arena()
    configure_logging(spec.name, spec.config.telemetry)
    try:
        event_loop.run(serve(spec))
    except (ConsensusError, IdentityError, OSError, sqlite.Error) as error:
        log.critical("metadata_failed", extra={"error": type(error).__name__, "reason": str(error)})
        if isinstance(error, VersionUnsupported):  # A restart cannot help, so the readiness check reports the reason.
            with suppress(OSError):
                spec.unsupported_file.write_text(str(error), "utf-8")
        raise SystemExit(1) from error
