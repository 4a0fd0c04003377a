"""RPC between a node's gateways and its metadata server, using msgpack over `node.runtime.ipc`.

A request is `[name, arguments...]` and a response is `[status, value]`. Errors are encoded in the status; exceptions
are not serialized. An interrupted call raises LogUnavailable and may or may not have taken effect. This module never
retries a call. `consensus.proposer` does that, with the same request id.
"""

from __future__ import annotations

import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import astuple, dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any, Protocol

import msgpack
import msgspec

from consensus.errors import InvalidCommand, LogFull, LogPartitioned, LogUnavailable, MembershipRefused
from consensus.log.port import LogStatus
from consensus.model.members import Membership
from consensus.state.codec import decode_command, decode_result, encode_command, encode_result
from consensus.state.commands import SYSTEM, Actor, Command, CommandResult
from node.metadata.progress import HEARTBEAT_SECONDS, Progress
from node.runtime.ipc import IpcClient, serve_ipc
from node.schemas.leases import LeaseReport

MAX_IN_FLIGHT = 1024
CALL_TIMEOUT_SECONDS = 5.0
STATUS_TIMEOUT_SECONDS = 1.0
STOP_SECONDS = 3.0

RpcMethod = Callable[..., Awaitable[Any]]
TransferLeadership = Callable[[str], Awaitable[None]]
ChangeMembership = Callable[[Membership], Awaitable[int]]

log = logging.getLogger(__name__)


class RpcStatus(StrEnum):
    """The status code of an RPC response."""

    OK = "ok"
    FULL = "full"
    UNAVAILABLE = "unavailable"
    PARTITIONED = "partitioned"
    INVALID = "invalid"
    REFUSED = "refused"


@dataclass(frozen=True, slots=True)
class MetadataStatus:
    """The status of the metadata server.

    `applied` is the last applied log index, `commit` the last committed index, and `first` the first index that has not
    been compacted. `leader` is the leader of `term`, or None while it is unknown. `caught_up` is true if the server has
    recently confirmed that it has applied every write acknowledged by any node. `joining` and `problem` are as in
    `LogStatus`. `unhealthy` is the reason why DNS should not send clients to this node, or "".
    """

    pid: int
    applied: int
    commit: int
    first: int
    term: int
    leader: str | None
    caught_up: bool
    joining: str = ""
    unhealthy: str = ""
    problem: str = ""


class MetadataBackend(Protocol):
    """The operations that the RPC server exposes, implemented by a front end to the replica."""

    @property
    def applied(self) -> int:
        """The index of the last applied log entry."""

    @property
    def status(self) -> LogStatus:
        """The current status of the log."""

    @property
    def caught_up(self) -> bool:
        """Whether the server has recently confirmed that it has applied every acknowledged write."""

    def check_health(self) -> str:
        """Return the reason why DNS should not send clients to this node, or ""."""

    async def register(self, name: str) -> int:
        """Register a new client session and return its proposer id."""

    async def propose(
        self, proposer: int, sequence: int, acknowledged: int, command: Command, actor: Actor = SYSTEM
    ) -> CommandResult:
        """Commit and apply `command` at most once per proposer and sequence number, and return its outcome."""

    async def sync(self) -> int:
        """Wait until every write acknowledged before this call is applied, and return the read index."""

    async def next_progress(self, seen: Progress | None) -> Progress:
        """Return the progress as soon as it differs from `seen`, or after HEARTBEAT_SECONDS."""

    async def wait_stable(self, index: int) -> None:
        """Wait until reads on every member reflect the log up to `index`."""


