"""The calls from a node's other processes to its metadata server (see `node.runtime.ipc_calls`).

An interrupted call raises LogUnavailable and may or may not have taken effect. This module never retries a call.
`consensus.proposer` does that, with the same request id.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from consensus.errors import (
    HistoryFull,
    InvalidCommand,
    LogBusy,
    LogFull,
    LogPartitioned,
    LogUnavailable,
    MembershipRefused,
)
from consensus.log.port import LogStatus
from consensus.model.members import Membership
from consensus.state.commands.base import SYSTEM, Actor, Command, CommandResult
from consensus.state.commands.codec import decode_command, decode_result, encode_command, encode_result
from consensus.system.timeouts import MAX_DELAY_SECONDS, timeout_in_steps
from node.metadata.progress import HEARTBEAT_SECONDS, Progress
from node.runtime.ipc import IpcClient
from node.runtime.ipc_calls import CallRequest, ipc_call, serve_calls
from node.schemas.leases import LeaseReport

MAX_IN_FLIGHT = 4096  # Far more than `consensus.fairness.queue` admits, so that proposals leave room for reads.
CALL_TIMEOUT_SECONDS = 5.0
STATUS_TIMEOUT_SECONDS = 1.0
STOP_SECONDS = 3.0

TransferLeadership = Callable[[str], Awaitable[None]]
ChangeMembership = Callable[[Membership], Awaitable[int]]
RedirectLink = Callable[[str, str], None]

_LOG_ERRORS = (
    HistoryFull,
    InvalidCommand,
    LogBusy,
    LogFull,
    LogPartitioned,
    LogUnavailable,
    MembershipRefused,
)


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

    async def next_progress(self, seen: Progress | None, *, resources_only: bool = False) -> Progress:
        """Return the progress as soon as it differs from `seen`, or after HEARTBEAT_SECONDS."""

    async def wait_stable(self, index: int) -> None:
        """Wait until reads on every member reflect the log up to `index`."""


class _Service:
    """The server side of the methods of `MetadataClient`."""

    def __init__(
        self,
        backend: MetadataBackend,
        leases: Callable[[], LeaseReport] | None,
        transfer_leadership: TransferLeadership | None,
        change_membership: ChangeMembership | None,
        redirect_link: RedirectLink | None,
    ) -> None:
        self._backend = backend
        self._leases = leases
        self._transfer_leadership = transfer_leadership
        self._change_membership = change_membership
        self._redirect_link = redirect_link

    @ipc_call(raises=_LOG_ERRORS)
    async def register(self, name: str) -> int:
        return await self._backend.register(name)

    @ipc_call(raises=_LOG_ERRORS)
    async def propose(self, proposer: int, sequence: int, acknowledged: int, command: bytes, actor: Actor) -> bytes:
        result = await self._backend.propose(proposer, sequence, acknowledged, decode_command(command), actor)
        return encode_result(result)

    # `meridian backup create` may come from another release than the running node, so this call must not change.
    @ipc_call(raises=_LOG_ERRORS)
    async def sync(self) -> int:
        return await self._backend.sync()

    @ipc_call(raises=_LOG_ERRORS)
    async def next_progress(self, seen: Progress | None, resources_only: bool) -> Progress:  # noqa: FBT001
        return await self._backend.next_progress(seen, resources_only=resources_only)

    @ipc_call(raises=_LOG_ERRORS)
    async def wait_stable(self, index: int) -> None:
        await self._backend.wait_stable(index)

    @ipc_call(raises=_LOG_ERRORS)
    async def transfer_leadership(self, member: str) -> None:
        if self._transfer_leadership is None:
            raise LogUnavailable("cannot transfer leadership: this node is not a member of a cluster")
        await self._transfer_leadership(member)

    @ipc_call(raises=_LOG_ERRORS)
    async def change_membership(self, membership: bytes) -> None:
        if self._change_membership is None:
            raise MembershipRefused("this node is not a member of a cluster")
        await self._change_membership(Membership.decode(membership))
        with suppress(LogUnavailable):  # The change is committed. If it removed this node, the node never applies it.
            await self._backend.sync()

    @ipc_call()
    async def redirect_link(self, member: str, address: str) -> None:
        if self._redirect_link:
            self._redirect_link(member, address)

    @ipc_call(raises=_LOG_ERRORS)
    async def status(self) -> MetadataStatus:
        log_status = self._backend.status
        return MetadataStatus(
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

    @ipc_call()
    async def leases(self) -> LeaseReport | None:
        return self._leases() if self._leases else None


@asynccontextmanager
async def serve_metadata(  # noqa: PLR0913
    backend: MetadataBackend,
    socket: Path,
    *,
    leases: Callable[[], LeaseReport] | None = None,
    transfer_leadership: TransferLeadership | None = None,
    change_membership: ChangeMembership | None = None,
    redirect_link: RedirectLink | None = None,
) -> AsyncIterator[None]:
    """Serve RPCs from the gateways for the duration of the block.

    Calls that are in flight when the block exits get STOP_SECONDS to finish. On a cluster member, `leases` returns the
    lease report, `transfer_leadership` makes the named member the leader, `change_membership` proposes a change, and
    `redirect_link` is `PeerLinks.redirect`.

    Raises:
        OSError: the socket could not be bound.
    """
    service = _Service(backend, leases, transfer_leadership, change_membership, redirect_link)
    async with serve_calls(service, socket, stop_seconds=STOP_SECONDS, max_in_flight=MAX_IN_FLIGHT):
        yield


class MetadataClient:
    """A client for the metadata server. It implements `consensus.proposer.ProposalChannel` and reconnects."""

    def __init__(self, socket: Path, *, call_seconds: float = CALL_TIMEOUT_SECONDS) -> None:
        self._call_seconds = call_seconds
        self._ipc = IpcClient(socket)

    async def register(self, name: str) -> int:
        """Register a new client session and return its proposer id."""
        return await self._send(_Service.register.request(name))

    async def propose(
        self, proposer: int, sequence: int, acknowledged: int, command: Command, actor: Actor = SYSTEM
    ) -> CommandResult:
        """Commit and apply `command` at most once per proposer and sequence number, and return its outcome."""
        request = _Service.propose.request(proposer, sequence, acknowledged, encode_command(command), actor)
        response = await self._send(request)
        try:
            return decode_result(response)
        except InvalidCommand as error:
            raise LogUnavailable(f"cannot decode the metadata server's response: {error}") from error

    async def sync(self) -> int:
        """Wait until every write acknowledged before this call is applied, and return the read index.

        Raises:
            LogUnavailable: the read index could not be obtained.
        """
        return await self._send(_Service.sync.request())

    async def status(self) -> MetadataStatus:
        """Return the status of the metadata server.

        Raises:
            LogUnavailable: there was no response within STATUS_TIMEOUT_SECONDS.
        """
        return await self._check(_Service.status.request())

    async def next_progress(self, seen: Progress | None, *, resources_only: bool = False) -> Progress:
        """Return the progress as soon as it differs from `seen`, or after HEARTBEAT_SECONDS.

        Only a call without `seen` waits for a server to start. Otherwise, the caller would keep relying on the
        leadership that a stopped server has reported.

        Raises:
            LogUnavailable: the server is stopping, or did not respond.
        """
        request = _Service.next_progress.request(seen, resources_only)
        return await self._check(request, after_seconds=HEARTBEAT_SECONDS, wait_for_server=seen is None)

    async def wait_stable(self, index: int) -> None:
        """Wait until reads on every member reflect the log up to `index`.

        Raises:
            LogUnavailable: that did not happen in time.
        """
        await self._send(_Service.wait_stable.request(index))

    async def leases(self) -> LeaseReport | None:
        """Return the node's lease report, or None on a standalone node.

        Raises:
            LogUnavailable: there was no response within STATUS_TIMEOUT_SECONDS.
        """
        return await self._check(_Service.leases.request())

    async def move_leader(self, member: str) -> None:
        """Transfer leadership to `member`, and return once it is the leader.

        Raises:
            LogUnavailable: `member` did not become the leader in time.
        """
        await self._send(_Service.transfer_leadership.request(member))

    async def change_membership(self, membership: Membership) -> None:
        """Propose the next version of the membership, and return once it is committed.

        Raises:
            MembershipRefused: the change is invalid or unsafe.
            LogUnavailable: the change may or may not have been made.
        """
        await self._send(_Service.change_membership.request(membership.encode()))

    async def redirect_link(self, member: str, address: str) -> None:
        """Reach a member that has moved at another Raft address for a while. Raises LogUnavailable."""
        await self._send(_Service.redirect_link.request(member, address), seconds=STATUS_TIMEOUT_SECONDS)

    async def close(self) -> None:
        """Close the connection. Calls that are in flight fail with LogUnavailable."""
        await self._ipc.close()

    async def _check[R](self, request: CallRequest[R], *, after_seconds: float = 0, wait_for_server: bool = True) -> R:
        """Make a call whose timeout marks the server as failed. A delay of the caller therefore does not count."""
        seconds = after_seconds + STATUS_TIMEOUT_SECONDS
        try:
            async with timeout_in_steps(STATUS_TIMEOUT_SECONDS, after_seconds=after_seconds):
                return await self._send(request, seconds=seconds + MAX_DELAY_SECONDS, wait_for_server=wait_for_server)
        except TimeoutError as error:
            raise LogUnavailable(f"no response from the metadata server within {seconds:g} s") from error

    async def _send[R](
        self, request: CallRequest[R], *, seconds: float | None = None, wait_for_server: bool = True
    ) -> R:
        timeout = seconds or self._call_seconds
        try:
            return await request.send(self._ipc, timeout, wait_for_server=wait_for_server)
        except TimeoutError as error:
            raise LogUnavailable(f"no response from the metadata server within {timeout:g} s") from error
        except OSError as error:
            raise LogUnavailable(f"no response from the metadata server: {error}") from error
