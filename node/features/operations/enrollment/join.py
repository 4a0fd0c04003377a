"""A member's side of a join: the exchange of a token for a certificate (see `protocol`).

The leader adds the node later, once it runs with that certificate. A join changes the membership only if it replaces a
member that no longer responds.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import logging
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple

import msgspec
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from msgspec.structs import replace

from consensus.errors import DECODE_ERRORS, ConsensusError
from consensus.model.members import LIMITED_ROLES, Member, Membership, change_refusal
from consensus.proposer import current_actor
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.auth.join_tokens import JOIN_TOKENS, StoredToken
from node.config.addresses import member_addresses
from node.errors import Conflict, InvalidRequest, ManagementError, NotFound, RegistryError, TooLarge
from node.features.operations.enrollment.authority import AUTHORITIES, Authority, require_authority
from node.features.operations.enrollment.protocol import (
    JOIN_PATH,
    REMOVAL_PATH,
    STATE_PATH,
    EnrollmentFailed,
    JoinReply,
    JoinRequest,
    Proven,
    connect,
)
from node.features.operations.enrollment.removal_proof import removal_proof
from node.features.operations.enrollment.reservations import (
    RESERVATION_MS,
    RESERVATIONS,
    Reservation,
    read_reservations,
)
from node.features.operations.enrollment.tokens import (
    decrypt_token,
    read_tokens,
    require_membership,
    settled_authority,
)
from node.features.operations.members.removal import declare_lost, revoke_access
from node.features.operations.members.status import get_cluster_status
from node.http.errors import ClientClosedRequest
from node.http.request import Receive, Request, Scope, Send
from node.http.response import Response, json_response, send_response
from node.management.hooks import GatewayHooks, HookContext
from node.management.services import Services
from node.metadata.drains import DRAINS, Drain, active_drains
from node.pki.ca import RENEWED_VALIDITY_DAYS, CertificateAuthorityError, check_member_name, valid_from
from node.pki.credentials import read_certificate
from node.schemas.api import ApiRequest

MAX_REQUEST_BYTES = 4096
SILENCE_SECONDS = 4.0  # The time between the two checks that a member does not respond. It outlasts a restart.

_ATTEMPTS = 8
_UNKNOWN_TOKEN = "the token is unknown, revoked or expired: create another with `meridian cluster token create`"  # noqa: S105


log = logging.getLogger(__name__)


class JoinState(NamedTuple):
    """The tokens by id, the reservations by name, the mod indexes that a join relies on, and the members."""

    tokens: dict[str, StoredToken]
    reservations: dict[str, Reservation]
    mod_indexes: dict[str, int]
    membership: Membership
    drains: dict[str, Drain]


def _read_join_state(txn: ReadTxn) -> JoinState:
    kinds = (JOIN_TOKENS.name, RESERVATIONS.name, AUTHORITIES.name, DRAINS.name)
    mod_indexes = {kind: txn.kind_mod_index(kind) for kind in kinds}
    return JoinState(read_tokens(txn), read_reservations(txn), mod_indexes, require_membership(txn), active_drains(txn))


async def serve_join(services: Services, scope: Scope, receive: Receive, send: Send) -> None:
    """Serve an ASGI request from a client that has no certificate. The body of an error is its message."""
    request = Request(scope, receive, send)
    with suppress(ClientClosedRequest):
        try:
            response = await _respond(services, request)
        except ManagementError as error:
            response = Response(error.status, body=str(error).encode())
        except (ConsensusError, RegistryError, OSError) as error:
            log.warning("join_failed", extra={"reason": str(error)})
            response = Response(503, body=b"the member is not ready, or its cluster has no quorum")
        await send_response(request, response)


async def _respond(services: Services, request: Request) -> Response:
    if (request.method, request.path) == ("GET", STATE_PATH.encode()):
        raise Conflict("it is a member of a cluster")
    if (request.method, request.path) == ("GET", REMOVAL_PATH.encode()):
        return Response(200, body=await removal_proof(services, request.query.decode("latin-1")))
    if (request.method, request.path) != ("POST", JOIN_PATH.encode()):
        raise NotFound("the peer API requires a member's certificate")

    body = b""
    async for chunk in request.chunks():
        body += chunk
        if len(body) > MAX_REQUEST_BYTES:
            raise TooLarge(f"a join request may have at most {MAX_REQUEST_BYTES} bytes")
    proven = _decode(body, Proven)

    await require_authority(services)  # A new cluster stores its first token before its CA.
    tokens = await services.read(read_tokens)
    if proven.token_id not in tokens:
        raise InvalidRequest(_UNKNOWN_TOKEN)
    token = await decrypt_token(tokens[proven.token_id], services.keyring)
    certificate = read_certificate(services.config).chain[0].public_bytes(Encoding.DER)
    if not hmac.compare_digest(proven.proof, token.node_proof(certificate, proven.content)):
        raise InvalidRequest("the proof of the token is wrong: check that no proxy terminates TLS on the peer API port")

    join = _decode(proven.content, JoinRequest)
    current_actor.set(request.actor)
    reply = msgspec.json.encode(await redeem(services, token.id, join))
    log.info("join_token_used", extra={"member": join.name, "client": request.client})
    return json_response(Proven(token.id, reply, token.server_proof(certificate, proven.content, reply)))


def _decode[T](content: bytes, expected: type[T]) -> T:
    try:
        return msgspec.json.decode(content, type=expected)
    except DECODE_ERRORS as error:
        raise InvalidRequest(f"invalid join request: {error}") from error


async def redeem(services: Services, token_id: str, request: JoinRequest) -> JoinReply:
    """Return a certificate for a node that has proven a token. A node can repeat its request with the same key.

    Raises:
        InvalidRequest, Conflict: the request is refused. A single-use token is not spent.
        ConsensusError, RegistryError: the cluster is unavailable.
    """
    _check_settings(services, request)
    public_key = _public_key(request.csr)
    key = hashlib.sha256(public_key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).hexdigest()

    state = await services.read(_read_join_state)
    token = _usable_token(state, token_id, request, key)
    lost = state.membership.get(request.name) if token.reusable else None
    if lost and lost.region != request.region:
        raise Conflict(f"{lost.name} is a member in region {lost.region}: choose another node.name")
    vacated = state.membership.without(request.name, revoke_ms=clock.cluster_ms()) if lost else state.membership
    _reserve_name(state._replace(membership=vacated), token, request, key)
    _drain_writes(state._replace(membership=vacated), request)

    await _dial_back(request, public_key)
    if lost:
        await _remove_silent_member(services, state.membership, request.name)

    for _ in range(_ATTEMPTS):
        state = await services.read(_read_join_state)
        token = _usable_token(state, token_id, request, key)
        reservation = _reserve_name(state, token, request, key)
        authority = await _signing_authority(services, state.membership, token, request.name)
        signer = await authority.signer.decrypt(services.keyring)

        writes = _join_writes(state, token_id, request, reservation) + _drain_writes(state, request)
        result = await services.proposer.propose(WriteResources(writes, state.mod_indexes))
        if result.status is ResultStatus.DONE:
            not_before = datetime.fromtimestamp(reservation.not_before, UTC)
            certificate = signer.sign(request.name, public_key, RENEWED_VALIDITY_DAYS, not_before)
            voters = {voter.name: (voter.raft_address, voter.peer_address) for voter in state.membership.voters}
            return JoinReply(certificate, authority.trusted_pem, voters, token.role, request.drained)
    raise Conflict("too many nodes are joining at once; try again")


def _check_settings(services: Services, request: JoinRequest) -> None:
    config = services.config
    try:
        check_member_name(request.name)
        member_addresses(request.address)
    except (CertificateAuthorityError, ValueError) as error:
        raise InvalidRequest(str(error)) from error
    if request.cluster_id not in ("", config.cluster.id):
        raise InvalidRequest(f"{request.name} has the data of another cluster: give it an empty data directory")
    if request.auth_mode != config.auth.mode:
        raise InvalidRequest(f'the cluster has auth.mode = "{config.auth.mode}": set the same on {request.name}')


def _usable_token(state: JoinState, token_id: str, request: JoinRequest, key: str) -> StoredToken:
    """Return the token if the node whose key has the hash `key` may use it, or raise InvalidRequest or Conflict."""
    token = state.tokens.get(token_id)
    if token is None or token.has_expired:
        raise InvalidRequest(_UNKNOWN_TOKEN)
    if token.key and (token.key != key or state.membership.is_revoked(token.name, token.not_before)):
        raise Conflict(f"the token has been used by {token.name}: create another with `meridian cluster token create`")
    if token.name and (token.name, token.region) != (request.name, request.region):
        raise InvalidRequest(
            f"the token is for the member {token.name} in region {token.region}: set node.name and node.region to those"
        )
    return token


def _reserve_name(state: JoinState, token: StoredToken, request: JoinRequest, key: str) -> Reservation:
    """Return the reservation of the node's name, or raise Conflict if the node could not be added under it."""
    name = request.name
    membership = state.membership
    now_ms = clock.cluster_ms()
    if membership.get(name):
        raise Conflict(
            f"{name} is already a member: choose another node.name, or see `meridian node replace` if it is lost"
        )
    earlier = state.reservations.get(name)
    if earlier and earlier.holds(name, membership) and earlier.key != key:
        raise Conflict(f"the name {name} was given to another node in the last 10 minutes: choose another node.name")

    promote = membership.joins_as_voter(token.role)
    lease = token.role not in LIMITED_ROLES
    member = Member(name, "", request.region, *member_addresses(request.address), promote=promote, lease=lease)
    if reason := change_refusal(membership.members, membership.with_member(member)):
        raise Conflict(f"{name} cannot join: {reason}")

    not_before = token.not_before or int(valid_from(membership.revoked.get(name, 0)).timestamp())
    return Reservation(key, not_before, now_ms + RESERVATION_MS)


