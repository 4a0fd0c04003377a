"""The pulls and the traffic of one gateway, from memory to the member's file.

A pull updates one entry of a dictionary. All lookups and writes happen later, on another thread.
"""

from __future__ import annotations

import asyncio
import logging
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from consensus.errors import StateRejected
from consensus.state.apply.usage import add_counts
from consensus.state.commands.usage import DAY_MS
from consensus.system import clock, sqlite
from node.cluster.traffic import LinkTraffic
from node.features.identity.pulls import file as pulls_file
from node.features.lifecycle.usage.pull_buffer import PullBuffer
from node.features.lifecycle.usage.traffic import TrafficBuffer, with_traffic_counts
from node.features.lifecycle.usage.usage_file import UsageFile
from node.management.hooks import GatewayHooks, HookContext
from node.metadata.background_reads import ReaderPool
from node.registry.pulls import Pull
from node.telemetry.logs import Debounce

_ERRORS = (sqlite.Error, StateRejected, OSError)

log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Buffer:
    pulls: PullBuffer = field(default_factory=PullBuffer)
    traffic: TrafficBuffer = field(default_factory=TrafficBuffer)


class Recorder:
    """Records pulls and transfers in a member's file.

    Call it from one event loop's thread only. Anything that cannot be written stays in memory and is written later.
    """

    def __init__(self, data_dir: Path) -> None:
        self._buffer = _Buffer()
        self._debounce = Debounce(self._submit, pulls_file.FLUSH_SECONDS)
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="usage")
        self._write: Future[_Buffer] | None = None
        self._data_dir = data_dir  # Only the writer uses this and the attributes below.
        self._readers = ReaderPool(data_dir / "state")
        self._file: UsageFile | None = None
        self._has_failed = False

    async def start(self) -> None:
        """Create the file if it is missing, which records since when the member counts."""
        with suppress(sqlite.Error):  # The first write tries again, and logs the error.
            await asyncio.wrap_future(self._writer.submit(self._open))

    def record_pull(self, pull: Pull) -> None:
        """Record a request for a manifest."""
        self._buffer.pulls.add(pull)
        self._debounce.trigger()

    def count_traffic(self, traffic: LinkTraffic, size_bytes: int) -> None:
        """Count bytes that have crossed a link."""
        self._buffer.traffic.add(traffic, size_bytes)
        self._debounce.trigger()

    def close(self) -> None:
        """Write everything that is buffered, and wait for the writer."""
        self._finish_write()
        self._debounce.flush()
        self._writer.submit(self._close_file)
        self._writer.shutdown()

    def _submit(self) -> None:
        """Pass the buffer to the writer once it is idle, and come back to check the outcome."""
        if self._write is None or self._write.done():
            self._finish_write()
            if self._buffer.pulls or self._buffer.traffic:
                with suppress(RuntimeError):  # The recorder has been closed.
                    self._write = self._writer.submit(self._write_buffer, self._buffer)
                self._buffer = _Buffer()
        if self._write:
            self._debounce.trigger()

    def _finish_write(self) -> None:
        """Wait for the writer, and take back the part of its buffer that it has not written."""
        write = self._write
        self._write = None
        if write:
            unwritten = write.result()
            if unwritten.pulls:
                unwritten.pulls.merge(self._buffer.pulls)
                self._buffer.pulls = unwritten.pulls
            self._buffer.traffic.merge(unwritten.traffic)

    def _write_buffer(self, buffer: _Buffer) -> _Buffer:
        """Write a buffer in one transaction, and return the part that is left. Pulls do not wait for the state."""
        unwritten = _Buffer()
        facts = {}
        traffic = []
        try:
            facts = self._readers.read_blocking(buffer.pulls.read_facts)
            traffic = self._readers.read_blocking(lambda txn: [*buffer.traffic.counts(txn, _today())])
        except _ERRORS:
            unwritten.traffic = buffer.traffic

        try:
            with sqlite.transaction(self._open().connection) as connection:
                pull_counts = buffer.pulls.write(connection, facts)
                add_counts(connection, [*pull_counts, *traffic])
        except _ERRORS as error:
            if not self._has_failed:
                log.warning("usage_not_recorded", extra={"reason": str(error)})
            self._has_failed = True
            self._close_file()
            return buffer
        self._has_failed = False
        return unwritten

    def _open(self) -> UsageFile:
        if self._file is None:
            self._file = UsageFile(self._data_dir)
            with suppress(sqlite.Error, OSError):  # The readers of the pull times try again, and report the error.
                pulls_file.adopt_rc2_file(self._file.connection, self._data_dir)
        return self._file

    def _close_file(self) -> None:
        self._readers.close_idle()
        if self._file:
            self._file.close()
            self._file = None


def _today() -> int:
    return clock.cluster_ms() // DAY_MS


def gateway_hooks(context: HookContext) -> GatewayHooks:
    """Record the pulls and the transfers that a gateway serves."""
    config = context.config
    recorder = Recorder(config.data)
    context.stack.callback(recorder.close)
    return GatewayHooks(
        on_start=recorder.start,
        on_pull=recorder.record_pull,
        peer_middleware=partial(with_traffic_counts, recorder.count_traffic, config.node.region),
    )