class _Dispatcher:
    def __init__(
        self,
        backend: MetadataBackend,
        leases: Callable[[], LeaseReport] | None,
        transfer_leadership: TransferLeadership | None,
        change_membership: ChangeMembership | None = None,
    ) -> None:
        self._change_membership = change_membership
        self._backend = backend
        self._leases = leases
        self._in_flight = 0
        self._methods: dict[str, RpcMethod] = {
            "Register": self._register,
            "Propose": self._propose,
            "Sync": self._sync,
            "Status": self._status,
            "NextProgress": self._next_progress,
            "WaitStable": self._wait_stable,
            "Leases": self._report_leases,
            "TransferLeadership": transfer_leadership or _reject_transfer,
            "ChangeMembership": self._change_members,
        }

    async def handle(self, request: bytes) -> bytes:
        if self._in_flight >= MAX_IN_FLIGHT:
            return pack((RpcStatus.UNAVAILABLE, f"the metadata server is busy: {MAX_IN_FLIGHT} calls are in flight"))
        self._in_flight += 1
        try:
            return pack((RpcStatus.OK, await self._call(*unpack(request))))
        except LogFull as error:
            return pack((RpcStatus.FULL, str(error)))
        except LogPartitioned as error:
            return pack((RpcStatus.PARTITIONED, str(error)))
        except LogUnavailable as error:
            return pack((RpcStatus.UNAVAILABLE, str(error)))
        except MembershipRefused as error:
            return pack((RpcStatus.REFUSED, str(error)))
        except (InvalidCommand, TypeError) as error:
            return pack((RpcStatus.INVALID, str(error)))
        except Exception as error:
            log.exception("rpc_failed")
            return pack((RpcStatus.UNAVAILABLE, f"internal error in the metadata server: {error!r}"))
        finally:
            self._in_flight -= 1

    def _call(self, name: str, *arguments: object) -> Awaitable[Any]:
        if name not in self._methods:
            raise InvalidCommand(f"unknown RPC method {name!r:.40}")
        return self._methods[name](*arguments)

    async def _register(self, name: str) -> int:
        return await self._backend.register(name)

    async def _propose(
        self, proposer: int, sequence: int, acknowledged: int, command: bytes, actor_fields: dict[str, object]
    ) -> bytes:
        actor = msgspec.convert(actor_fields, Actor)
        result = await self._backend.propose(proposer, sequence, acknowledged, decode_command(command), actor)
        return encode_result(result)

    async def _sync(self) -> int:
        return await self._backend.sync()

    async def _next_progress(self, seen: object) -> object:
        progress = await self._backend.next_progress(msgspec.convert(seen, Progress | None))
        return msgspec.to_builtins(progress)

    async def _wait_stable(self, index: int) -> None:
        await self._backend.wait_stable(index)

    async def _change_members(self, membership: bytes) -> None:
        if self._change_membership is None:
            raise MembershipRefused("this node is not a member of a cluster")
        await self._change_membership(Membership.decode(membership))
        with suppress(LogUnavailable):  # The change is committed. If it removed this node, the node never applies it.
            await self._backend.sync()

    async def _status(self) -> tuple[object, ...]:
        log_status = self._backend.status
        status = MetadataStatus(
            pid=os.getpid(),
            applied=self._backend.applied,
            commit=log_status.commit,
            first=log_status.first_index,
            term=log_status.term,
            leader=log_status.leader,
            caught_up=self._backend.caught_up,
            joining=log_status.joining,
            problem=log_status.problem,
            unhealthy=self._backend.check_health(),
        )
        return astuple(status)

    async def _report_leases(self) -> dict[str, Any] | None:
        return msgspec.to_builtins(self._leases()) if self._leases else None


async def _reject_transfer(_: str) -> None:
    raise LogUnavailable("cannot transfer leadership: this node is not a member of a cluster")


@asynccontextmanager
async def serve_metadata(
    backend: MetadataBackend,
    socket: Path,
    leases: Callable[[], LeaseReport] | None = None,
    transfer_leadership: TransferLeadership | None = None,
    change_membership: ChangeMembership | None = None,
) -> AsyncIterator[None]:
    """Serve RPCs from the gateways for the duration of the block.

    Calls that are in flight when the block exits get STOP_SECONDS to finish. On a cluster member, `leases` returns the
    lease report, `transfer_leadership` makes the named member the leader, and `change_membership` proposes a change.

    Raises:
        OSError: the socket could not be bound.
    """
    dispatcher = _Dispatcher(backend, leases, transfer_leadership, change_membership)
    async with serve_ipc(dispatcher.handle, socket, stop_seconds=STOP_SECONDS):
        yield