def _join_writes(
    state: JoinState, token_id: str, request: JoinRequest, reservation: Reservation
) -> tuple[ResourceWrite, ...]:
    """Return the writes that reserve the name, and spend a single-use token."""
    name = request.name
    writes = [RESERVATIONS.write(name, reservation)]
    for other, earlier in state.reservations.items():
        if other != name and earlier.until_ms < clock.cluster_ms():
            writes.append(RESERVATIONS.write(other, None))

    token = state.tokens[token_id]
    if not token.reusable and not token.key:
        expires_ms = max(token.expires_ms or 0, reservation.until_ms)  # The node may have to repeat its request.
        spent = replace(token, name=name, region=request.region, expires_ms=expires_ms)
        spent = replace(spent, key=reservation.key, not_before=reservation.not_before)
        writes.append(JOIN_TOKENS.write(token_id, spent))
    return tuple(writes)


def _drain_writes(state: JoinState, request: JoinRequest) -> tuple[ResourceWrite, ...]:
    """Return the write that drains the node's region, if it asks for that. Raise Conflict if the region has clients.

    The drain precedes the new member in the log, so no state of that member lacks it.
    """
    region = request.region
    current = state.drains.get(region)
    if not request.drained or (current and current.until_ms is None):
        return ()
    if region in state.membership.full_regions:
        raise Conflict(
            f"{request.name} cannot join drained, because that would take the other members of region {region} out of "
            f"DNS. Join without --drained, or first run `meridian region drain {region}`"
        )
    drain = Drain(state.membership.cluster_id, clock.cluster_ms())
    return (DRAINS.write(region, drain),)


