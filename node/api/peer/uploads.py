"""The peer API route that sends ranges of an in-progress upload to the member that follows it."""

import os
import re
from contextlib import closing

from consensus.model.names import RepositoryName
from node.api.oci.access import reauthenticate, requester_of
from node.api.oci.context import Context
from node.api.oci.routes import Endpoint, Route
from node.cluster.traffic import count_sent
from node.http.errors import MalformedRequest
from node.http.request import Request
from node.http.response import Response
from node.registry.checks import ContentDestination
from node.registry.purposes import Purpose
from node.storage.upload_tail import UploadTails
from replication.copies.follower import MAX_SLICE_BYTES
from replication.peers.inventory import LONG_POLL_SECONDS
from replication.peers.messages import REGION_HEADER, SIZE_HEADER, TransferReason

_RANGE = re.compile(r"bytes=(?P<start>[0-9]{1,18})-(?P<last>[0-9]{1,18})", re.ASCII)


def upload_tail_route(uploads: UploadTails) -> Route:
    """Return the route for reading in-progress uploads. The last segment of its path is the upload id."""

    async def get_upload_tail(context: Context, request: Request, signed_id: str) -> Response:
        """Send the bytes that the upload has of a range, once it has the first one.

        The status is 204 if that takes longer than LONG_POLL_SECONDS, and 404 once the upload has ended. HEAD waits in
        the same way, and its 204 response reports the number of bytes uploaded so far.
        """
        repository = RepositoryName.parse(request.parameter("repository") or "")
        range_match = _RANGE.fullmatch(request.header(b"range") or "")
        if range_match is None:
            raise MalformedRequest("reading an upload requires a Range header of the form bytes=START-END")

        await reauthenticate(context.access.authenticator, request)  # Routing sets no caller without an action.
        requester = requester_of(context, request, Purpose.REPLICATION)
        destination = ContentDestination(request.header(REGION_HEADER.encode()) or "")
        await context.registry.checks.authorize_read(requester, repository, destination=destination)

        upload_id = context.registry.uploads.verify_id(repository, signed_id)
        start = int(range_match["start"])
        with closing(await uploads.reader(upload_id, start, LONG_POLL_SECONDS)) as reader:
            if request.method == "HEAD" or reader.size_bytes <= start:
                # Use fstat, because the reader's own size is capped at what it reads at once.
                return Response(204, ((SIZE_HEADER.encode(), b"%d" % os.fstat(reader.fileno()).st_size),))
            content = await reader.read(start, min(int(range_match["last"]) + 1 - start, MAX_SLICE_BYTES))

        count_sent(TransferReason(TransferReason.from_headers(request.headers).cause, repository.value), len(content))
        headers = ((b"content-type", b"application/octet-stream"), (b"content-range", b"bytes %d-*/*" % start))
        return Response(206, headers, content)

    return Route("upload_tail", dict.fromkeys(("GET", "HEAD"), Endpoint(None, get_upload_tail)))
