"""The client for the peer API: HTTP/1.1 over mutual TLS, with certificates issued by the cluster's CA.

A member's certificate must contain the name `<member>.<cluster id>.meridian`. Every wait has a timeout, and the number
of connections is bounded. The errors are listed in `replication.peers.directory`.
"""

import asyncio
import io
import math
import os
import socket
import ssl
from collections import defaultdict, deque
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from http import HTTPStatus
from typing import Any

import aiohttp
import msgspec
from yarl import URL

from consensus.errors import DECODE_ERRORS
from consensus.model.names import Digest, StoreId
from consensus.system import clock, tracing
from consensus.system.timeouts import timeout_in_steps
from consensus.transport.faults import CUT, LinkDelay, no_delay
from replication.peers.directory import (
    DISTANT_SECONDS,
    NEAR_SECONDS,
    PeerBlobDenied,
    PeerBlobNotFound,
    PeerBusy,
    PeerDirectory,
    PeerError,
    PeerIdentity,
    PeerProtocolError,
    PeerUnreachable,
    UploadEnded,
)
from replication.peers.link import LinkLimit
from replication.peers.messages import (
    BLOB_BATCH_PATH,
    FAULTS_PATH,
    NO_REASON,
    RECIPIENT_HEADER,
    REGION_HEADER,
    SIZE_HEADER,
    WRONG_RECIPIENT,
    BatchedBlob,
    BlobBatchRequest,
    PeerRequest,
    PeerResponse,
    RangeResponse,
    RemoteUpload,
    TransferReason,
)
from replication.peers.pool import MAX_HANDSHAKES, PeerConnector, last_connection, round_trips_of
from replication.timing import LATE_SECONDS, RESPONSE_SECONDS, TICK_SECONDS

MAX_CONNECTIONS = 1024
MAX_RESPONSE_BYTES = 256 * 1024
MAX_SIZE_DIGITS = 20
READ_AHEAD_BYTES = 512 * 1024
STALL_SECONDS = 15.0
RESPONDING_SECONDS = 2.0  # A member that has sent anything within this time is busy, if another request times out.
IDLE_SECONDS = 60.0  # Shorter than the server's idle timeout, so that the client closes idle connections first.
WARM_CONNECTIONS = 4  # Per member.
WARM_SECONDS = 12.0
MAX_FULLY_PROBED_MEMBERS = 4  # With more, a round uses all of a member's connections only if they would expire.
DISTANT_CONNECTIONS = 32  # Per distant member, for stripes. Fewer in a large cluster.
MAX_DISTANT_CONNECTIONS = 384  # To all members. Every member applies this limit, so it also bounds those from them.
REFRESH_SECONDS = 40.0  # The idle time after which those are used again. Leaves one WARM_SECONDS before they expire.
PROXIED_SECONDS = 0.05
REMEMBERED_ROUNDS = 300  # Of probes, which is an hour. A member that was fast in one of them is only busy.

BLOBS_PATH = "/meridian/peer/v1/blobs"
IDENTITY_PATH = "/meridian/peer/v1/identity"
UPLOADS_PATH = "/meridian/peer/v1/uploads"


def _create_socket(congestion_control: bytes, address: aiohttp.AddrInfoType) -> socket.socket:
    family, kind, protocol, *_ = address
    sock = socket.socket(family, kind, protocol)
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, congestion_control)
    except OSError:
        sock.close()
        raise
    return sock