async def _dial_back(request: JoinRequest, public_key: ec.EllipticCurvePublicKey) -> None:
    """Raise Conflict unless this member reaches the node that has `public_key` on both of its ports."""
    for port, address in zip(("Raft", "peer API"), member_addresses(request.address), strict=True):
        try:
            async with connect(address) as connection:
                is_same_node = x509.load_der_x509_certificate(connection.certificate).public_key() == public_key
            problem = "" if is_same_node else "another server responds there"
        except EnrollmentFailed as error:
            problem = str(error)
        if problem:
            raise Conflict(
                f"the cluster cannot reach the {port} port of {request.name} at {address}: {problem}. Check "
                "cluster.address and the firewall. A node behind NAT needs both ports forwarded"
            )


async def _remove_silent_member(services: Services, observed: Membership, name: str) -> None:
    """Remove a member for the node that takes over its name, or raise Conflict if it responds to any member."""
    for pause_seconds in (0.0, SILENCE_SECONDS):
        await asyncio.sleep(pause_seconds)
        status = await get_cluster_status.handler(services, ApiRequest())
        if status.is_responding(name):
            raise Conflict(f"{name} is a member that is responding, so it is not replaced: choose another node.name")

    await declare_lost(services, observed, name, replaced=True)
    warnings = await revoke_access(services, name)
    log.warning("member_replaced", extra={"member": name, "warnings": warnings})


async def _signing_authority(services: Services, membership: Membership, token: StoredToken, name: str) -> Authority:
    """Return the CA. A requested rotation delays every join except a replacement, for which it waits."""
    removal = membership.last_removed(name)
    is_replacement = removal is not None and removal.replaced
    authority = await (require_authority(services) if is_replacement else settled_authority(services))
    if not token.reusable and token.ca != authority.signer.token_id:
        raise InvalidRequest("the token is for an earlier CA: create another with `meridian cluster token create`")
    return authority


def _public_key(csr: bytes) -> ec.EllipticCurvePublicKey:
    try:
        request = x509.load_pem_x509_csr(csr)
        key = request.public_key()
        if isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name == "secp256r1" and request.is_signature_valid:
            return key
    except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
        pass
    raise InvalidRequest("expected a certificate signing request for a P-256 key")


def gateway_hooks(context: HookContext) -> GatewayHooks:
    """Let nodes that have no certificate yet ask for one."""
    return GatewayHooks(serve_anonymous_peer=serve_join)
