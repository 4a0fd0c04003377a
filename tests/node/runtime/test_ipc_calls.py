"""Typed calls: arguments, results and errors arrive with their declared types."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from consensus.errors import InvalidCommand
from consensus.model.names import Digest
from node.runtime.ipc import IpcClient
from node.runtime.ipc_calls import ipc_call, ipc_stream, serve_calls
from tests.support.waiting import TIMEOUT_SECONDS

DIGEST = Digest("sha256", "a" * 64)


class Service:
    """A service with one call and one stream, which both fail for some arguments."""

    @ipc_call(raises=[LookupError])
    async def pick(self, digests: list[Digest], position: int) -> Digest:
        return digests[position]

    @ipc_stream()
    async def invert(self, numbers: list[int]) -> AsyncGenerator[float]:
        for number in numbers:
            yield 1 / number


@asynccontextmanager
async def connected(directory: Path) -> AsyncIterator[IpcClient]:
    client = IpcClient(directory / "s")
    async with serve_calls(Service(), directory / "s"):
        yield client
        await client.close()


async def test_result_has_its_declared_type(tmp_path: Path) -> None:
    async with connected(tmp_path) as client:
        assert await Service.pick.request([DIGEST], position=0).send(client, TIMEOUT_SECONDS) == DIGEST


async def test_error_arrives_as_its_nearest_declared_class(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with connected(tmp_path) as client:
        with pytest.raises(LookupError, match="out of range") as raised:
            await Service.pick.request([], 0).send(client, TIMEOUT_SECONDS)
    assert raised.type is LookupError
    assert not caplog.messages


async def test_undeclared_error_ends_a_stream_and_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with connected(tmp_path) as client:
        results = Service.invert.request([2, 0]).send(client)
        assert await anext(results) == 0.5
        with pytest.raises(ConnectionError, match="ZeroDivisionError"):
            await anext(results)
    assert caplog.messages == ["rpc_failed"]


async def test_both_mypy_and_the_server_reject_a_wrong_argument(tmp_path: Path) -> None:
    async with connected(tmp_path) as client:
        with pytest.raises(InvalidCommand, match="Expected `int`"):
            await Service.pick.request([], "first").send(client, TIMEOUT_SECONDS)  # type: ignore[arg-type]
        with pytest.raises(InvalidCommand, match="Expected `array`"):
            await anext(Service.invert.request(1).send(client))  # type: ignore[arg-type]
