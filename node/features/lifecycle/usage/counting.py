"""The counts of one gateway, from memory to the member's usage file.

A pull increments one entry of a dictionary. All lookups and writes happen later, on another thread.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

from consensus.errors import StateRejected
from consensus.model.names import Digest
from consensus.model.projects import project_of
from consensus.state.apply.usage import MAX_DAILY_NAMES
from consensus.state.commands.usage import DAY_MS, UsageCount, UsageKind
from consensus.state.read.view import ReadTxn
from consensus.system import clock, sqlite
from node.features.lifecycle.usage import queries
from node.features.lifecycle.usage.traffic import LinkTraffic, TrafficBuffer, with_traffic_counts
from node.features.lifecycle.usage.usage_file import UsageFile
from node.management.hooks import GatewayHooks, HookContext
from node.metadata.background_reads import ReaderPool
from node.telemetry.logs import Debounce

FLUSH_SECONDS = 0.25  # How long a gateway buffers counts.

log = logging.getLogger(__name__)


class _Buffer:
    """The counts of one day that are not in the file yet. Each project has room for MAX_DAILY_NAMES images."""

    def __init__(self) -> None:
        self.day = 0
        self.pulls: dict[tuple[str, str], int] = {}  # By repository and digest. The digest is "" beyond the limit.
        self.traffic = TrafficBuffer()
        self._images = Counter[str]()

    def add_image(self, repository: str, digest: str, pulls: int) -> None:
        project = project_of(repository)
        key = (repository, digest)
        if key not in self.pulls:
            self._images[project] += 1
            if self._images[project] > MAX_DAILY_NAMES:
                key = (repository, "")
        self.pulls[key] = self.pulls.get(key, 0) + pulls

    def counts(self, txn: ReadTxn) -> list[UsageCount]:
        return [*self._pull_counts(txn), *self.traffic.counts(txn, self.day)]

    def _pull_counts(self, txn: ReadTxn) -> Iterator[UsageCount]:
        for (repository, digest), pulls in self.pulls.items():
            project = project_of(repository)
            yield UsageCount(self.day, UsageKind.IMAGE_PULLS, project, repository if digest else "", digest, pulls)
            if not digest or not queries.is_index_or_referrer(txn, repository, Digest.parse(digest)):
                yield UsageCount(self.day, UsageKind.REPOSITORY_PULLS, project, repository, "", pulls)
                yield UsageCount(self.day, UsageKind.PROJECT_PULLS, project, "", "", pulls)


class UsageRecorder:
    """Counts pulls and transfers in a member's file.

    Call it from one event loop's thread only. Counts that cannot be written stay in memory and are written later.
    """

    def __init__(self, data_dir: Path) -> None:
        self._buffer = _Buffer()
        self._debounce = Debounce(self._submit, FLUSH_SECONDS)
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="usage")
        self._write: Future[_Buffer | None] | None = None
        self._data_dir = data_dir  # Only the writer uses this and the attributes below.
        self._readers = ReaderPool(data_dir / "state")
        self._file: UsageFile | None = None
        self._has_failed = False

    async def start(self) -> None:
        """Create the file if it is missing, which records since when the member counts."""
        with suppress(sqlite.Error):  # The first write tries again, and logs the error.
            await asyncio.wrap_future(self._writer.submit(self._open))

    def count_pull(self, repository: str, digest: str) -> None:
        """Count a download of a manifest."""
        try:
            self._buffer.pulls[repository, digest] += 1
        except KeyError:
            self._buffer.add_image(repository, digest, 1)
            self._debounce.trigger()

    def count_traffic(self, traffic: LinkTraffic, size_bytes: int) -> None:
        """Count bytes that have crossed a link."""
        self._buffer.traffic.add(traffic, size_bytes)
        self._debounce.trigger()

    def close(self) -> None:
        """Write the buffered counts, and wait for the writer."""
        self._finish_write()
        self._debounce.flush()
        self._writer.submit(self._close_file)
        self._writer.shutdown()

    def _submit(self) -> None:
        """Pass the buffered counts to the writer once it is idle, and come back to check the outcome."""
        if self._write is None or self._write.done():
            self._finish_write()
            if self._buffer.pulls or self._buffer.traffic:
                self._buffer.day = self._buffer.day or clock.cluster_ms() // DAY_MS
                with suppress(RuntimeError):  # The recorder has been closed.
                    self._write = self._writer.submit(self._write_buffer, self._buffer)
                self._buffer = _Buffer()
        if self._write:
            self._debounce.trigger()

    def _finish_write(self) -> None:
        """Wait for the writer. If it failed, take its counts back."""
        write = self._write
        self._write = None
        unwritten = write.result() if write else None
        if unwritten:
            for (repository, digest), pulls in self._buffer.pulls.items():
                unwritten.add_image(repository, digest, pulls)
            unwritten.traffic.merge(self._buffer.traffic)
            self._buffer = unwritten

    def _write_buffer(self, buffer: _Buffer) -> _Buffer | None:
        """Add the counts to the file, or return them if that fails."""
        try:
            self._open().add(self._readers.read_blocking(buffer.counts))
        except (sqlite.Error, StateRejected, OSError) as error:
            if not self._has_failed:
                log.warning("usage_not_recorded", extra={"reason": str(error)})
            self._has_failed = True
            self._close_file()
            return buffer
        self._has_failed = False
        return None

    def _open(self) -> UsageFile:
        self._file = self._file or UsageFile(self._data_dir)
        return self._file

    def _close_file(self) -> None:
        self._readers.close_idle()
        if self._file:
            self._file.close()
            self._file = None


def gateway_hooks(context: HookContext) -> GatewayHooks:
    """Count the pulls and the transfers that a gateway serves."""
    config = context.launch.config
    recorder = UsageRecorder(config.data)
    context.stack.callback(recorder.close)
    return GatewayHooks(
        on_start=recorder.start,
        on_download=recorder.count_pull,
        peer_middleware=partial(with_traffic_counts, recorder.count_traffic, config.node.region),
    )
