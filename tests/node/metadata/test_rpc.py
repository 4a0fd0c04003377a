"""The RPC between the gateways and the metadata server."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path

import msgpack
import pytest

from consensus.errors import InvalidCommand, LogFull, LogPartitioned, LogUnavailable
from consensus.log.port import LogStatus
from consensus.log.standalone import StandaloneLog
from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.proposer import Proposer
from consensus.replica import Replica
from consensus.state.commands.base import SYSTEM, Actor, Command, CommandResult, ResultReason, ResultStatus, SourceTime
from consensus.state.commands.blobs import DeleteBlob, RecordBlobs
from consensus.state.commands.cluster import RegisterProposer
from consensus.state.commands.codec import encode_command
from consensus.state.machine import StateMachine
from node.metadata import rpc
from node.metadata.progress import LeaderStatus, Progress
from node.metadata.rpc import MetadataClient, MetadataStatus, serve_metadata
from node.metadata.service import MetadataService
from node.runtime.ipc import MAX_MESSAGE_BYTES, IpcClient
from tests.support.http_server import on_uvloop

NAME = RepositoryName("team/app")
DIGEST = Digest("sha256", "a" * 64)
COMMAND = DeleteBlob(NAME, DIGEST)
RECORD = RecordBlobs(NAME, StoreId("0" * 32), ())
RESULT = CommandResult(ResultStatus.REJECTED, 7, 5, ResultReason.BLOB_IN_USE, (DIGEST,), created=True)


@pytest.fixture(autouse=True)
def long_status_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep status calls from timing out on a busy machine."""
    monkeypatch.setattr(rpc, "STATUS_TIMEOUT_SECONDS", 60.0)


@dataclass
class FakeBackend:
    """A fake metadata backend whose results the test chooses."""

    respond: Callable[[], Awaitable[CommandResult]]
    calls: list[tuple[int, int, int, Command, Actor]] = field(default_factory=list)
    applied: int = 41
    caught_up: bool = True
    status: LogStatus = field(default_factory=lambda: LogStatus(1, "standalone", True, 3, 42))

    def check_health(self) -> str:
        return "recovering"

    async def register(self, name: str) -> int:
        return len(name)

    async def propose(
        self, proposer: int, sequence: int, acknowledged: int, command: Command, actor: Actor = SYSTEM
    ) -> CommandResult:
        self.calls.append((proposer, sequence, acknowledged, command, actor))
        return await self.respond()

    async def sync(self) -> int:
        return 42

    async def next_progress(self, seen: Progress | None, *, resources_only: bool = False) -> Progress:
        return Progress(self.applied, LeaderStatus())

    async def wait_stable(self, index: int) -> None:
        pass


async def raw_call(socket: Path, request: bytes) -> bytes:
    client = IpcClient(socket)
    try:
        return await client.call(request, 30)
    finally:
        await client.close()


async def respond_immediately() -> CommandResult:
    return RESULT


@asynccontextmanager
async def connected_client(socket: Path) -> AsyncIterator[MetadataClient]:
    # A busy machine takes seconds to send a thousand calls, and none of them may time out meanwhile.
    client = MetadataClient(socket, call_seconds=60)
    try:
        async with asyncio.timeout(60):
            yield client
    finally:
        await client.close()


@on_uvloop
async def test_each_call_returns_the_result_of_the_backend(tmp_path: Path) -> None:
    metadata = FakeBackend(respond_immediately)
    async with serve_metadata(metadata, tmp_path / "s"), connected_client(tmp_path / "s") as client:
        assert await client.register("abc") == 3
        actor = Actor("alice", "192.0.2.1", source_time=SourceTime(1, "created"))
        assert await client.propose(1, 2, 1, COMMAND, actor) == RESULT
        assert metadata.calls == [(1, 2, 1, COMMAND, actor)]
        assert await client.sync() == 42
        status = await client.status()
        assert status == MetadataStatus(
            status.pid,
            applied=41,
            commit=42,
            first=3,
            term=1,
            leader="standalone",
            caught_up=True,
            unhealthy="recovering",
        )


@pytest.mark.parametrize("name", ["a%20b", "a?b#c", "a:b;c", "a b&c=d", "ä\udcff", "a\\b"])
@on_uvloop
async def test_socket_directory_may_contain_special_characters(tmp_path: Path, name: str) -> None:
    (tmp_path / name).mkdir()
    socket = tmp_path / name / "s"
    async with serve_metadata(FakeBackend(respond_immediately), socket), connected_client(socket) as client:
        assert await client.register("abc") == 3
        assert socket.is_socket()


@pytest.mark.parametrize(
    "error", [LogFull("full"), LogUnavailable("down"), LogPartitioned("no quorum"), InvalidCommand("bad")]
)
@on_uvloop
async def test_backend_errors_keep_their_type_and_message(tmp_path: Path, error: Exception) -> None:
    async def fail() -> CommandResult:
        raise error

    async with serve_metadata(FakeBackend(fail), tmp_path / "s"), connected_client(tmp_path / "s") as client:
        with pytest.raises(type(error), match=str(error)):
            await client.propose(1, 2, 1, COMMAND)


