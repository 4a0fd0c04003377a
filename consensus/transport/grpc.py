"""The gRPC transport between members: mutual TLS, msgpack frames, and one stream in each direction.

The transport runs on its own threads and does not need an event loop. `raft-link-<peer>` runs the outbound stream to
one peer, and `raft-heartbeat` monitors all outbound streams. Each inbound stream has a thread for as long as it is
open, and gRPC adds a few more.

Other services between members share the listener. They are passed as `handlers`, and identify their callers with
`GrpcTransport.authenticator`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent import futures
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any, cast

import grpc
import grpc.aio

from consensus.model.members import MAX_MEMBERS
from consensus.system import clock
from consensus.transport.faults import LinkDelay, no_delay
from consensus.transport.frames import encode
from consensus.transport.handshake import dns_name
from consensus.transport.inbound import MAX_STREAMS_PER_PEER, InboundStreams, PeerAuthenticator
from consensus.transport.outbound import CALM_HEARTBEATS, DEAD_HEARTBEATS, LinkConfig, OutboundLink
from consensus.transport.port import MAX_FRAME_BYTES, LinkCallback, Message, ReceiveCallback


class DeferredHandlers(grpc.GenericRpcHandler):  # type: ignore[type-arg]  # Not subscriptable at run time.
    """A gRPC handler that delegates to handlers added after the server was created.

    The transport and the log must exist before the other services on the same port can be created. Pass this object to
    the transport and add those services later.
    """

    def __init__(self) -> None:
        self._handlers: tuple[grpc.GenericRpcHandler[Any, Any], ...] = ()

    def add(self, handler: grpc.GenericRpcHandler[Any, Any]) -> None:
        """Start serving the methods of `handler`."""
        self._handlers += (handler,)

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Return the method handler of the first added service that implements the call, or None."""
        for handler in self._handlers:
            if (method_handler := handler.service(handler_call_details)) is not None:
                return method_handler
        return None


HEARTBEAT_SECONDS = 0.5
MAX_OTHER_SERVICE_CALLS = 64  # Concurrent calls.
MAX_CONNECTIONS = 8 * MAX_MEMBERS
CLOSE_TIMEOUT_SECONDS = 1.5

_NO_ADDRESS = "127.0.0.1:0"  # No connection to port 0 can succeed.

_NO_BANDWIDTH_PROBES = ("grpc.http2.bdp_probe", 0)  # To size its windows, gRPC would answer messages with pings.
_COMMON_OPTIONS = [
    # A compressed frame could expand beyond every limit before this code sees it.
    ("grpc.per_message_compression", 0),
    ("grpc.per_message_decompression", 0),
]
_SERVER_OPTIONS = [
    *_COMMON_OPTIONS,
    _NO_BANDWIDTH_PROBES,
    ("grpc.http2.lookahead_bytes", 8 * 1024 * 1024),  # This window carries 300 Mbit/s across the world.
    ("grpc.max_receive_message_length", MAX_FRAME_BYTES),
    ("grpc.max_send_message_length", MAX_FRAME_BYTES),
    ("grpc.so_reuseport", 0),  # Otherwise a second process on the same address would get half of the connections.
    ("grpc.max_concurrent_streams", MAX_STREAMS_PER_PEER + MAX_OTHER_SERVICE_CALLS),
    ("grpc.max_allowed_incoming_connections", MAX_CONNECTIONS),
    ("grpc.server_handshake_timeout_ms", 5000),
    ("grpc.absolute_max_metadata_size", 8192),
    # Keepalives free the thread of a stream whose peer disappeared without closing it.
    ("grpc.keepalive_time_ms", 15000),
    ("grpc.keepalive_timeout_ms", 10000),
]
_CHANNEL_OPTIONS = [
    *_COMMON_OPTIONS,
    ("grpc.max_send_message_length", MAX_FRAME_BYTES),
    ("grpc.use_local_subchannel_pool", 1),  # Otherwise channels to one address share their connection and back-off.
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.service_config_disable_resolution", 1),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 5000),  # Despite its name, this is the time allowed for TCP and TLS to connect.
    ("grpc.max_reconnect_backoff_ms", 1000),
]
_Options = Sequence[tuple[str, Any]]
# An outbound link receives only heartbeat replies.
_LINK_OPTIONS = [*_CHANNEL_OPTIONS, ("grpc.max_receive_message_length", 1024), _NO_BANDWIDTH_PROBES]
_SERVICE_OPTIONS = [*_CHANNEL_OPTIONS, ("grpc.max_receive_message_length", 4 * 1024 * 1024)]


@dataclass(frozen=True, slots=True)
class TlsCredentials:
    """The PEM-encoded cluster CA, member certificate (see `handshake.dns_name`) and private key."""

    ca: bytes
    certificate: bytes
    key: bytes = field(repr=False)


