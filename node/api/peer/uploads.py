"""The peer API route that streams an in-progress upload to a node that prefetches it in another region.

The upload is striped over a few parallel streams. Each stream is one long response that pauses whenever the upload
does. Many short responses would restart TCP slow start each time, and over a long distance would never keep up with the
client. A peer that has a bandwidth limit, or uses only spare capacity, instead queries the current size and requests
several ranges at a time.
"""

from __future__ import annotations

import os
import re
from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing, suppress
from functools import partial
from itertools import count

from consensus.model.names import RepositoryName
from node.api.oci.access import reauthenticate, requester_of
from node.api.oci.context import Context
from node.api.oci.routes import Endpoint, Route
from node.cluster.traffic import count_sent
from node.errors import RegionDenied
from node.http.errors import MalformedRequest
from node.http.request import Request
from node.http.response import Response
from node.registry.checks import ContentDestination
from node.registry.purposes import Purpose
from node.storage.upload_tail import UploadTailReader, UploadTails
from replication.peers.messages import (
    REGION_HEADER,
    SIZE_HEADER,
    UPLOAD_PREFETCH_BLOCK_BYTES,
    UPLOAD_PREFETCH_STREAMS,
    TransferReason,
)

WAIT_SECONDS = 8.0  # How long to wait for more data. The requesting peer waits twice as long.

_RANGE = re.compile(r"bytes=(?P<start>[0-9]{1,18})-(?P<last>[0-9]{1,18})?", re.ASCII)
_STREAM = re.compile(f"[0-{UPLOAD_PREFETCH_STREAMS - 1}]", re.ASCII)


def upload_tail_route(uploads: UploadTails) -> Route:
    """Return the route for reading in-progress uploads. The last segment of its path is the upload id."""

    async def get_upload_tail(context: Context, request: Request, signed_id: str) -> Response:
        """Send a closed byte range, or for an open range this stream's stripes from the first byte onwards.

        The status is 204 if no new data arrives within WAIT_SECONDS, and 404 once the upload has ended. HEAD waits in
        the same way, and its 204 response reports the number of bytes uploaded so far.
        """
        repository = RepositoryName.parse(request.parameter("repository") or "")
        range_match = _RANGE.fullmatch(request.header(b"range") or "")
        if range_match is None:
            raise MalformedRequest("reading an upload requires a Range header of the form bytes=START-[END]")

        await reauthenticate(context.access.authenticator, request)  # Routing sets no caller without an action.
        requester = requester_of(context, request, Purpose.REPLICATION)
        destination = ContentDestination(request.header(REGION_HEADER.encode()) or "")
        check = partial(context.registry.checks.authorize_read, requester, repository, destination=destination)
        await check()

        upload_id = context.registry.uploads.verify_id(repository, signed_id)
        start = int(range_match["start"])
        stream_match = _STREAM.fullmatch(request.parameter("stream") or "0")
        if stream_match is None:
            raise MalformedRequest(f"query parameter stream must be a number from 0 to {UPLOAD_PREFETCH_STREAMS - 1}")
        first = start + int(stream_match[0]) * UPLOAD_PREFETCH_BLOCK_BYTES
        spans = [(start, int(range_match["last"]) + 1)] if range_match["last"] else _stream_spans(first)

        reader = await uploads.reader(upload_id, first, WAIT_SECONDS)
        if request.method == "HEAD" or reader.size_bytes <= first:
            with closing(reader):  # Use fstat, because the reader's own size is capped at what it reads at once.
                return Response(204, ((SIZE_HEADER.encode(), b"%d" % os.fstat(reader.fileno()).st_size),))

        def close() -> None:
            reader.close()
            cause = TransferReason.from_headers(request.headers).cause
            count_sent(TransferReason(cause, repository.value), request.bytes_out)

        return Response(
            206,
            ((b"content-type", b"application/octet-stream"), (b"content-range", b"bytes %d-*/*" % start)),
            stream=partial(_send_spans, reader, spans, check),
            close=close,
        )

    return Route("upload_tail", dict.fromkeys(("GET", "HEAD"), Endpoint(None, get_upload_tail)))


def _stream_spans(first: int) -> Iterable[tuple[int, int]]:
    """Return the byte ranges of the stream that starts at `first`. The streams take blocks in turn."""
    return (
        (start, start + UPLOAD_PREFETCH_BLOCK_BYTES)
        for start in count(first, UPLOAD_PREFETCH_STREAMS * UPLOAD_PREFETCH_BLOCK_BYTES)
    )


async def _send_spans(
    reader: UploadTailReader, spans: Iterable[tuple[int, int]], check: Callable[[], Awaitable[object]], request: Request
) -> None:
    """Send the half-open byte ranges in `spans`.

    Sending stops when the upload ends, when it stalls for WAIT_SECONDS, or when `check` raises RegionDenied.
    """
    with suppress(RegionDenied):  # The peer retries, and that request is rejected with the error.
        for start, stop in spans:
            if not await _send_span(reader, start, stop, check, request):
                break
    await request.send({"type": "http.response.body"})


async def _send_span(
    reader: UploadTailReader, offset: int, stop: int, check: Callable[[], Awaitable[object]], request: Request
) -> bool:
    """Send the bytes from `offset` up to `stop` as they arrive, and return whether all of them were sent."""
    while offset < stop:
        if chunk := await reader.read(offset, stop - offset):
            await request.send({"type": "http.response.body", "body": chunk, "more_body": True})
            request.bytes_out += len(chunk)
            offset += len(chunk)
        elif not await reader.wait_for_more(offset, WAIT_SECONDS):
            return False
        else:
            await check()
    return True
