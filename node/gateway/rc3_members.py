"""All that a rolling upgrade from 1.0.0rc3 needs for the copies of pushes. No other module knows that protocol.

A member of that release accepts no batches, answers a request for copies once, and is polled about the uploads that it
follows. It reads a near upload in several open ranges.
"""

from __future__ import annotations

import re
from contextlib import aclosing
from typing import Annotated

from msgspec import Meta
from msgspec.structs import replace
from starlette.datastructures import MutableHeaders, QueryParams
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from node.cluster.calls import MemberContext, peer_call
from node.cluster.client import UnreachableMember
from node.cluster.keeping import keep_reports
from node.registry.durability.members import MemberClient
from node.schemas.base import Schema
from replication.copies.messages import FollowedUpload, KeepRequest, KeepResponse, UnrecordedBlob
from replication.copies.targets import Reports
from replication.peers.client import UPLOADS_PATH
from replication.peers.directory import PeerUnreachable
from replication.peers.inventory import HexId
from replication.placement.planner import ClusterMember
from replication.timing import TICK_SECONDS

_BLOCK_BYTES = 128 * 1024  # The streams of an open range take blocks of this size in turn.
_OPEN_RANGE = re.compile(r"bytes=([0-9]{1,18})-")


class UploadAnnouncement(Schema, frozen=True):
    """An upload at `member`, and the blob that it has become, if any."""

    member: str
    store_id: HexId
    repository: str
    upload_id: Annotated[str, Meta(pattern=r"^[0-9a-f.-]{1,256}\Z")]
    blob: UnrecordedBlob | None = None


class UploadProgress(Schema, frozen=True):
    """The bytes that a member has of an upload, or None if it does not follow the upload."""

    member: str
    region: str
    mirroring: bool
    received_bytes: int | None = None


@peer_call("upload-mirrors")
async def upload_mirrors(context: MemberContext, announcement: UploadAnnouncement) -> UploadProgress:
    """Follow an upload, or start to store its blob, and return the first report."""
    blobs = (announcement.blob,) if announcement.blob else ()
    request = KeepRequest(
        tuple((blob.digest, blob.size_bytes) for blob in blobs),
        "demand",
        announcement.repository,
        TICK_SECONDS,
        is_streamed=True,
        unrecorded=blobs,
        source_store=announcement.store_id,
        upload=FollowedUpload(announcement.member, announcement.upload_id),
    )
    async with aclosing(keep_reports(context.this_member, request)) as reports:
        report = await anext(reports)
    return UploadProgress(
        report.member, report.region, not report.reason, None if report.reason else report.received_bytes
    )


class UpgradingMemberClient(MemberClient):
    """A `MemberClient` that uses the calls of 1.0.0rc3 until the cluster version is raised."""

    def keep(self, member: ClusterMember, request: KeepRequest) -> Reports:
        """Ask a member for copies. The caller asks again when the reports end early."""
        return super().keep(member, request) if self.can_send() else self._keep_briefly(member, request)

    async def _keep_briefly(self, member: ClusterMember, request: KeepRequest) -> Reports:
        if upload := request.upload:
            blob = request.unrecorded[0] if request.unrecorded else None
            announcement = UploadAnnouncement(upload.member, self.own.store, request.repository, upload.upload_id, blob)
            progress = await self._cluster.call(member.name, upload_mirrors, announcement)
            if isinstance(progress, UnreachableMember):
                raise PeerUnreachable(progress.reason)
            if blob is None:
                reason = "" if progress.mirroring else "the member does not follow the upload"
                yield KeepResponse(member.name, member.region, member.store, (), progress.received_bytes or 0, reason)
                return

        brief = replace(request, wait_seconds=min(request.wait_seconds, TICK_SECONDS), upload=None)
        async with aclosing(super().keep(member, brief)) as reports:
            async for report in reports:
                yield report


def with_open_ranges(app: ASGIApp) -> ASGIApp:
    """Answer an open range of an upload with the first block of its stream. The reader then asks for the next ones."""

    async def translate(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["path"].startswith(UPLOADS_PATH):
            headers = MutableHeaders(scope=scope)
            stream = QueryParams(scope["query_string"]).get("stream", "")
            if (open_range := _OPEN_RANGE.fullmatch(headers.get("range", ""))) and stream.isdecimal():
                start = int(open_range[1])
                first = start + int(stream[:1]) * _BLOCK_BYTES
                headers["range"] = f"bytes={first}-{first + _BLOCK_BYTES - 1}"
                send = _with_content_range(send, start)
        await app(scope, receive, send)

    return translate


def _with_content_range(send: Send, start: int) -> Send:
    """The reader expects the start of the open range in the response for each stream."""

    async def send_message(message: Message) -> None:
        if message["type"] == "http.response.start":
            MutableHeaders(scope=message)["content-range"] = f"bytes {start}-*/*"
        await send(message)

    return send_message
