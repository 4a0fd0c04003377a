"""A connection to one member of an etcd cluster (v3 gRPC API, etcd 3.4 and later)."""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import grpc.aio

from consensus.errors import LogCompacted, LogFull, LogUnavailable
from consensus.etcd import api_pb2 as api
from consensus.etcd.login import Login, TokenRefused
from consensus.system.text import read_first_line, read_pem
from consensus.transport.faults import CUT, LinkDelay, no_delay

CALL_SECONDS = 5.0

_EOF = grpc.aio.EOF  # type: ignore[attr-defined]  # The type stubs lack it.
_OPTIONS = [
    ("grpc.max_receive_message_length", 64 * 1024 * 1024),
    ("grpc.use_local_subchannel_pool", 1),  # Otherwise a new connection inherits the back-off of an earlier one.
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.service_config_disable_resolution", 1),
]
_FULL = (
    "etcd has reached its space quota and accepts no writes. Compact and defragment etcd, or raise "
    "--quota-backend-bytes, and then run `etcdctl alarm disarm`"
)
_DENIED = {grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.INVALID_ARGUMENT}
# Older versions of etcd have the third text for the second. The last one means that authentication was turned on.
_TOKEN_ERRORS = re.compile(
    "invalid auth token|revision of auth store is old|revision in header is old|user name is empty"
)


@dataclass(frozen=True, slots=True)
class EtcdAccess:
    """This node's way to etcd. The files are read for each connection, so they can be replaced at any time.

    Attributes:
        endpoints: URLs of the form `http[s]://host:port`, in order of preference.
        ca, certificate, key: The paths of PEM files, or "". Without `ca`, the system's CAs are trusted.
        link_delay: The fault that a drill has injected. etcd counts as a member with an empty name.
    """

    endpoints: tuple[str, ...] = ()
    ca: str = ""
    certificate: str = ""
    key: str = ""
    username: str = ""
    password_file: str = ""
    link_delay: LinkDelay = no_delay


