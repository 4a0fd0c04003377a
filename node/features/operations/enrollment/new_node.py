"""A node that is not a member yet, and its two ways to become one.

Such a node listens on both of its cluster ports with a certificate that it has made itself. The cluster can thus check
that it reaches the node, and another node can ask whether it is waiting. If the host has been a member and has lost its
disk, the other members keep connecting to those ports, which shows that its cluster still exists.
"""

from __future__ import annotations

import asyncio
import hmac
import math
import re
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager, suppress
from typing import Any

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from consensus.errors import DECODE_ERRORS
from consensus.model.members import LIMITED_ROLES
from consensus.system import clock
from consensus.transport.handshake import SUFFIX
from node.config.addresses import DEFAULT_PEER_API_PORT, has_port, member_addresses
from node.config.contacts import load_contacts
from node.config.schema import Config
from node.features.operations.enrollment import data_directory
from node.features.operations.enrollment.protocol import (
    JOIN_PATH,
    STATE_PATH,
    EnrollmentFailed,
    JoinReply,
    JoinRequest,
    Proven,
    Token,
    connect,
    printable,
)
from node.http.errors import ClientClosedRequest
from node.http.request import AsgiApp, Receive, Request, Scope, Send
from node.http.response import Response, send_response
from node.http.server import HttpServer
from node.pki.ca import CertificateAuthority, CertificateAuthorityError, check_member_name, encode_key
from node.pki.certificates import cluster_id_of, utc_now
from node.pki.credentials import TLS_DIRECTORY, store_file
from node.runtime.identity import NodeIdentity
from node.storage.factory import open_store
from node.supervisor.handles import listening
from replication.stores import StoreError

MAX_VALIDITY_WAIT_SECONDS = 3.0  # A certificate for the name of a member that was just removed starts in the future.
CHECK_SECONDS = 0.05

_INDEX_QUERY = re.compile(rb"index=[0-9]{1,19}")  # The log index of a converted member that creates a cluster.

Lock = Callable[[], AbstractContextManager[None]]


class _Refused(EnrollmentFailed):
    """A member has refused the node for a reason that the other members would give too."""


