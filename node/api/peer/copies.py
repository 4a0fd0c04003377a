"""The peer API routes that make copies at this member. Each response is one JSON line for each report."""

from contextlib import aclosing
from functools import partial

import msgspec

from node.api.oci.context import Context
from node.api.oci.routes import Endpoint, Route
from node.api.peer.routes import read_body
from node.cluster.keeping import SENT_BATCH_PATH, keep, keep_reports, store_batch
from node.cluster.this_member import ThisMember
from node.http.request import Request
from node.http.response import Response, json_response
from replication.copies.messages import KeepRequest, KeepResponse
from replication.copies.targets import Reports
from replication.stores import DownloadStore


def copy_routes(this_member: ThisMember, downloads: DownloadStore) -> dict[bytes, Route]:
    """Return the routes by path."""

    async def post_keep(context: Context, request: Request) -> Response:
        return await _respond(keep_reports(this_member, await read_body(request, KeepRequest)))

    async def post_batch(context: Context, request: Request) -> Response:
        return await _respond(store_batch(this_member, downloads, request.chunks()))

    return {
        keep.path.encode(): Route("keep", {"POST": Endpoint(None, post_keep)}),
        SENT_BATCH_PATH.encode(): Route("sent_batch", {"POST": Endpoint(None, post_batch)}),
    }


async def _respond(reports: Reports) -> Response:
    first = await anext(reports)
    if first.is_last:
        await reports.aclose()
        return json_response(first)
    return Response(200, ((b"content-type", b"application/x-ndjson"),), stream=partial(_stream, first, reports))


async def _stream(report: KeepResponse, reports: Reports, request: Request) -> None:
    async with aclosing(reports):
        while True:
            await request.send_body(msgspec.json.encode(report) + b"\n", more=not report.is_last)
            if report.is_last:
                return
            report = await anext(reports)
