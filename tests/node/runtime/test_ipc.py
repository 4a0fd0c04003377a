"""IPC between two processes. No call waits past its deadline, even if the other process dies or stalls."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

import pytest

from consensus.system import clock
from node.runtime.ipc import _HEADER, MAX_MESSAGE_BYTES, STREAM_WINDOW, IpcClient, _Kind, serve_ipc
from tests.support.http_server import on_uvloop
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

SERVER_SCRIPT = """
import asyncio, pathlib, sys, uvloop
from node.runtime.ipc import serve_ipc

async def main():
    calls = []
    async def answer(request):
        calls.append(request[:1])
        return b"".join(calls)
    async def stream(request):
        yield request
        await asyncio.Future()
    async with serve_ipc(answer, pathlib.Path(sys.argv[1]), stop_seconds=0, stream_handler=stream):
        await asyncio.sleep(600)

uvloop.run(main())
"""


@asynccontextmanager
async def server_process(path: Path) -> AsyncIterator[asyncio.subprocess.Process]:
    """Start a server process that responds with the first byte of every request that it has handled."""
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", SERVER_SCRIPT, path)
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


@asynccontextmanager
async def ipc_client(path: Path) -> AsyncIterator[IpcClient]:
    client = IpcClient(path)
    try:
        yield client
    finally:
        await client.close()


@on_uvloop
async def test_responses_match_their_calls_in_any_order(tmp_path: Path) -> None:
    async def echo(request: bytes) -> bytes:
        await asyncio.sleep(request[0] % 7 / 1000)
        return request

    requests = [bytes([number]) * (1 + 4000 * number) for number in range(200)]
    async with serve_ipc(echo, tmp_path / "s", stop_seconds=0), ipc_client(tmp_path / "s") as client:
        assert await asyncio.gather(*(client.call(request, 60) for request in requests)) == requests


@on_uvloop
async def test_server_death_fails_calls_and_a_new_server_reuses_the_path(tmp_path: Path) -> None:
    async with ipc_client(tmp_path / "s") as client:
        for _ in range(2):
            async with server_process(tmp_path / "s") as process:
                assert await client.call(b"a", 60) == b"a"
                process.send_signal(signal.SIGSTOP)
                calls = [asyncio.create_task(client.call(b"b" * 200_000, 60)) for _ in range(10)]
                await asyncio.sleep(0)  # Let the calls start on the existing connection.
            for call in calls:
                with pytest.raises(ConnectionError):
                    await call


@on_uvloop
async def test_calls_to_a_stalled_server_neither_pile_up_nor_run_late(tmp_path: Path) -> None:
    async with ipc_client(tmp_path / "s") as client, server_process(tmp_path / "s") as process:
        await client.call(b"a", 60)
        process.send_signal(signal.SIGSTOP)
        await asyncio.to_thread(os.waitid, os.P_PID, process.pid, os.WSTOPPED | os.WNOWAIT)
        late = await asyncio.gather(*(client.call(b"b" * 100_000, 0.2) for _ in range(200)), return_exceptions=True)
        assert {type(each) for each in late} == {TimeoutError}
        assert client._connection
        assert client._connection._writer.transport.get_write_buffer_size() < 300_000
        # The event loop's timers can fire early, so wait until every deadline has certainly passed.
        last_deadline = clock.monotonic() + 0.2
        await until(lambda: clock.monotonic() > last_deadline)
        process.send_signal(signal.SIGCONT)
        assert await client.call(b"c", 60) == b"ac"


@pytest.mark.parametrize("reason", ["deadline passed", "client disconnected"])
@on_uvloop
async def test_abandoned_call_is_cancelled_on_the_server(tmp_path: Path, reason: str) -> None:
    started, ended = asyncio.Event(), asyncio.Event()

    async def never(_: bytes) -> bytes:
        started.set()
        try:
            return await asyncio.Future()
        finally:
            ended.set()

    async with serve_ipc(never, tmp_path / "s", stop_seconds=0), ipc_client(tmp_path / "s") as client:
        if reason == "client disconnected":
            call = asyncio.create_task(client.call(b"", 3600))
            await started.wait()
            await client.close()
            with pytest.raises(ConnectionError):
                await call
        while not started.is_set():
            with pytest.raises(TimeoutError):
                await client.call(b"", 0.1)
        await until(ended.is_set)


@on_uvloop
async def test_stopping_server_finishes_calls_and_new_calls_wait_for_the_next(tmp_path: Path) -> None:
    started, release = asyncio.Event(), asyncio.Event()

    async def slow_echo(request: bytes) -> bytes:
        started.set()
        await release.wait()
        return request

    async def later() -> bytes:
        await until(lambda: client._connection is not None and not client._connection.accepts_calls())
        release.set()
        return await client.call(b"next", 60)

    async with ipc_client(tmp_path / "s") as client:
        async with serve_ipc(slow_echo, tmp_path / "s", stop_seconds=60):
            calls = asyncio.gather(client.call(b"last", 60), later())
            await started.wait()
        async with serve_ipc(slow_echo, tmp_path / "s", stop_seconds=0):
            assert list(await calls) == [b"last", b"next"]


class CountingServer:
    """Handlers that echo a call, and stream as many numbers as the request says."""

    def __init__(self) -> None:
        self.produced = 0
        self.open_streams = 0

    async def call(self, request: bytes) -> bytes:
        if request == b"raise":
            raise ValueError(request)
        return bytes(MAX_MESSAGE_BYTES + 1) if request == b"oversize" else request

    async def stream(self, request: bytes) -> AsyncGenerator[bytes]:
        self.open_streams += 1
        try:
            for number in range(int(request) if request.isdigit() else 1):
                self.produced += 1
                yield b"%d" % number
            if request == b"hang":
                await asyncio.Future()
            if not request.isdigit():
                yield await self.call(request)
        finally:
            self.open_streams -= 1


@asynccontextmanager
async def counting_server(directory: Path) -> AsyncIterator[tuple[CountingServer, IpcClient]]:
    server, path = CountingServer(), directory / "s"
    async with serve_ipc(server.call, path, stop_seconds=0, stream_handler=server.stream), ipc_client(path) as client:
        yield server, client


@on_uvloop
async def test_concurrent_streams_deliver_every_response_in_order(tmp_path: Path) -> None:
    async def read(request: bytes) -> list[bytes]:
        return [response async for response in client.stream(request)]

    counts = [0, 1, STREAM_WINDOW - 1, STREAM_WINDOW, STREAM_WINDOW + 1, 10 * STREAM_WINDOW]
    async with counting_server(tmp_path) as (_, client):
        results = await asyncio.gather(*(read(b"%d" % count) for count in counts))
        assert results == [[b"%d" % number for number in range(count)] for count in counts]
        assert await read(b"") == [b"0", b""]  # An empty response does not end the stream.


@on_uvloop
async def test_slow_reader_pauses_only_its_own_stream(tmp_path: Path) -> None:
    async with counting_server(tmp_path) as (server, client), aclosing(client.stream(b"1000000")) as responses:
        for windows in (1, 2):
            for _ in range(STREAM_WINDOW):
                await anext(responses)
            assert await client.call(b"other", 60) == b"other"
            assert server.produced == windows * STREAM_WINDOW


@pytest.mark.parametrize("request_body", [b"hang", b"1000000"], ids=["idle", "paused"])
@pytest.mark.parametrize("reason", ["stream closed", "client disconnected"])
@on_uvloop
async def test_abandoned_stream_is_cancelled_on_the_server(tmp_path: Path, request_body: bytes, reason: str) -> None:
    async with counting_server(tmp_path) as (server, client), aclosing(client.stream(request_body)) as responses:
        await anext(responses)
        assert server.open_streams == 1
        await (responses.aclose() if reason == "stream closed" else client.close())
        await until(lambda: server.open_streams == 0)


@on_uvloop
async def test_timeout_of_a_read_cancels_the_stream(tmp_path: Path) -> None:
    async with counting_server(tmp_path) as (server, client):
        responses = client.stream(b"hang")
        await anext(responses)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(responses), 0.01)
        await until(lambda: server.open_streams == 0)
        assert client._connection
        assert not client._connection._pending


@on_uvloop
async def test_server_death_fails_a_stream_and_the_next_stream_waits_for_a_new_server(tmp_path: Path) -> None:
    async with ipc_client(tmp_path / "s") as client:
        for _ in range(2):
            async with server_process(tmp_path / "s"):
                responses = client.stream(b"a")
                assert await anext(responses) == b"a"
            with pytest.raises(ConnectionError):
                await anext(responses)


@pytest.mark.parametrize("request_body", [b"raise", b"oversize", bytes(MAX_MESSAGE_BYTES + 1)], ids=len)
@on_uvloop
async def test_failure_affects_only_its_own_call_or_stream(tmp_path: Path, request_body: bytes) -> None:
    async with counting_server(tmp_path) as (_, client), aclosing(client.stream(b"100")) as other:
        await anext(other)
        with pytest.raises(OSError, match=r"handler failed|the limit is"):
            await client.call(request_body, 60)
        with pytest.raises(OSError, match=r"handler failed|the limit is"):
            assert not [response async for response in client.stream(request_body)]
        assert len([response async for response in other]) == 99
        assert len(await client.call(bytes(MAX_MESSAGE_BYTES), 60)) == MAX_MESSAGE_BYTES


@on_uvloop
async def test_call_that_does_not_wait_fails_while_another_waits_for_the_server(tmp_path: Path) -> None:
    async with ipc_client(tmp_path / "s") as client:
        waiting = asyncio.create_task(client.call(b"a", 60))
        await asyncio.sleep(0)
        with pytest.raises(FileNotFoundError):
            await client.call(b"b", 60, wait_for_server=False)
        with pytest.raises(FileNotFoundError):
            await anext(client.stream(b"1", wait_for_server=False))
        async with counting_server(tmp_path):
            assert await waiting == b"a"


@on_uvloop
async def test_oversized_frame_closes_only_its_connection(tmp_path: Path) -> None:
    async with counting_server(tmp_path) as (_, client):
        assert await client.call(b"a", 60) == b"a"
        reader, writer = await asyncio.open_unix_connection(tmp_path / "s")
        writer.write(_HEADER.pack(MAX_MESSAGE_BYTES + 1, _Kind.CALL, 1, 0.0))
        assert await reader.read() == b""
        writer.close()
        assert await client.call(b"b", 60) == b"b"
