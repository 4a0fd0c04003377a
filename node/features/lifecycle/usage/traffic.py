"""Counts the blob data that crosses a link between regions.

It is counted on the peer API of the member that answers the request, because every kind of transfer ends there,
including the parts of one that fails.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import parse_qsl

from consensus.errors import InvalidName
from consensus.model.names import Digest
from consensus.model.projects import project_of
from consensus.state.commands.usage import UsageCount, UsageKind
from consensus.state.read.view import ReadTxn
from node.cluster.keeping import count_content, keep
from node.features.lifecycle.usage import queries
from replication.peers.messages import BATCHED_BLOB_KEY, BLOB_BATCH_PATH, PROJECT_HEADER, REGION_HEADER

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

MAX_UNATTRIBUTED_BLOBS = 100_000  # In memory, which fills only while the file cannot be written.

_BLOB_PATH = re.compile(r"/meridian/peer/v1/blobs/(?P<digest>[^/]+)")
_UPLOAD_TAIL_PATH = re.compile(r"/meridian/peer/v1/uploads/[^/]+")
_FORWARDED_UPLOAD_PATH = re.compile(r"/v2/(?P<repository>.+)/blobs/uploads/[^/]+")
_LABEL = re.compile(r"[ -~]{0,255}")


class LinkTraffic(NamedTuple):
    """Blob data on its way between two regions. It is for one `project`, or else for all that have the `blob`."""

    source: str
    destination: str
    project: str = ""
    blob: str = ""


TrafficCounter = Callable[[LinkTraffic, int], None]


class TrafficBuffer:
    """The bytes that a gateway has counted and not yet written to the usage file."""

    def __init__(self) -> None:
        self._moved_bytes = Counter[LinkTraffic]()

    def __bool__(self) -> bool:
        return bool(self._moved_bytes)

    def add(self, traffic: LinkTraffic, size_bytes: int) -> None:
        """Count bytes that have crossed a link."""
        if traffic.project or traffic in self._moved_bytes or len(self._moved_bytes) < MAX_UNATTRIBUTED_BLOBS:
            self._moved_bytes[traffic] += size_bytes

    def merge(self, other: TrafficBuffer) -> None:
        """Add the bytes of another buffer."""
        for traffic, size_bytes in other._moved_bytes.items():
            self.add(traffic, size_bytes)

    def counts(self, txn: ReadTxn, day: int) -> Iterator[UsageCount]:
        """Attribute the bytes to projects."""
        for traffic, size_bytes in self._moved_bytes.items():
            projects = {traffic.project}
            if not traffic.project:
                projects = set(map(project_of, queries.repositories_of_blob(txn, Digest.parse(traffic.blob))))
            link = (traffic.source, traffic.destination)
            for project in projects:
                yield UsageCount(day, UsageKind.MOVED_BYTES, project, *link, size_bytes)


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


def with_traffic_counts(count: TrafficCounter, own_region: str, app: ASGIApp) -> ASGIApp:
    """Return a peer API application that counts the blob data which it exchanges with other regions."""

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        if scope.get("path") == BLOB_BATCH_PATH:
            return await app(scope, receive, _with_batch_counts(count, scope, own_region, send))

        if scope.get("path") == keep.path:
            count_content.set(partial(_count_content, count, scope, own_region))

        traffic = traffic_of(scope, own_region) if scope["type"] == "http" else None
        if traffic is None:
            return await app(scope, receive, send)
        is_success = False

        async def counting_receive() -> Message:
            message = await receive()
            if body := message.get("body"):
                count(traffic, len(body))
            return message

        async def counting_send(message: Message) -> None:
            nonlocal is_success
            await send(message)
            size_bytes = message.get("count") or len(message.get("body", b""))
            if message["type"] == "http.response.start":
                is_success = message["status"] < 300
            elif is_success and size_bytes:
                count(traffic, size_bytes)

        if traffic.source == own_region:
            return await app(scope, receive, counting_send)
        return await app(scope, counting_receive, send)

    return serve


def _other_region(scope: Scope, own_region: str) -> str | None:
    region = dict(scope["headers"]).get(REGION_HEADER.encode(), b"").decode("latin-1")
    return region if region and region != own_region and _LABEL.fullmatch(region) else None


def _count_content(count: TrafficCounter, scope: Scope, own_region: str, project: str, size_bytes: int) -> None:
    if region := _other_region(scope, own_region):
        count(LinkTraffic(region, own_region, project), size_bytes)


def _with_batch_counts(count: TrafficCounter, scope: Scope, own_region: str, send: Send) -> Send:
    """Return a `send` that counts each blob of a batch as if it had been requested alone."""
    region = _other_region(scope, own_region)
    if region is None:
        return send

    async def counting_send(message: Message) -> None:
        await send(message)
        blob = message.get(BATCHED_BLOB_KEY)
        if blob and blob.size_bytes:
            traffic = LinkTraffic(own_region, region, blob.project, "" if blob.project else blob.digest)
            count(traffic, blob.size_bytes)

    return counting_send
