"""A registry that sends Retry-After (RFC 9110, section 10.2.3) gets no other request in place of the refused one."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from chaos.harness.images import digest_of
from consensus.model.names import Digest, RepositoryName
from node.features.external.client.session import RemoteError
from tests.support.distribution.memory import registry_writer

APP = RepositoryName("app")
IN_A_MINUTE = {"Date": "Sun, 06 Nov 1994 08:49:00 GMT", "Retry-After": "Sun, 06 Nov 1994 08:50:00 GMT"}


async def content() -> AsyncIterator[bytes]:
    yield b"blob"


@pytest.mark.parametrize("status", [429, 503])
@pytest.mark.parametrize("operation", ["mount", "second page"])
async def test_no_other_request_follows(status: int, operation: str) -> None:
    refused = []

    async def handle(request: web.BaseRequest) -> web.Response:
        if not request.query and request.method == "GET":
            return web.json_response({"tags": ["a"]}, headers={"Link": '<?last=a>; rel="next"'})
        refused.append(request.path_qs)
        return web.Response(status=status, headers=IN_A_MINUTE)

    async with RawTestServer(handle) as server, registry_writer(f"127.0.0.1:{server.port}") as writer:
        if operation == "mount":
            request = writer.put_blob(APP, Digest.parse(digest_of(b"blob")), 4, content(), RepositoryName("other"))
        else:
            request = writer.tags(APP)
        with pytest.raises(RemoteError) as raised:
            await request
    assert (raised.value.status, raised.value.retry_seconds, len(refused)) == (status, 60, 1)