@on_uvloop
async def test_call_waits_for_the_server_to_start(tmp_path: Path) -> None:
    async with connected_client(tmp_path / "s") as client:
        call = asyncio.create_task(client.sync())
        await asyncio.sleep(0.2)
        assert not call.done()
        async with serve_metadata(FakeBackend(respond_immediately), tmp_path / "s"):
            assert await call == 42


@on_uvloop
async def test_status_call_without_a_server_fails_after_its_own_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rpc, "STATUS_TIMEOUT_SECONDS", 0.05)
    async with connected_client(tmp_path / "s") as client:
        with pytest.raises(LogUnavailable, match=r"no response from the metadata server within 0\.05 s"):
            await client.status()


@on_uvloop
async def test_client_reconnects_to_a_restarted_server(tmp_path: Path) -> None:
    async with connected_client(tmp_path / "s") as client:
        for _ in range(3):
            async with serve_metadata(FakeBackend(respond_immediately), tmp_path / "s"):
                assert await client.sync() == 42


@on_uvloop
async def test_closing_the_client_fails_pending_and_later_calls(tmp_path: Path) -> None:
    stuck = asyncio.Event()

    async def never() -> CommandResult:
        await stuck.wait()
        return RESULT

    async with serve_metadata(FakeBackend(never), tmp_path / "s"):
        client = MetadataClient(tmp_path / "s", call_seconds=3600)
        call = asyncio.create_task(client.propose(1, 2, 1, COMMAND))
        await client.sync()
        await client.close()
        with pytest.raises(LogUnavailable):
            await call
        with pytest.raises(LogUnavailable):
            await client.sync()
        stuck.set()


@on_uvloop
async def test_calls_in_flight_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rpc, "MAX_IN_FLIGHT", 20)
    release = asyncio.Event()

    async def wait() -> CommandResult:
        await release.wait()
        return RESULT

    metadata = FakeBackend(wait)
    async with serve_metadata(metadata, tmp_path / "s"), connected_client(tmp_path / "s") as client:
        too_many = 2 * rpc.MAX_IN_FLIGHT
        calls = [asyncio.create_task(client.propose(1, n, 0, COMMAND)) for n in range(rpc.MAX_IN_FLIGHT + too_many)]
        for rejected in islice(asyncio.as_completed(calls), too_many):
            with pytest.raises(LogUnavailable, match="calls are in flight"):
                await rejected
        release.set()
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        assert outcomes.count(RESULT) == rpc.MAX_IN_FLIGHT


@pytest.mark.parametrize(
    "request_bytes",
    [b"", b"\xc1", *map(msgpack.packb, (7, [], [{}], ["Other"], ["Propose"]))]
    + [msgpack.packb(["Propose", 1, 2, 3, command]) for command in (b"x", 4)],
)
@on_uvloop
async def test_malformed_requests_are_reported_as_invalid(tmp_path: Path, request_bytes: bytes) -> None:
    async with serve_metadata(FakeBackend(respond_immediately), tmp_path / "s"):
        assert msgpack.unpackb(await raw_call(tmp_path / "s", request_bytes))[0] == "invalid"


@on_uvloop
async def test_sync_keeps_the_encoding_that_the_backup_command_of_other_releases_uses(tmp_path: Path) -> None:
    async with serve_metadata(FakeBackend(respond_immediately), tmp_path / "s"):
        assert await raw_call(tmp_path / "s", msgpack.packb(["Sync"])) == msgpack.packb(["ok", 42])


@on_uvloop
async def test_oversized_message_fails_only_its_call(tmp_path: Path) -> None:
    async with (
        serve_metadata(FakeBackend(respond_immediately), tmp_path / "s"),
        connected_client(tmp_path / "s") as client,
    ):
        with pytest.raises(ConnectionError):
            await raw_call(tmp_path / "s", b"a" * (MAX_MESSAGE_BYTES + 1))
        assert await client.sync() == 42


@on_uvloop
async def test_unexpected_backend_error_is_logged_and_returned(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def fail() -> CommandResult:
        raise KeyError

    async with serve_metadata(FakeBackend(fail), tmp_path / "s"), connected_client(tmp_path / "s") as client:
        with pytest.raises(LogUnavailable, match="KeyError"):
            await client.propose(1, 2, 1, COMMAND)
    assert caplog.messages == ["rpc_failed"]


@on_uvloop
async def test_proposer_writes_to_a_real_replica_over_rpc(tmp_path: Path) -> None:
    log = await asyncio.to_thread(StandaloneLog.open, tmp_path / "wal")
    state = StateMachine.open(tmp_path / "state", "c" * 32)
    try:
        async with (
            Replica.open(log, state) as replica,
            serve_metadata(MetadataService(replica), tmp_path / "s"),
            connected_client(tmp_path / "s") as client,
        ):
            proposer = Proposer(client, "gateway-0")
            outcomes = await asyncio.gather(*(proposer.propose(COMMAND) for _ in range(50)))
            assert {outcome.status for outcome in outcomes} == {ResultStatus.NOT_FOUND}
            assert (await client.status()).applied == await client.sync() == 51
    finally:
        await log.close()
        state.close()


def test_commands_fit_into_messages() -> None:
    assert len(encode_command(RegisterProposer("a" * 255))) < MAX_MESSAGE_BYTES
    assert len(encode_command(RECORD)) < MAX_MESSAGE_BYTES