class NewNode:
    """A node that can create or join a cluster. `lock` locks its data directory for each change."""

    def __init__(self, config: Config, lock: Lock) -> None:
        self._config = config
        self._lock = lock
        self._is_creating = False
        self._quiet_since = -math.inf  # When the node began to listen, or a member of a cluster last connected.
        self._expected_member = ""  # The host name for which that member has asked.

        try:
            check_member_name(config.node.name)
        except CertificateAuthorityError as error:
            raise EnrollmentFailed(f"node.name: {error}") from error
        key_file = config.data / TLS_DIRECTORY / data_directory.JOIN_KEY_FILE
        with lock():
            if not key_file.exists():
                issued = CertificateAuthority.create().issue(config.node.name)
                store_file(config.data, key_file.name, issued.certificate + issued.key)
            pem = key_file.read_bytes()
            self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            self._tls.load_cert_chain(key_file)
            self._tls.sni_callback = self._note_server_name
        certificate = x509.load_pem_x509_certificate(pem)
        self._certificate = certificate.public_bytes(Encoding.DER)
        self._new_cluster_id = cluster_id_of(certificate)  # Every attempt to create a cluster uses the same id.
        self._key: Any = load_pem_private_key(pem, None)

    @asynccontextmanager
    async def listen(self) -> AsyncIterator[None]:
        """Serve both cluster ports while the block runs. Raises HandleUnavailable if one is in use."""
        async with AsyncExitStack() as stack:
            for address in (self._config.listen.raft, self._config.listen.peer_api):
                server = HttpServer(asgi_app(self._respond), self._config.limits, tls=self._tls)
                await server.start(stack.enter_context(listening(address)))
                stack.push_async_callback(server.drain, 0)
            self._quiet_since = clock.monotonic()
            yield

    def _note_server_name(self, connection: object, server_name: str | None, context: object) -> None:
        """Note a member's connection. Its TLS handshake names the member that it expects, and fails afterwards."""
        if server_name and server_name.endswith(SUFFIX):
            self._expected_member = server_name
            self._quiet_since = clock.monotonic()

    async def _require_no_cluster(self) -> None:
        """Wait until no member has connected for `create_wait_seconds`. Raise EnrollmentFailed if one does."""
        quiet_since = self._quiet_since
        deadline = quiet_since + self._config.supervisor.create_wait_seconds
        while clock.monotonic() < deadline:
            await asyncio.sleep(CHECK_SECONDS)
            if self._quiet_since != quiet_since:
                member, _, cluster_id = printable(self._expected_member.encode()).removesuffix(SUFFIX).rpartition(".")
                raise EnrollmentFailed(
                    f"no cluster was created, because this address belongs to the member {member} of cluster "
                    f"{cluster_id}, whose other members are running. Run `meridian node replace {member}` on one of "
                    "them, and join with the token that it prints. To give up that cluster, stop its members first"
                )

    async def _respond(self, request: Request) -> Response:
        if self._is_creating:
            return Response(503, body=b"it is creating a cluster")
        own_index = data_directory.converted_index(self._config)
        if own_index is not None and _INDEX_QUERY.fullmatch(request.query):
            return _compare_converted(own_index, int(request.query.partition(b"=")[2]))
        if data_directory.has_data(self._config):
            return Response(503, body=b"it is waiting with data, so create the cluster there")
        return Response(200 if request.path == STATE_PATH.encode() else 503, body=b"it is waiting for a cluster")

    async def create(self, authority: CertificateAuthority | None = None) -> None:
        """Make this node the first member of a new cluster, by default with a new CA.

        Raises:
            EnrollmentFailed: another node of `cluster.join` is not waiting, a member of a cluster connects, or the data
                or the store is unsuitable.
            IdentityError, HandleUnavailable, OSError: the data directory is incomplete, in use or failing.
        """
        config = self._config
        token = Token.read(config.cluster.token_file) if config.cluster.token_file else None
        if config.cluster.role in LIMITED_ROLES:
            raise EnrollmentFailed(f"this node has the role {config.cluster.role}: create the cluster on a voter")
        if self._is_creating:
            raise EnrollmentFailed("this node is already creating a cluster")

        self._is_creating = True  # This comes first, so that of two nodes that try at once at most one succeeds.
        try:
            problems = await asyncio.gather(*map(self._why_not_waiting, self._join_addresses()))
            if any(problems):
                raise EnrollmentFailed(
                    "no cluster was created, because every other node in cluster.join must be running and waiting for "
                    f"one: {'; '.join(filter(None, problems))}"
                )
            await self._require_no_cluster()
            with self._lock():
                if load_contacts(config.data):
                    raise EnrollmentFailed("no cluster was created, because this node has just joined one")
                identity = data_directory.founder_identity(config, authority, self._new_cluster_id)
                await self._check_bucket(identity)
                await asyncio.to_thread(data_directory.install_new_cluster, config, identity, authority, token)
        finally:
            self._is_creating = load_contacts(config.data) is not None

    async def _check_bucket(self, identity: NodeIdentity) -> None:
        """Open the node's bucket, if it has one, which refuses the store of another cluster."""
        try:
            async with AsyncExitStack() as stack:
                if self._config.bucket:
                    await open_store(self._config, identity, stack)
        except StoreError as error:
            data_directory.discard_unused_identity(self._config)  # A restore needs an empty data directory.
            raise EnrollmentFailed(f"no cluster was created: {error}") from error

    async def _why_not_waiting(self, address: str) -> str:
        own_index = data_directory.converted_index(self._config)
        path = STATE_PATH if own_index is None else f"{STATE_PATH}?index={own_index}"
        try:
            async with connect(address) as connection:
                if connection.certificate == self._certificate:
                    return ""
                status, body = await connection.send("GET", path)
        except EnrollmentFailed as error:
            return f"{address}: {error}"
        return "" if status == 200 else f"{address}: {printable(body)}"

    async def join(self, token: Token, *, drained: bool | None = None) -> None:
        """Get a certificate from the first available member in the token or in `cluster.join`, and store it.

        `drained` is whether the node's region starts out of DNS. By default, the last choice applies.

        Raises:
            EnrollmentFailed: no member is available, or the cluster has refused the node.
            IdentityError, HandleUnavailable, OSError: the data directory is incomplete, in use or failing.
        """
        config = self._config
        if drained is not None:
            data_directory.set_joins_drained(config, drained)
        request = JoinRequest(
            name=config.node.name,
            region=config.node.region,
            address=config.cluster.address,
            csr=signing_request(self._key),
            auth_mode=config.auth.mode,
            cluster_id=data_directory.former_cluster_id(config),
            drained=data_directory.joins_drained(config),
        )
        reply = await self._ask_members(token, request)
        with self._lock():
            if self._is_creating:
                raise EnrollmentFailed("this node is creating a cluster")
            if data_directory.joins_drained(config) and not reply.drained:
                raise EnrollmentFailed("this attempt began before the node was told to join drained")
            data_directory.install_membership(config, token, reply, encode_key(self._key))

        valid_in = x509.load_pem_x509_certificate(reply.certificate).not_valid_before_utc - utc_now()
        await asyncio.sleep(min(valid_in.total_seconds(), MAX_VALIDITY_WAIT_SECONDS))

    async def _ask_members(self, token: Token, request: JoinRequest) -> JoinReply:
        problems = []
        for address in self._join_addresses(*token.contacts):
            try:
                reply = await request_certificate(address, token, msgspec.json.encode(request))
            except _Refused:
                raise
            except EnrollmentFailed as error:
                problems.append(f"{address}: {error}")
                continue
            if reply.drained == request.drained:
                return reply
            problems.append(f"{address}: its release cannot add a drained region, so upgrade it first")
        raise EnrollmentFailed("; ".join(problems) or "cluster.join names no other node")

    def _join_addresses(self, *first: str) -> list[str]:
        """Return the distinct peer API addresses in `first` and in `cluster.join`, except for this node's."""
        cluster = self._config.cluster
        _, own_address = member_addresses(cluster.address)
        configured = [
            address if has_port(address) else f"{address}:{DEFAULT_PEER_API_PORT}" for address in cluster.join
        ]
        return [address for address in dict.fromkeys([*first, *configured]) if address != own_address]