class GrpcTransport:
    """The gRPC implementation of `consensus.transport.port.Transport`.

    `peers` maps the name of each peer to its host:port, until `set_peers` is called. `incarnation` must be greater than
    that of every earlier process of this member, even across reboots, because peers reject a lower one. `on_removed` is
    called on any thread if a peer reports that `member_id` has been removed from the cluster.

    Assign to `credentials` to use another certificate or CA for all new connections.

    The constructor binds `address` (port 0 selects a free port), but calls are served only after `start`.

    Raises:
        OSError: the address cannot be bound with the given certificate.
    """

    def __init__(  # noqa: PLR0913
        self,
        local_name: str,
        address: str,
        peers: Mapping[str, str],
        cluster_id: str,
        credentials: TlsCredentials,
        *,
        incarnation: int,
        heartbeat_seconds: float = HEARTBEAT_SECONDS,
        handlers: Sequence[grpc.GenericRpcHandler[Any, Any]] = (),
        member_id: str = "",
        on_removed: Callable[[str], None] = lambda _: None,
        link_delay: LinkDelay = no_delay,
    ) -> None:
        self.credentials = credentials
        self.authenticator = PeerAuthenticator(local_name, frozenset(peers), cluster_id, member_id, None, link_delay)
        self._link_config = partial(
            LinkConfig,
            cluster_id=cluster_id,
            incarnation=incarnation,
            heartbeat_seconds=heartbeat_seconds,
            own_ids=self.authenticator.own_ids,
            generations=count(1),
            on_removed=on_removed,
            link_delay=link_delay,
        )
        self._heartbeat = heartbeat_seconds
        self._on_link_change: LinkCallback | None = None
        self._closed = threading.Event()
        self._lock = threading.Lock()
        self._started = False
        self._inbound = InboundStreams(self.authenticator)
        self._executor = _DaemonThreadExecutor(f"raft-call-{local_name}")
        self._addresses: dict[str, str] = {}
        self._links: dict[str, OutboundLink] = {}  # Replaced instead of modified, because other threads read it.
        self.set_peers(peers)
        self._server = grpc.server(
            cast(futures.ThreadPoolExecutor, self._executor),
            handlers=[self._inbound.handler(), *handlers],
            options=_SERVER_OPTIONS,
            maximum_concurrent_rpcs=MAX_MEMBERS * MAX_STREAMS_PER_PEER + MAX_OTHER_SERVICE_CALLS,
        )
        self._heartbeat_thread = threading.Thread(target=self._heartbeat_loop, name="raft-heartbeat", daemon=True)

        host, _, _ = address.rpartition(":")
        port = _listen(self._server, address, lambda: self.credentials)
        self.address = f"{host}:{port}"

    def start(self, receive: ReceiveCallback, on_link_change: LinkCallback) -> None:
        """Start serving and connecting to the peers (see `Transport.start`). Call this only once."""
        with self._lock:
            if self._closed.is_set():
                return
            self._started = True
            self._on_link_change = on_link_change
            self._inbound.open(receive)
            self._server.start()
            for link in self._links.values():
                link.start()
            self._heartbeat_thread.start()

    def set_peers(self, peers: Mapping[str, str]) -> None:
        """Open and close links, so that there is one to the host:port of each of `peers`. This does not block."""
        with self._lock:
            if self._closed.is_set():
                return
            links = {peer: link for peer, link in self._links.items() if peers.get(peer) == self._addresses[peer]}
            for peer in self._links.keys() - links.keys():
                self._links[peer].close()
                self._report_link_change(peer, up=False)
            self._addresses |= peers  # A call that is being set up may still need the address of a former peer.
            for peer in peers.keys() - links.keys():
                open_channel = partial(self._open_channel, peer, _LINK_OPTIONS)
                links[peer] = OutboundLink(self._link_config(peer, open_channel), self._report_link_change)
                if self._started:
                    links[peer].start()
            self._links = links

    def send(self, peer: str, message: Message) -> bool:
        """Queue a message for `peer`.

        Return False if the link is down or its queue is full (see `Transport.send`).
        """
        link = self._links.get(peer)
        return link is not None and link.send(encode(message))

    def channel(self, peer: str) -> grpc.Channel:
        """Open a separate channel to the other services of `peer` (its `handlers`). The caller must close it.

        If the address of `peer` is not known yet, calls on the channel fail.
        """
        return self._open_channel(peer, _SERVICE_OPTIONS)

    def async_channel(self, peer: str) -> grpc.aio.Channel:
        """Open a channel like `channel`, but for small messages on the running event loop."""
        return grpc.aio.secure_channel(*self._channel_arguments(peer, [*_SERVICE_OPTIONS, _NO_BANDWIDTH_PROBES]))

    def round_trip_seconds(self, peer: str) -> float | None:
        """Return the smoothed round-trip time to `peer`, or None unless the links in both directions work."""
        link = self._links.get(peer)
        allowed_silence = (CALM_HEARTBEATS + DEAD_HEARTBEATS) * self._heartbeat
        if link is None or self._inbound.silent_seconds(peer) > allowed_silence:
            return None
        return link.round_trip_seconds

    def close(self) -> None:
        """Stop the server and all links, and wait up to CLOSE_TIMEOUT_SECONDS for their threads. Idempotent."""
        with self._lock:
            if self._closed.is_set():
                return
            self._closed.set()

        deadline = clock.monotonic() + CLOSE_TIMEOUT_SECONDS
        self._inbound.close(CLOSE_TIMEOUT_SECONDS)
        for link in self._links.values():
            link.close()

        if not self._started:
            self._server.start()  # gRPC releases the address only if the server has been started.
        # Use a grace period of 0. With None, this call would block without a time limit.
        stopped = self._server.stop(0)
        for link in self._links.values():
            link.join(deadline - clock.monotonic())

        if self._started:
            self._heartbeat_thread.join(deadline - clock.monotonic())
        stopped.wait(deadline - clock.monotonic())
        self._executor.join(deadline)

    def _open_channel(self, peer: str, options: _Options) -> grpc.Channel:
        return grpc.secure_channel(*self._channel_arguments(peer, options))

    def _channel_arguments(
        self, peer: str, options: _Options
    ) -> tuple[str, grpc.ChannelCredentials, list[tuple[str, Any]]]:
        name = dns_name(peer, self.authenticator.cluster_id)
        return self._addresses.get(peer, _NO_ADDRESS), *_channel_settings(name, self.credentials, options)

    def _report_link_change(self, peer: str, up: bool) -> None:
        if self._on_link_change is not None:
            self._on_link_change(peer, up)

    def _heartbeat_loop(self) -> None:
        while not self._closed.wait(self._heartbeat / 2):
            now = clock.monotonic()
            for peer, link in self._links.items():
                link.tick(now, self._inbound.silent_seconds(peer), now - self._inbound.last_message_at)


