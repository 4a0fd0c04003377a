"""The isolation of a member while it serves a request of the peer API."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

from consensus.transport.faults import CUT
from node.features.operations.faults.hooks import with_faults
from node.http.request import PEER_CONNECTION
from tests.support.virtual_time import on_virtual_time


@on_virtual_time
async def test_request_in_progress_is_aborted_within_a_second() -> None:
    delays, connection = {"us": 0.0}, Mock(certificate={"subject": [[("commonName", "us")]]})

    async def transfer(*_: object) -> None:
        await asyncio.sleep(5)
        connection.abort.assert_not_called()
        delays["us"] = CUT
        await asyncio.sleep(1)

    scope = {"path": "/meridian/peer/v1/blobs/a", "headers": [], PEER_CONNECTION: connection}
    await with_faults(transfer, delays.__getitem__)(scope, AsyncMock(), AsyncMock())
    connection.abort.assert_called()