def _compare_converted(own_index: int, founder_index: int) -> Response:
    """Let a converted member create the cluster unless this one has newer data, which its join would set aside."""
    if founder_index >= own_index:
        return Response(200, body=b"it is waiting for a cluster")
    return Response(503, body=b"it has newer data, up to log index %d, so create the cluster there" % own_index)


def signing_request(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return a PEM certificate signing request. The cluster uses only its public key."""
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)


async def request_certificate(address: str, token: Token, request: bytes) -> JoinReply:
    """Send the JSON of a `JoinRequest`, and return the reply of a server that proves the token.

    Raises:
        EnrollmentFailed: the server is unavailable, has refused the request, or does not know the token.
    """
    async with connect(address) as connection:
        proven = Proven(token.id, request, token.node_proof(connection.certificate, request))
        status, body = await connection.send("POST", JOIN_PATH, msgspec.json.encode(proven))
    if status == 404:
        raise EnrollmentFailed("it is not the peer API port of a compatible build of Meridian")
    if status == 409:
        raise _Refused(printable(body))
    if status != 200:
        raise EnrollmentFailed(printable(body))

    with suppress(*DECODE_ERRORS):
        reply = msgspec.json.decode(body, type=Proven)
        if hmac.compare_digest(reply.proof, token.server_proof(connection.certificate, request, reply.content)):
            return msgspec.json.decode(reply.content, type=JoinReply)
    raise EnrollmentFailed("it has not proven that it knows the token")


def asgi_app(respond: Callable[[Request], Awaitable[Response]]) -> AsgiApp:
    """Return an ASGI application that sends the result of `respond` for each request."""

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive, send)
        with suppress(ClientClosedRequest):
            await send_response(request, await respond(request))

    return app