class MetadataClient:
    """A client for the metadata server. It implements `consensus.proposer.ProposalChannel` and reconnects."""

    def __init__(self, socket: Path, *, call_seconds: float = CALL_TIMEOUT_SECONDS) -> None:
        self._call_seconds = call_seconds
        self._ipc = IpcClient(socket)

    async def register(self, name: str) -> int:
        """Register a new client session and return its proposer id."""
        return int(await self._call("Register", name))

    async def propose(
        self, proposer: int, sequence: int, acknowledged: int, command: Command, actor: Actor = SYSTEM
    ) -> CommandResult:
        """Commit and apply `command` at most once per proposer and sequence number, and return its outcome."""
        response = await self._call(
            "Propose", proposer, sequence, acknowledged, encode_command(command), msgspec.to_builtins(actor)
        )
        try:
            return decode_result(response)
        except InvalidCommand as error:
            raise LogUnavailable(f"cannot decode the metadata server's response: {error}") from error

    async def sync(self) -> int:
        """Wait until every write acknowledged before this call is applied, and return the read index.

        Raises:
            LogUnavailable: the read index could not be obtained.
        """
        return int(await self._call("Sync"))

    async def status(self) -> MetadataStatus:
        """Return the status of the metadata server.

        Raises:
            LogUnavailable: there was no response within STATUS_TIMEOUT_SECONDS.
        """
        return MetadataStatus(*await self._call("Status", seconds=STATUS_TIMEOUT_SECONDS))

    async def next_progress(self, seen: Progress | None) -> Progress:
        """Return the progress as soon as it differs from `seen`, or after HEARTBEAT_SECONDS.

        Raises:
            LogUnavailable: the server is stopping, or did not respond.
            InvalidCommand: the server is of a release without this call.
        """
        seconds = HEARTBEAT_SECONDS + STATUS_TIMEOUT_SECONDS
        progress = await self._call("NextProgress", msgspec.to_builtins(seen), seconds=seconds)
        return msgspec.convert(progress, Progress)

    async def wait_stable(self, index: int) -> None:
        """Wait until reads on every member reflect the log up to `index`.

        Raises:
            LogUnavailable: that did not happen in time.
        """
        await self._call("WaitStable", index)

    async def leases(self) -> LeaseReport | None:
        """Return the node's lease report, or None on a standalone node.

        Raises:
            LogUnavailable: there was no response within STATUS_TIMEOUT_SECONDS.
        """
        report = await self._call("Leases", seconds=STATUS_TIMEOUT_SECONDS)
        return None if report is None else msgspec.convert(report, LeaseReport)

    async def move_leader(self, member: str) -> None:
        """Transfer leadership to `member`, and return once it is the leader.

        Raises:
            LogUnavailable: `member` did not become the leader in time.
        """
        await self._call("TransferLeadership", member)

    async def change_membership(self, membership: Membership) -> None:
        """Propose the next version of the membership, and return once it is committed.

        Raises:
            MembershipRefused: the change is invalid or unsafe.
            LogUnavailable: the change may or may not have been made.
        """
        await self._call("ChangeMembership", membership.encode())

    async def close(self) -> None:
        """Close the connection. Calls that are in flight fail with LogUnavailable."""
        await self._ipc.close()

    async def _call(self, name: str, *arguments: object, seconds: float | None = None) -> Any:
        timeout = seconds or self._call_seconds
        try:
            status, value = unpack(await self._ipc.call(pack((name, *arguments)), timeout))
        except TimeoutError as error:
            raise LogUnavailable(f"no response from the metadata server within {timeout:g} s") from error
        except (OSError, InvalidCommand, ValueError) as error:
            raise LogUnavailable(f"no response from the metadata server: {error}") from error
        match status:
            case RpcStatus.OK:
                return value
            case RpcStatus.FULL:
                raise LogFull(value)
            case RpcStatus.PARTITIONED:
                raise LogPartitioned(value)
            case RpcStatus.REFUSED:
                raise MembershipRefused(value)
            case RpcStatus.INVALID:
                raise InvalidCommand(value)
            case _:
                raise LogUnavailable(value)


def pack(values: object) -> bytes:
    """Encode `values` as a msgpack message."""
    packed: bytes = msgpack.packb(values, use_bin_type=True)
    return packed


def unpack(message: bytes) -> tuple[Any, ...]:
    """Decode a message that `pack` encoded from a tuple.

    Raises:
        InvalidCommand: the message is not valid msgpack, or is not an array.
    """
    try:
        values = msgpack.unpackb(message, use_list=False, raw=False)
    except (ValueError, msgpack.UnpackException) as error:
        raise InvalidCommand(f"the RPC message is not valid msgpack: {error}") from error
    if not isinstance(values, tuple):
        raise InvalidCommand("the RPC message is not a list of arguments")
    return values
