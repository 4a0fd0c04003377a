"""The peer API route that sends the chunk list of a blob (see `replication.fetch.delta`)."""

from functools import partial
from itertools import chain, pairwise

from consensus.model.names import Digest
from node.api.oci.context import Context
from node.api.oci.routes import Endpoint, Route
from node.api.peer.routes import read_body
from node.http.errors import MalformedRequest, Overloaded
from node.http.request import Request
from node.http.response import Response
from replication.fetch.chunks import Chunker
from replication.peers.messages import REGION_HEADER, ChunkListRequest
from replication.stores import BlobReader

MAX_LISTS = 8  # In progress in one gateway. They share one core.


class ChunkLists:
    """Computes chunk lists on request, and stores nothing."""

    def __init__(self) -> None:
        self.route = Route("peer_chunk_list", {"POST": Endpoint(None, self.get_chunk_list)})
        self._chunker = Chunker()
        self._readers: set[BlobReader] = set()

    async def get_chunk_list(self, context: Context, request: Request) -> Response:
        """Stream the records of the requested ranges, with the same checks as for the blob itself."""
        wanted = await read_body(request, ChunkListRequest)
        region = request.header(REGION_HEADER.encode()) or ""
        reader = await context.registry.open_local(Digest.parse(wanted.digest), region)

        offsets = [0, *chain.from_iterable(wanted.ranges), reader.size_bytes]
        if any(second < first for first, second in pairwise(offsets)):
            reader.close()
            raise MalformedRequest("the ranges must be in order, and within the blob")
        if len(self._readers) >= MAX_LISTS:
            reader.close()
            raise Overloaded(f"{MAX_LISTS} chunk lists are already being computed. Fetch the whole blob.")

        self._readers.add(reader)
        headers = ((b"content-type", b"application/octet-stream"),)
        return Response(200, headers, stream=partial(self._send, reader, wanted), close=partial(self._close, reader))

    async def _send(self, reader: BlobReader, wanted: ChunkListRequest, request: Request) -> None:
        for start, stop in wanted.ranges:
            async for records in self._chunker.list_chunks(reader, range(start, stop), wanted.average_bytes):
                await request.send_body(records, more=True)
        await request.send_body(b"", more=False)

    def _close(self, reader: BlobReader) -> None:
        self._readers.discard(reader)
        reader.close()