class PeerClient:
    """A client for the other members of the cluster, addressed by member name.

    `addresses` maps each member to the host:port of its peer API listener, and may change while the client is in use.
    `region` is this node's region, which is sent with blob requests as their destination. `congestion_control` is the
    kernel's name for a TCP congestion control algorithm, or "" for the system default. If `tls` is callable, each
    request calls it, and uses only connections that were opened with the context that it returns.

    `qualified_id` returns the cluster and member ids for a name, or "" if they are unknown. A node that has that name
    and other ids counts as unreachable.
    """

    def __init__(
        self,
        addresses: Mapping[str, str],
        cluster_id: str,
        tls: ssl.SSLContext | Callable[[], ssl.SSLContext],
        *,
        region: str = "",
        congestion_control: str = "",
        link_delay: LinkDelay = no_delay,
        qualified_id: Callable[[str], str] = lambda _: "",
    ) -> None:
        self._qualified_id = qualified_id
        self._link_delay = link_delay
        self._addresses = addresses
        self._cluster_id = cluster_id
        self._region = region
        self._tls = tls
        self._connector = PeerConnector(
            limit=MAX_CONNECTIONS,
            keepalive_timeout=IDLE_SECONDS,
            socket_factory=partial(_create_socket, congestion_control.encode()) if congestion_control else None,
        )
        self._session = aiohttp.ClientSession(
            connector=self._connector,
            auto_decompress=False,
            cookie_jar=aiohttp.DummyCookieJar(),
            read_bufsize=READ_AHEAD_BYTES,
            skip_auto_headers=("User-Agent", "Accept", "Accept-Encoding", "Content-Type"),
            trust_env=False,
        )
        self.directory = PeerDirectory(self._addresses, self.identity)
        self.store_of = self.directory.store_of
        self._rtt_seconds: dict[str, float] = {}  # The duration of the fastest request of the last round of probes.
        self._earlier_rtt_seconds = defaultdict[str, deque[float]](partial(deque, maxlen=REMEMBERED_ROUNDS))
        self._responded_at: dict[str, float] = {}
        self.links = defaultdict[str, LinkLimit](LinkLimit)  # By member.
        self._fastest_seconds: dict[str, float] = {}  # The least of those.
        self._kernel_rtt_seconds: dict[str, float] = {}
        # The members to which connections for stripes are kept open, with the kernel's round-trip time in seconds.
        self._distant_members: dict[str, float] = {}

    async def close(self) -> None:
        """Cancel pending identity requests and close all connections."""
        await self.directory.close()
        await self._connector.cancel_handshakes()
        await self._session.close()

    async def identity(self, member: str) -> PeerIdentity:
        """Request the member's identity. The first response also gives an initial round-trip time estimate."""
        started_at = clock.monotonic()
        with self._translate_errors(member):
            request = self._send(member, "GET", IDENTITY_PATH)
            async with timeout_in_steps(LATE_SECONDS), request as response:
                body = await self._read_body(member, response, MAX_RESPONSE_BYTES)

        try:
            identity = msgspec.json.decode(body, type=PeerIdentity)
        except DECODE_ERRORS as error:
            raise PeerProtocolError(f"member {member} returned an invalid identity: {error}") from error
        if (identity.member, identity.cluster_id) != (member, self._cluster_id):
            raise PeerProtocolError(
                f"member {member} identifies itself as {identity.member[:80]}, "
                "and its name or cluster ID is not the expected one"
            )

        if member not in self._rtt_seconds:
            self._rtt_seconds[member] = clock.monotonic() - started_at
            self._kernel_rtt_seconds[member] = self._connector.network_rtt_seconds(self._addresses.get(member, ""))
        return identity

    @asynccontextmanager
    async def stream_blob(
        self, store: StoreId, digest: Digest, start: int, stop: int, reason: TransferReason = NO_REASON
    ) -> AsyncIterator[RangeResponse]:
        """Stream the bytes from `start` to `stop` (exclusive) of a blob in the given store.

        Several members may share a store. If a member fails, or the request is cancelled after a long wait for its
        response, the member is removed from the directory so that the next request can go to a healthy one.
        """
        member = await self._member_with(store)

        headers = [("range", f"bytes={start}-{stop - 1}"), (REGION_HEADER, self._region), *reason.headers]
        path = f"{BLOBS_PATH}/{digest}"
        started_at = clock.monotonic()
        responded = False
        try:
            async with self._send(member, "GET", path, headers=headers) as response:
                responded = True
                if response.status == 404:
                    raise PeerBlobNotFound(f"member {member} does not have the blob")
                if response.status == 403:
                    raise PeerBlobDenied(
                        f"member {member} denied the request: a residency rule does not allow the blob in this region"
                    )
                if response.status == 429:
                    raise PeerBusy(f"member {member} is busy")
                if response.status >= 500:
                    self.directory.invalidate(member)
                    raise PeerUnreachable(f"member {member} returned HTTP status {response.status}")
                yield RangeResponse(_validate_range(response, start, stop), self._chunks(member, response))
        except asyncio.CancelledError:
            is_late = not responded and clock.monotonic() - started_at >= RESPONSE_SECONDS
            if is_late and not self.is_responding(member):
                self.directory.invalidate(member)
            raise

    async def stream_batch(self, store: StoreId, blobs: Sequence[BatchedBlob]) -> AsyncIterator[bytes]:
        """Request several whole blobs at once. This implements `replication.fetch.batches.BatchSource`."""
        body = msgspec.json.encode(BlobBatchRequest(tuple(blobs)))
        missing_bytes = sum(1 + blob.size_bytes for blob in blobs)
        async with self.stream(store, BLOB_BATCH_PATH, 200, body=body) as response:
            async for chunk in self._chunks(await self._member_with(store), response):
                missing_bytes -= len(chunk)
                if missing_bytes < 0:
                    raise PeerProtocolError("the source sent more bytes than were requested")
                yield chunk

    async def stream_lines(self, member: str, path: str, body: bytes) -> AsyncGenerator[bytes]:
        """Send a POST of `body`, and yield each line of the response when it arrives. The caller limits the time."""
        options = {"data": io.BytesIO(body), "headers": [(REGION_HEADER, self._region)], "timeout": _timeout(None)}
        async with self._send(member, "POST", path, **options) as response:
            if response.status != 200:
                raise PeerProtocolError(f"{member} responded with HTTP status {response.status}")
            rest = b""
            async for chunk in self._chunks(member, response):
                *lines, rest = (rest + chunk).split(b"\n")
                if len(rest) > MAX_RESPONSE_BYTES:
                    raise PeerProtocolError(f"a line from member {member} is larger than {MAX_RESPONSE_BYTES} bytes")
                for line in lines:
                    yield line
        if rest:
            yield rest

    async def _member_with(self, store: StoreId) -> str:
        member = await self.directory.find_by_store(store)
        if member is None:
            raise PeerUnreachable(f"no reachable member has store {store}")
        return member

    @asynccontextmanager
    async def stream(
        self, store: StoreId, path: str, status: int, *, headers: Sequence[tuple[str, str]] = (), body: bytes = b""
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a GET, or a POST of `body`, and yield the response if it has `status`. Failed reads raise PeerError."""
        member = await self._member_with(store)

        options = {"data": body or None, "headers": [*headers, (REGION_HEADER, self._region)]}
        method = "POST" if body else "GET"
        async with self._send(member, method, path, **options) as response:
            if response.status != status:
                raise PeerProtocolError(f"member {member} returned HTTP status {response.status} for {path}")
            with self._translate_errors(member):
                yield response

    async def read_upload(self, remote_upload: RemoteUpload, start: int, stop: int) -> bytes:
        """Return the bytes from `start` to `stop` (exclusive) of an in-progress upload, or fewer if it lacks them."""
        async with self._request_upload(remote_upload, "GET", f"{start}-{stop - 1}") as response:
            return await self._read_body(remote_upload.member, response, stop - start)

    async def upload_size(self, remote_upload: RemoteUpload, min_bytes: int) -> int:
        """Return the current size of an in-progress upload. The member waits briefly for it to reach `min_bytes`."""
        async with self._request_upload(remote_upload, "HEAD", f"{min_bytes - 1}-{min_bytes - 1}") as response:
            size = response.headers.get(SIZE_HEADER, "")
        if not _is_size(size):
            raise PeerProtocolError(f"member {remote_upload.member} did not return a valid size for the upload")
        return int(size)

    @asynccontextmanager
    async def _request_upload(
        self, remote_upload: RemoteUpload, method: str, span: str
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        reason = TransferReason(remote_upload.cause, remote_upload.repository)
        headers = [("range", f"bytes={span}"), (REGION_HEADER, self._region), *reason.headers]
        path = f"{UPLOADS_PATH}/{remote_upload.token}?repository={remote_upload.repository}"
        async with self._send(remote_upload.member, method, path, headers=headers) as response:
            if response.status == 404:
                raise UploadEnded(f"the upload no longer exists on member {remote_upload.member}")
            if response.status >= 500:
                raise PeerUnreachable(f"member {remote_upload.member} returned HTTP status {response.status}")
            if response.status not in (204, 206):
                raise PeerProtocolError(f"unexpected response (status {response.status}) to an upload read of {span}")
            yield response

    def is_responding(self, member: str) -> bool:
        """Return whether the member has just sent a response to any request, or a part of one."""
        return clock.monotonic() - self._responded_at.get(member, -math.inf) < RESPONDING_SECONDS

    def rtt_seconds(self, store: StoreId) -> float:
        """Return the round-trip time of the network to the store's member, or infinity if it is unknown.

        It comes from the kernel, because a busy member is not a distant one. A proxy beside a node hides the distance
        from the kernel, so the duration of a request counts instead if it is at least PROXIED_SECONDS.
        """
        member = self.directory.find_cached_by_store(store) or ""
        request_seconds = self._rtt_seconds.get(member, math.inf)
        fastest_seconds = self._fastest_seconds.get(member, request_seconds)
        kernel_seconds = self._kernel_rtt_seconds.get(member, 0.0)
        is_hidden = fastest_seconds >= PROXIED_SECONDS or not kernel_seconds or self._link_delay(member) > 0
        return request_seconds if is_hidden or request_seconds == math.inf else kernel_seconds

    def link_of(self, store: StoreId) -> LinkLimit | None:
        """Return the limit for the traffic from a store, or None if the store is near or unknown."""
        identity = self.directory.last_identity(store)
        return self.links[identity.member] if identity and self.rtt_seconds(store) >= NEAR_SECONDS else None

    def request_seconds(self, store: StoreId) -> float:
        """Return the last measured duration of a request to the store's member, or infinity if it is unknown."""
        return self._rtt_seconds.get(self.directory.find_cached_by_store(store) or "", math.inf)

    def network_rtt_seconds(self, member: str) -> float | None:
        """Return the round-trip time to a member without the delay of busy processes, or None if it is unknown.

        The kernel measures it for a distant member. Shorter connections may end at a nearby proxy, so for them it is
        the duration of the fastest recent request.
        """
        seconds = self._distant_members.get(member) or self._fastest_seconds.get(member)
        return seconds and max(seconds, self._link_delay(member))

    def region_of(self, store: StoreId) -> str | None:
        """Return the region of the store, or None if no member has reported that store."""
        identity = self.directory.last_identity(store)
        return identity.region if identity else None

    def max_stripes(self, store: StoreId) -> int:
        """Return the number of concurrent requests into which the small blobs from a store may be divided.

        The result is 1 unless the store is distant. Stripes would multiply the load on a member that is only busy.
        """
        member = self.directory.find_cached_by_store(store)
        return self._stripe_connections() if member in self._distant_members else 1

    def _stripe_connections(self) -> int:
        return self._distant_connections() * 7 // 8  # The others are for gossip, and for stripe counts that round up.

    def _distant_connections(self) -> int:
        return min(DISTANT_CONNECTIONS, MAX_DISTANT_CONNECTIONS // max(1, len(self._addresses)))

    async def keep_warm(self) -> None:
        """Keep connections open to every member and measure round-trip times, until cancelled.

        A member that was unreachable gets its connections as soon as it has answered another request for its identity.
        """
        while True:
            members = dict(self._addresses)
            self.directory.forget_removed()
            await asyncio.gather(*(self._warm(member) for member in members))

            due_at = clock.monotonic() + WARM_SECONDS
            unreachable = members.keys() - self._rtt_seconds.keys()
            while (remaining := due_at - clock.monotonic()) > 0 and members == dict(self._addresses):
                await asyncio.sleep(min(remaining, TICK_SECONDS))
                returned = unreachable & self._rtt_seconds.keys()
                unreachable -= returned
                await asyncio.gather(*map(self._warm, returned))

    async def _warm(self, member: str) -> None:
        try:
            durations = [await self._probe(member)]  # An unreachable member gets only this one request.
        except PeerBusy:
            return
        except PeerError:
            self._rtt_seconds.pop(member, None)
            return

        address = self._addresses.get(member)
        is_warm = address and self._connector.count_idle(address, REFRESH_SECONDS) >= WARM_CONNECTIONS
        if not is_warm or len(self._addresses) <= MAX_FULLY_PROBED_MEMBERS:
            durations = await self._probe_concurrently(member, WARM_CONNECTIONS)
        if not durations:
            return
        self._rtt_seconds[member] = min(durations)
        self._earlier_rtt_seconds[member].append(min(durations))
        self._fastest_seconds[member] = min(self._earlier_rtt_seconds[member])

        # A member that is only busy must not count as distant, because the handshakes would make it busier.
        network_seconds = self._connector.network_rtt_seconds(address) if address else 0.0
        self._kernel_rtt_seconds[member] = network_seconds
        if not address or network_seconds < DISTANT_SECONDS:
            self._distant_members.pop(member, None)
            return
        self._distant_members[member] = network_seconds
        if self._connector.count_idle(address, REFRESH_SECONDS) < self._stripe_connections():
            await self._open_stripe_connections(member, address)

    async def _open_stripe_connections(self, member: str, address: str) -> None:
        """Use or open all connections to a distant member. Each round opens at least MAX_HANDSHAKES missing ones."""
        wanted = self._distant_connections()
        for _ in range(math.ceil(wanted / MAX_HANDSHAKES)):
            durations = await self._probe_concurrently(member, wanted)
            has_failures = len(durations) < wanted
            if has_failures or self._connector.count_idle(address, REFRESH_SECONDS) >= wanted:
                return

    async def _probe_concurrently(self, member: str, requests: int) -> list[float]:
        """Send several probes at once, and return the durations in seconds of those that succeeded."""
        results = await asyncio.gather(*(self._probe(member) for _ in range(requests)), return_exceptions=True)
        return [result for result in results if isinstance(result, float)]

    async def _probe(self, member: str) -> float:
        started_at = clock.monotonic()
        self.directory.update(await self.identity(member))
        return clock.monotonic() - started_at

    async def request(self, member: str, request: PeerRequest) -> PeerResponse:
        """Send a request and return the whole response. An early response ends the sending of the body."""
        body = request.body
        options = {
            "data": io.BytesIO(body) if isinstance(body, bytes) else body and self._until_cut(member, request, body),
            "expect100": request.expect_continue,
            "headers": [*request.headers, (REGION_HEADER, self._region)],
            "timeout": _timeout(request.timeout_seconds),
        }
        async with self._send(member, request.method, request.target, **options) as response:
            raw_headers = response.raw_headers
            headers = [(name.decode("latin-1").lower(), value.decode("latin-1")) for name, value in raw_headers]
            return PeerResponse(response.status, headers, await self._read_body(member, response, MAX_RESPONSE_BYTES))

    @asynccontextmanager
    async def _send(
        self, member: str, method: str, target: str, **options: Any
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        address = self._addresses.get(member)
        if address is None:
            self.directory.invalidate(member)
            raise PeerUnreachable(f"{member}: no longer a member of the cluster")
        if delay := self._check_link(member, target):
            await asyncio.sleep(delay)

        url = URL(f"https://{address}{target}", encoded=True)
        name = f"{member}.{self._cluster_id}.meridian"
        options.setdefault("timeout", _timeout(STALL_SECONDS))
        options["ssl"] = self._tls() if callable(self._tls) else self._tls
        options["headers"] = list(options.get("headers", ()))
        if recipient := self._qualified_id(member):
            options["headers"].append((RECIPIENT_HEADER, recipient))
        if traceparent := tracing.traceparent():
            options["headers"].append(("traceparent", traceparent))

        with self._translate_errors(member):
            response = await self._session.request(method, url, server_hostname=name, allow_redirects=False, **options)
        self._responded_at[member] = clock.monotonic()
        self._record_round_trip(member, has_body=bool(options.get("data")))
        try:
            if response.status == HTTPStatus.MISDIRECTED_REQUEST:
                self.directory.invalidate(member)
                raise PeerUnreachable(f"{member}: {WRONG_RECIPIENT}")
            yield response
        finally:
            response.close()  # If the response was read to its end, this leaves the connection open for reuse.

    def _record_round_trip(self, member: str, *, has_body: bool) -> None:
        """Pass the round trip of the request that has just been answered to the limit of its link.

        A request without a body is one segment, which moves the smoothed time by only an eighth (RFC 6298, section 2).
        """
        transport, before = last_connection.get()
        if before and (after := round_trips_of(transport)):
            latest = after.smoothed if has_body else before.smoothed + 8 * (after.smoothed - before.smoothed)
            delay = self._link_delay(member)
            self.links[member].record_round_trip(latest + delay, after.lowest + delay)

    async def _chunks(self, member: str, response: aiohttp.ClientResponse) -> AsyncIterator[bytes]:
        with self._translate_errors(member):
            async for chunk in response.content.iter_any():
                self._check_link(member, response.url.raw_path)
                self._responded_at[member] = clock.monotonic()
                yield chunk

    async def _until_cut(self, member: str, request: PeerRequest, body: AsyncIterable[bytes]) -> AsyncIterator[bytes]:
        async for chunk in body:
            self._check_link(member, request.target)
            yield chunk

    def _check_link(self, member: str, target: str) -> float:
        """Return the seconds by which a drill delays a request, or raise PeerUnreachable if it has cut the link."""
        delay = 0.0 if target.startswith(FAULTS_PATH) else self._link_delay(member)
        if delay == CUT:
            self.directory.invalidate(member)
            raise PeerUnreachable(f"{member}: the link is cut, because a drill isolates the calling member")
        return delay

    async def _read_body(self, member: str, response: aiohttp.ClientResponse, max_bytes: int) -> bytes:
        body = bytearray()
        async for chunk in self._chunks(member, response):
            body += chunk
            if len(body) > max_bytes:
                raise PeerProtocolError(f"the response from member {member} is larger than {max_bytes} bytes")
        return bytes(body)

    @contextmanager
    def _translate_errors(self, member: str) -> Iterator[None]:
        try:
            yield
        except (aiohttp.ClientError, OSError, TimeoutError, asyncio.IncompleteReadError) as error:
            if isinstance(error, TimeoutError) and self.is_responding(member):
                raise PeerBusy(f"{member}: no response in time, although it responds to other requests") from error
            self.directory.invalidate(member)
            raise PeerUnreachable(f"{member}: {_describe(error)}"[:300]) from error


def _timeout(stall_seconds: float | None) -> aiohttp.ClientTimeout:
    return aiohttp.ClientTimeout(connect=RESPONSE_SECONDS, sock_connect=RESPONSE_SECONDS, sock_read=stall_seconds)


def _is_size(text: str) -> bool:
    return len(text) <= MAX_SIZE_DIGITS and text.isascii() and text.isdecimal()


def _validate_range(response: aiohttp.ClientResponse, start: int, stop: int) -> int:
    """Check that the response has the range, as far as the blob does, and return the size of the blob."""
    byte_range, _, size = response.headers.get("content-range", "").removeprefix("bytes ").partition("/")
    if response.status == 206 and _is_size(size):
        size_bytes = int(size)
        if byte_range == f"{start}-{min(stop, size_bytes) - 1}":
            return size_bytes
    raise PeerProtocolError(
        f"unexpected response to a request for bytes {start} to {stop}: status {response.status}, "
        f"range {byte_range[:40]!r}"
    )


def _describe(error: Exception) -> str:
    """Return the reason for a failed request. aiohttp's own text for a failed connection names Python objects."""
    if type(error) is aiohttp.ClientConnectorError and (error.errno or 0) > 0:
        return f"cannot connect to {error.host}:{error.port}: {os.strerror(error.errno or 0).lower()}"
    return f"{type(error).__name__}: {error}"