class EtcdConnection:
    """A gRPC channel to one endpoint. Use it on one event loop, and call `open` first.

    Every method raises LogUnavailable if the call fails, in which case a transaction may still be applied, and LogFull
    if etcd is out of space.
    """

    def __init__(self, access: EtcdAccess, endpoint: str) -> None:
        self.endpoint = endpoint
        self._access = access
        self._channel: grpc.aio.Channel | None = None
        self._previous_channel: grpc.aio.Channel | None = None
        self._login = Login(self._authenticate)
        self._raft_term = 0  # etcd's own term, which is not that of the log.
        self._write_timeouts: set[asyncio.Timeout] = set()

    async def open(self, seconds: float = CALL_SECONDS) -> None:
        """Read the credentials, and log in if there is a user name and etcd has authentication turned on."""
        access = self._access
        scheme, _, address = self.endpoint.partition("://")
        with _reading_credentials():
            ca, key, certificate = await asyncio.to_thread(_read_pems, (access.ca, access.key, access.certificate))
            if scheme == "https" and not access.ca:
                ca = await asyncio.to_thread(_read_system_cas)

        if scheme == "https":
            self._channel = grpc.aio.secure_channel(
                address, grpc.ssl_channel_credentials(ca, key, certificate), _OPTIONS
            )
        else:
            self._channel = grpc.aio.insecure_channel(address, _OPTIONS)

        if access.username:
            self._login.use(await self._authenticate(seconds))

    def take_channel(self, other: EtcdConnection) -> None:
        """Make later calls through the channel of `other`, which then counts as closed. Call this at most once.

        Calls in progress continue on the previous channel.
        """
        self._previous_channel = self._channel
        self._channel = other._channel
        self._login.use(other._login.token)
        self.endpoint = other.endpoint
        other._channel = None

    async def close(self) -> None:
        """Close the channels. Calls in progress fail."""
        channels = [channel for channel in (self._channel, self._previous_channel) if channel]
        self._channel = None
        self._previous_channel = None
        for channel in channels:
            await channel.close(None)
        await self._login.close()

    async def write(
        self, conditions: Sequence[api.Compare], operations: Sequence[api.RequestOp], seconds: float = CALL_SECONDS
    ) -> bool:
        """Run the operations atomically if all conditions hold, and return whether they did.

        A transaction that fails with LogFull has been applied if it is the one that exceeded the quota. etcd drops
        writes silently while its leader changes, so a write fails as soon as another reply shows a new term.
        """
        request = api.TxnRequest(compare=conditions, success=operations)
        try:
            async with asyncio.timeout(None) as timeout:
                self._write_timeouts.add(timeout)
                try:
                    reply = await self._call("KV/Txn", request, api.TxnResponse, seconds)
                finally:
                    self._write_timeouts.discard(timeout)
        except TimeoutError:
            raise LogUnavailable(f"etcd at {self.endpoint} changed its leader during a write; try again") from None

        self._observe_term(reply.header.raft_term)
        return bool(reply.succeeded)

    async def read(
        self, ranges: Sequence[api.RangeRequest], *, unused_key: bytes = b"", seconds: float = CALL_SECONDS
    ) -> tuple[int, list[api.RangeResponse]]:
        """Read several ranges at one revision, and return that revision and the results.

        With `unused_key`, the read goes through etcd's own log, because the request names a deletion of that key. This
        creates no revision. An ordinary read can be stale after a pause of etcd's leader before etcd 3.4.42, 3.5.28
        and 3.6.9.
        """
        deletion = api.DeleteRangeRequest(key=unused_key)
        request = api.TxnRequest(success=[api.RequestOp(range=key_range) for key_range in ranges])
        if unused_key:
            request.failure.append(api.RequestOp(delete=deletion))

        try:
            reply = await self._call("KV/Txn", request, api.TxnResponse, seconds)
        except LogFull:  # etcd 3.4 then refuses all transactions, but not single deletions and reads.
            if unused_key:
                await self._call("KV/DeleteRange", deletion, api.DeleteRangeResponse, seconds)
            revision = (await self.get(ranges[0], seconds)).header.revision
            for key_range in ranges:
                key_range.revision = revision
            return revision, await asyncio.gather(*(self.get(key_range, seconds) for key_range in ranges))

        self._observe_term(reply.header.raft_term)
        return reply.header.revision, [response.range for response in reply.responses]

    async def get(self, request: api.RangeRequest, seconds: float = CALL_SECONDS) -> api.RangeResponse:
        """Read one range."""
        reply: api.RangeResponse = await self._call("KV/Range", request, api.RangeResponse, seconds)
        return reply

    async def watch(self, start: bytes, end: bytes, revision: int) -> AsyncGenerator[list[api.Event]]:
        """Yield the changes to the keys in [start, end) from `revision` on. Each list ends with a whole revision.

        Raises:
            LogCompacted: etcd has compacted some of these revisions.
        """
        create = api.WatchCreateRequest(key=start, range_end=end, start_revision=revision, fragment=True)

        async def create_watch(token: str) -> tuple[ExitStack, Any, Any]:
            with ExitStack() as stack:
                call = stack.enter_context(self._stream("Watch/Watch", api.WatchResponse, None, token))
                await call.write(api.WatchRequest(create=create))
                reply = await call.read()
                reason = "" if reply is _EOF else reply.cancel_reason
                # etcd 3.4 reports every problem with the token of a watch as a missing permission.
                if self._access.username and (_TOKEN_ERRORS.search(reason) or "permission denied" in reason):
                    raise TokenRefused(f"etcd at {self.endpoint} refused the watch: {reason}")
                return stack.pop_all(), call, reply

        stream, call, reply = await self._login.send(create_watch)  # Only the start of a watch needs a valid token.
        events: list[api.Event] = []
        with stream:
            while reply is not _EOF:
                if reply.compact_revision:
                    raise LogCompacted(f"etcd has compacted its revisions below {reply.compact_revision}")
                if reply.canceled:
                    raise LogUnavailable(f"etcd at {self.endpoint} refused the watch: {reply.cancel_reason}")
                events += reply.events
                if events and not reply.fragment:
                    yield events
                    events = []
                reply = await call.read()
        raise LogUnavailable(f"etcd at {self.endpoint} ended the watch")

    async def grant_lease(self, ttl_seconds: int) -> int:
        """Create an etcd lease and return its id."""
        return int((await self._call("Lease/LeaseGrant", api.LeaseGrantRequest(ttl=ttl_seconds), api.LeaseResponse)).id)

    async def renew_lease(self, lease: int, seconds: float) -> None:
        """Renew an etcd lease. This has no effect if the lease has expired."""

        async def renew(token: str) -> None:
            with self._stream("Lease/LeaseKeepAlive", api.LeaseResponse, seconds, token) as call:
                await call.write(api.LeaseKeepAliveRequest(id=lease))
                await call.done_writing()
                while await call.read() is not _EOF:
                    pass

        await self._login.send(renew)

    def _observe_term(self, raft_term: int) -> None:
        """End the writes in progress if etcd has a new leader."""
        if raft_term > self._raft_term:
            self._raft_term = raft_term
            while self._write_timeouts:
                self._write_timeouts.pop().reschedule(asyncio.get_running_loop().time())

    async def _authenticate(self, seconds: float = CALL_SECONDS) -> str:
        """Return a new token, or "" if etcd has authentication turned off."""
        access = self._access
        with _reading_credentials():
            password = await asyncio.to_thread(read_first_line, access.password_file) if access.password_file else ""

        request = api.AuthenticateRequest(name=access.username, password=password)
        try:
            # etcd 3.4 refuses even this request if it has an expired token.
            reply = await self._call_once("Auth/Authenticate", request, api.AuthenticateResponse, seconds, token="")
        except LogUnavailable as error:
            if "authentication is not enabled" not in str(error):
                raise
            return ""
        return str(reply.token)

    async def _call(self, method: str, request: Any, reply_type: Any, seconds: float = CALL_SECONDS) -> Any:
        return await self._login.send(lambda token: self._call_once(method, request, reply_type, seconds, token))

    async def _call_once(self, method: str, request: Any, reply_type: Any, seconds: float, token: str) -> Any:
        if (delay := self._access.link_delay("")) and delay != CUT:
            await asyncio.sleep(delay)
        with self._translate_errors() as channel:
            call = channel.unary_unary(f"/etcdserverpb.{method}", _serialize, reply_type.FromString)
            reply = await call(request, timeout=seconds, metadata=_metadata(token))
        if reply is None:  # gRPC returns this for a reply that it cannot decode.
            raise LogUnavailable(f"the server at {self.endpoint} is not etcd: its reply is invalid")
        return reply

    @contextmanager
    def _stream(self, method: str, reply_type: Any, seconds: float | None, token: str) -> Iterator[Any]:
        with self._translate_errors() as channel:
            start = channel.stream_stream(f"/etcdserverpb.{method}", _serialize, reply_type.FromString)
            call = start(timeout=seconds, metadata=_metadata(token))
            try:
                yield call
            except asyncio.InvalidStateError as error:  # gRPC raises this for a write to a call that has failed.
                raise LogUnavailable(f"etcd at {self.endpoint} closed the stream") from error
            finally:
                call.cancel()

    @contextmanager
    def _translate_errors(self) -> Iterator[Any]:
        closed = f"the connection to etcd at {self.endpoint} was closed"
        if self._access.link_delay("") == CUT:
            raise LogUnavailable("this member is isolated by a drill")
        if self._channel is None:
            raise LogUnavailable(closed)

        try:
            yield self._channel
        except grpc.aio.AioRpcError as error:
            details = (error.details() or "").rpartition("last error: ")[2].removeprefix("etcdserver: ")
            details = re.sub(r"^UNKNOWN: ipv[46]:\S+: ", "", details)  # gRPC repeats the address.
            if "database space exceeded" in details:
                raise LogFull(_FULL) from error
            if self._access.username and _TOKEN_ERRORS.search(details):
                raise TokenRefused(f"etcd at {self.endpoint} refused the request: {details}") from error
            outcome = "refused the request" if error.code() in _DENIED else "is unavailable"
            raise LogUnavailable(f"etcd at {self.endpoint} {outcome}: {details}") from error
        except asyncio.CancelledError:
            if (task := asyncio.current_task()) and task.cancelling():
                raise
            raise LogUnavailable(closed) from None  # gRPC cancels the calls of a channel that is closed.


