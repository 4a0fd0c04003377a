"""The peer API's JSON routes, which are built from the declarations of the calls (see `node.cluster.calls`)."""

from collections.abc import Iterable
from typing import Any

import msgspec

from consensus.errors import DECODE_ERRORS
from node.api.oci.context import Context
from node.api.oci.routes import Endpoint, Route
from node.cluster.calls import MemberReply, PeerCall
from node.errors import ContentTooLarge
from node.http.errors import MalformedRequest
from node.http.request import Request
from node.http.response import Response, json_response
from node.schemas.replication import MAX_BODY_BYTES


def peer_routes[S](calls: Iterable[PeerCall[S, Any, Any]], service: S) -> dict[bytes, Route]:
    """Return a route for each call, keyed by path. Each handler gets `service` as its first argument."""
    return {call.path.encode(): _route(call, service) for call in calls}


def _route[S, Q: msgspec.Struct, R: MemberReply](call: PeerCall[S, Q, R], service: S) -> Route:
    async def post(context: Context, request: Request) -> Response:
        body = await read_body(request, call.request_type)
        return json_response(await call.handler(service, body))

    return Route(call.handler.__name__, {"POST": Endpoint(None, post)})


async def read_body[B: msgspec.Struct](request: Request, body_type: type[B]) -> B:
    """Decode the JSON request body. Raises MalformedRequest, ContentTooLarge and ClientClosedRequest."""
    body = bytearray()
    async for chunk in request.chunks():
        body += chunk
        if len(body) > MAX_BODY_BYTES:
            raise ContentTooLarge("a peer API request", MAX_BODY_BYTES)
    try:
        return msgspec.json.decode(body, type=body_type)
    except DECODE_ERRORS as error:
        raise MalformedRequest(f"the request body is not a valid {body_type.__name__}: {error}") from error
