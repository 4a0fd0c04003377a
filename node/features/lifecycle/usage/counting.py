"""The counts of one gateway, from memory to the member's usage file.

A pull increments one entry of a dictionary. All lookups and writes happen later, on another thread. Blob data that
crosses a link is counted on the peer API of the member that answers the request, because every kind of transfer ends
there, including the parts of one that fails.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import parse_qsl

from consensus.errors import InvalidName, StateRejected
from consensus.model.names import Digest
from consensus.model.projects import project_of
from consensus.state.apply.usage import MAX_DAILY_NAMES
from consensus.state.commands.usage import DAY_MS, UsageCount, UsageKind
from consensus.state.read.view import ReadTxn
from consensus.system import clock, sqlite
from node.cluster.keeping import count_content, keep
from node.features.lifecycle.usage import queries
from node.features.lifecycle.usage.usage_file import UsageFile
from node.management.hooks import GatewayHooks, HookContext
from node.metadata.background_reads import ReaderPool
from node.telemetry.logs import Debounce
from replication.peers.messages import BATCHED_BLOB_KEY, BLOB_BATCH_PATH, PROJECT_HEADER, REGION_HEADER

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

FLUSH_SECONDS = 0.25  # How long a gateway buffers counts.
MAX_UNATTRIBUTED_BLOBS = 100_000  # In memory, which fills only while the file cannot be written.

_BLOB_PATH = re.compile(r"/meridian/peer/v1/blobs/(?P<digest>[^/]+)")
_UPLOAD_TAIL_PATH = re.compile(r"/meridian/peer/v1/uploads/[^/]+")
_FORWARDED_UPLOAD_PATH = re.compile(r"/v2/(?P<repository>.+)/blobs/uploads/[^/]+")
_LABEL = re.compile(r"[ -~]{0,255}")

log = logging.getLogger(__name__)


class LinkTraffic(NamedTuple):
    """Blob data on its way between two regions. It is for one `project`, or else for all that have the `blob`."""

    source: str
    destination: str
    project: str = ""
    blob: str = ""


class _Buffer:
    """The counts of one day that are not in the file yet. Each project has room for MAX_DAILY_NAMES images."""

    def __init__(self) -> None:
        self.day = 0
        self.pulls: dict[tuple[str, str], int] = {}  # By repository and digest. The digest is "" beyond the limit.
        self.moved_bytes = Counter[LinkTraffic]()
        self._images = Counter[str]()

    def add_image(self, repository: str, digest: str, pulls: int) -> None:
        project = project_of(repository)
        key = (repository, digest)
        if key not in self.pulls:
            self._images[project] += 1
            if self._images[project] > MAX_DAILY_NAMES:
                key = (repository, "")
        self.pulls[key] = self.pulls.get(key, 0) + pulls

    def add_traffic(self, traffic: LinkTraffic, size_bytes: int) -> None:
        if traffic.project or traffic in self.moved_bytes or len(self.moved_bytes) < MAX_UNATTRIBUTED_BLOBS:
            self.moved_bytes[traffic] += size_bytes

    def counts(self, txn: ReadTxn) -> list[UsageCount]:
        return [*self._pull_counts(txn), *self._traffic_counts(txn)]

    def _pull_counts(self, txn: ReadTxn) -> Iterator[UsageCount]:
        for (repository, digest), pulls in self.pulls.items():
            project = project_of(repository)
            yield UsageCount(self.day, UsageKind.IMAGE_PULLS, project, repository if digest else "", digest, pulls)
            if not digest or not queries.is_index_or_referrer(txn, repository, Digest.parse(digest)):
                yield UsageCount(self.day, UsageKind.REPOSITORY_PULLS, project, repository, "", pulls)
                yield UsageCount(self.day, UsageKind.PROJECT_PULLS, project, "", "", pulls)

    def _traffic_counts(self, txn: ReadTxn) -> Iterator[UsageCount]:
        for traffic, size_bytes in self.moved_bytes.items():
            projects = {traffic.project}
            if not traffic.project:
                projects = set(map(project_of, queries.repositories_of_blob(txn, Digest.parse(traffic.blob))))
            link = (traffic.source, traffic.destination)
            for project in projects:
                yield UsageCount(self.day, UsageKind.MOVED_BYTES, project, *link, size_bytes)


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
        self._buffer.add_traffic(traffic, size_bytes)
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
            if self._buffer.pulls or self._buffer.moved_bytes:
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
            for traffic, size_bytes in self._buffer.moved_bytes.items():
                unwritten.add_traffic(traffic, size_bytes)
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


def traffic_of(scope: Scope, own_region: str) -> LinkTraffic | None:
    """Describe the blob data that a request on the peer API moves between regions, or return None if it moves none."""
    headers = dict(scope["headers"])
    region = headers.get(REGION_HEADER.encode(), b"").decode("latin-1")
    if not region or region == own_region:
        return None

    traffic = None
    if match := _BLOB_PATH.fullmatch(scope["path"]):
        project = headers.get(PROJECT_HEADER.encode(), b"").decode("latin-1")
        with suppress(InvalidName):
            traffic = LinkTraffic(own_region, region, project, "" if project else str(Digest.parse(match["digest"])))
    elif _UPLOAD_TAIL_PATH.fullmatch(scope["path"]):
        repository = dict(parse_qsl(scope["query_string"].decode("latin-1"))).get("repository", "")
        traffic = LinkTraffic(own_region, region, project_of(repository))
    elif match := _FORWARDED_UPLOAD_PATH.fullmatch(scope["path"]):
        traffic = LinkTraffic(region, own_region, project_of(match["repository"]))

    is_valid = traffic is not None and bool(traffic.project or traffic.blob) and all(map(_LABEL.fullmatch, traffic))
    return traffic if is_valid else None


def with_traffic_counts(recorder: UsageRecorder, own_region: str, app: ASGIApp) -> ASGIApp:
    """Return a peer API application that counts the blob data which it exchanges with other regions."""

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        if scope.get("path") == BLOB_BATCH_PATH:
            return await app(scope, receive, _with_batch_counts(recorder, scope, own_region, send))

        if scope.get("path") == keep.path:
            count_content.set(partial(_count_content, recorder, scope, own_region))

        traffic = traffic_of(scope, own_region) if scope["type"] == "http" else None
        if traffic is None:
            return await app(scope, receive, send)
        is_success = False

        async def counting_receive() -> Message:
            message = await receive()
            if body := message.get("body"):
                recorder.count_traffic(traffic, len(body))
            return message

        async def counting_send(message: Message) -> None:
            nonlocal is_success
            await send(message)
            size_bytes = message.get("count") or len(message.get("body", b""))
            if message["type"] == "http.response.start":
                is_success = message["status"] < 300
            elif is_success and size_bytes:
                recorder.count_traffic(traffic, size_bytes)

        if traffic.source == own_region:
            return await app(scope, receive, counting_send)
        return await app(scope, counting_receive, send)

    return serve


def _other_region(scope: Scope, own_region: str) -> str | None:
    region = dict(scope["headers"]).get(REGION_HEADER.encode(), b"").decode("latin-1")
    return region if region and region != own_region and _LABEL.fullmatch(region) else None


def _count_content(recorder: UsageRecorder, scope: Scope, own_region: str, project: str, size_bytes: int) -> None:
    if region := _other_region(scope, own_region):
        recorder.count_traffic(LinkTraffic(region, own_region, project), size_bytes)


def _with_batch_counts(recorder: UsageRecorder, scope: Scope, own_region: str, send: Send) -> Send:
    """Return a `send` that counts each blob of a batch as if it had been requested alone."""
    region = _other_region(scope, own_region)
    if region is None:
        return send

    async def counting_send(message: Message) -> None:
        await send(message)
        blob = message.get(BATCHED_BLOB_KEY)
        if blob and blob.size_bytes:
            traffic = LinkTraffic(own_region, region, blob.project, "" if blob.project else blob.digest)
            recorder.count_traffic(traffic, blob.size_bytes)

    return counting_send


def gateway_hooks(context: HookContext) -> GatewayHooks:
    """Count the pulls and the transfers that a gateway serves."""
    config = context.launch.config
    recorder = UsageRecorder(config.data)
    context.stack.callback(recorder.close)
    return GatewayHooks(
        on_start=recorder.start,
        on_download=recorder.count_pull,
        peer_middleware=partial(with_traffic_counts, recorder, config.node.region),
    )