def put(key: bytes, value: bytes = b"", lease: int = 0) -> api.RequestOp:
    """Return the operation that sets a key."""
    return api.RequestOp(put=api.PutRequest(key=key, value=value, lease=lease))


def delete(start: bytes, end: bytes = b"") -> api.RequestOp:
    """Return the operation that deletes a key, or the keys in [start, end)."""
    return api.RequestOp(delete=api.DeleteRangeRequest(key=start, range_end=end))


def changed_at(key: bytes, revision: int) -> api.Compare:
    """Return the condition that a key was last changed at `revision`. The revision of a missing key is 0."""
    return api.Compare(key=key, target=api.Compare.MOD, result=api.Compare.EQUAL, mod_revision=revision)


def exists(key: bytes) -> api.Compare:
    """Return the condition that a key exists."""
    return api.Compare(key=key, target=api.Compare.MOD, result=api.Compare.GREATER, mod_revision=0)


def unchanged_after(start: bytes, end: bytes, revision: int) -> api.Compare:
    """Return the condition that no key in [start, end) was changed after `revision`."""
    less = api.Compare.LESS
    return api.Compare(key=start, range_end=end, target=api.Compare.MOD, result=less, mod_revision=revision + 1)


def _serialize(message: Any) -> bytes:
    return bytes(message.SerializeToString())


def _metadata(token: str) -> tuple[tuple[str, str], ...]:
    needs_leader = ("hasleader", "true")  # A member without a leader then refuses the request.
    return (needs_leader, ("token", token)) if token else (needs_leader,)


@contextmanager
def _reading_credentials() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise LogUnavailable(f"cannot read the etcd credentials in {error.filename}: {error.strerror}") from error


def _read_system_cas() -> bytes | None:
    """Return the system's bundle of CAs, which gRPC would ignore. With None, gRPC uses its own public CAs."""
    bundle = ssl.get_default_verify_paths().cafile
    return Path(bundle).read_bytes() if bundle else None


def _read_pems(paths: Sequence[str]) -> list[bytes | None]:
    return [read_pem(path).encode() if path else None for path in paths]
