"""The peer API route that sends several small blobs in one response (see `replication.fetch.batches`)."""

from contextlib import closing, suppress
from functools import partial

from consensus.model.names import Digest
from node.api.oci.context import Context
from node.api.oci.routes import Endpoint, Route
from node.api.peer.routes import read_body
from node.cluster.traffic import count_sent
from node.errors import RegionDenied
from node.http.errors import Overloaded
from node.http.request import Request
from node.http.response import Response
from replication.peers.messages import (
    BLOB_OMITTED,
    BLOB_SENT,
    REGION_HEADER,
    BatchedBlob,
    BlobBatchRequest,
)
from replication.stores import StoreError


async def get_blob_batch(context: Context, request: Request) -> Response:
    """Send the requested blobs in order, with the same checks as for a single blob."""
    batch = await read_body(request, BlobBatchRequest)
    blobs = [(Digest.parse(blob.digest), blob) for blob in batch.blobs]
    return Response(200, ((b"content-type", b"application/octet-stream"),), stream=partial(_send_blobs, context, blobs))


async def _send_blobs(context: Context, blobs: list[tuple[Digest, BatchedBlob]], request: Request) -> None:
    region = request.header(REGION_HEADER.encode()) or ""
    for digest, blob in blobs:
        content = await _read_blob(context, digest, blob.size_bytes, region)
        body = BLOB_OMITTED if content is None else BLOB_SENT + content
        await request.send({"type": "http.response.body", "body": body, "more_body": True})
        if content:
            request.bytes_out += len(content)
            count_sent(blob.reason, len(content), digest)
    await request.send({"type": "http.response.body"})


async def _read_blob(context: Context, digest: Digest, size_bytes: int, region: str) -> bytes | None:
    """Return the blob's content, or None if it is missing, unreadable, of another size, or denied in the region."""
    with (
        suppress(StoreError, RegionDenied, Overloaded),
        closing(await context.registry.open_local(digest, region)) as reader,
    ):
        return await reader.read(0, size_bytes) if reader.size_bytes == size_bytes else None
    return None


BLOB_BATCH = Route("peer_blob_batch", {"POST": Endpoint(None, get_blob_batch)})