def service_channel(peer: str, address: str, cluster_id: str, credentials: TlsCredentials) -> grpc.Channel:
    """Open a channel as `GrpcTransport.channel` does, for a node that runs no transport. The caller must close it."""
    name = dns_name(peer, cluster_id)
    return grpc.secure_channel(address, *_channel_settings(name, credentials, _SERVICE_OPTIONS))


def _channel_settings(
    name: str, credentials: TlsCredentials, options: _Options
) -> tuple[grpc.ChannelCredentials, list[tuple[str, Any]]]:
    tls = grpc.ssl_channel_credentials(credentials.ca, credentials.key, credentials.certificate)
    return tls, [*options, ("grpc.ssl_target_name_override", name)]


def _listen(server: grpc.Server, address: str, credentials: Callable[[], TlsCredentials]) -> int:
    served = credentials()

    def configuration(current: TlsCredentials) -> grpc.ServerCertificateConfiguration:
        return grpc.ssl_server_certificate_configuration([(current.key, current.certificate)], current.ca)

    def changed_configuration() -> Any:
        # gRPC calls this before each handshake, and None keeps its TLS context. Replacing the context every time
        # crashes the process when many connections arrive at once.
        nonlocal served
        previous = served
        served = credentials()
        return None if served == previous else configuration(served)

    tls = grpc.dynamic_ssl_server_credentials(
        configuration(served), changed_configuration, require_client_authentication=True
    )
    try:
        port = server.add_secure_port(address, tls)
    except RuntimeError as error:
        raise OSError(f"cannot listen on {address} with the given certificate: {error}") from error
    if not port:
        raise OSError(f"cannot listen on {address} with the given certificate")
    return int(port)


class _DaemonThreadExecutor(futures.Executor):
    """An executor that runs each call on a new daemon thread.

    Calls are few and long-lived, and none of them may delay the exit of the process.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._lock = threading.Lock()
        self._running: set[threading.Thread] = set()

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> futures.Future[Any]:
        future: futures.Future[Any] = futures.Future()

        def run() -> None:
            try:
                future.set_result(fn(*args, **kwargs))
            except BaseException as error:  # noqa: BLE001  # An executor passes every exception to the future.
                future.set_exception(error)
            finally:
                with self._lock:
                    self._running.discard(threading.current_thread())

        thread = threading.Thread(target=run, name=self._name, daemon=True)
        with self._lock:
            self._running.add(thread)
        thread.start()
        return future

    def join(self, deadline: float) -> None:
        with self._lock:
            running = list(self._running)
        for thread in running:
            thread.join(max(0.0, deadline - clock.monotonic()))
