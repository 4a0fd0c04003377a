"""Join tokens, and their exchange for a certificate.

A token contains a secret, the fingerprint of the CA and the addresses of some members. The log stores only a hash of
the secret. Redeeming a token does not change the membership: the leader adds the node once it runs.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Annotated, NamedTuple, Self

import msgspec
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from msgspec import Meta
from msgspec.structs import replace

from consensus.errors import DECODE_ERRORS
from consensus.model.bootstrap import bootstrap_refusal
from consensus.model.members import LIMITED_ROLES, MAX_MEMBERS, JoinRole, Member, MemberName, Membership, change_refusal
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.cluster import get_membership
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock, entropy
from node.access import Action, InvalidCredentials
from node.auth.principal import Login, Principal
from node.auth.state import AccessState, StateCache
from node.config.addresses import member_addresses, member_entry
from node.errors import Conflict, InvalidRequest, NotFound, SecretUnavailable
from node.features.operations.enrollment.authority import Authority, require_authority
from node.features.operations.members.removal import declare_lost, latest_member, revoke_access
from node.features.operations.members.status import get_cluster_status
from node.management.operation import operation
from node.management.services import Services
from node.pki.ca import RENEWED_VALIDITY_DAYS, CertificateAuthorityError, valid_from
from node.pki.certificates import fingerprint
from node.schemas.api import ApiRequest, Page, Time
from node.schemas.base import Schema
from node.telemetry.logs import timestamp

KIND = "JoinToken"  # An internal kind, which the API does not expose. The name of a resource is the hash of the secret.
DEFAULT_TTL_SECONDS = 3600
MAX_TOKENS = 4 * MAX_MEMBERS
MAX_CONTACTS = 3
ID_CHARACTERS = 12  # The part of the stored name that lists show.
RESERVATION_MS = 10 * 60 * 1000  # How long a name is kept for a node that has received a certificate.

_PREFIX = "meridian1_"
_ATTEMPTS = 8

Ttl = Annotated[int, Meta(ge=1, le=7 * 86400, description="The time, in seconds, for which a token is valid.")]


class Token(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The contents of a join token.

    Attributes:
        pin: The SHA-256 hash of the CA's certificate.
        contacts: The peer API addresses of some members, by name.
        name, region: The member that the token replaces, if any.
    """

    secret: bytes
    pin: bytes
    contacts: dict[MemberName, str]
    name: str = ""
    region: str = ""

    def encode(self) -> str:
        """Encode the token as one word that needs no quoting in a shell."""
        return _PREFIX + base64.urlsafe_b64encode(msgspec.msgpack.encode(self)).decode().rstrip("=")

    @classmethod
    def decode(cls, text: str) -> Self:
        """Decode the result of `encode`, or raise ValueError."""
        encoded = text.strip().removeprefix(_PREFIX)
        try:
            return msgspec.msgpack.decode(base64.urlsafe_b64decode(encoded + "=="), type=cls)
        except (*DECODE_ERRORS, ValueError) as error:
            raise ValueError("this is not a complete join token: create one with `meridian cluster token`") from error


class StoredToken(msgspec.Struct, frozen=True, omit_defaults=True):
    """A token in the state, which is valid only while the CA with the fingerprint `ca` signs.

    It is also valid only while the credential `creator_credential` of `created_by` has the permission manage. That
    field is "" for a token that was created without a login. A used token also has the name, the key's hash and the
    `not_before` of the certificate.
    """

    expires_ms: int
    role: JoinRole = "auto"
    name: str = ""
    region: str = ""
    key: str = ""
    not_before: int = 0
    reserved_until_ms: int = 0
    ca: str = ""
    created_by: str = ""
    creator_credential: str = ""


def token_id(secret: bytes) -> str:
    """Return the name under which a token is stored."""
    return hashlib.sha256(secret).hexdigest()


class _JoinState(NamedTuple):
    """The tokens by id, the mod index of their kind, and the membership."""

    tokens: dict[str, StoredToken]
    mod_index: int
    membership: Membership


def _read_join_state(txn: ReadTxn) -> _JoinState:
    membership = get_membership(txn)
    if membership is None:
        raise Conflict("the cluster has not recorded its members yet; try again")

    access = StateCache().load(txn)
    tokens = {}
    for stored in list_resources(txn, KIND):
        token = msgspec.json.decode(stored.spec, type=StoredToken)
        if clock.is_future(stored.time_ms, clock.cluster_ms()):  # A fast clock must not extend a token's life.
            token = replace(token, expires_ms=0, reserved_until_ms=0)
        if not _has_creator(access, token):
            token = replace(token, expires_ms=0)
        tokens[stored.name] = token
    return _JoinState(tokens, txn.kind_mod_index(KIND), membership)


def _has_creator(access: AccessState, token: StoredToken) -> bool:
    """Return whether the credential that created a token could still do so."""
    if not token.creator_credential:
        return True
    try:
        creator = Principal(access, Login(token.created_by, token.creator_credential))
    except InvalidCredentials:
        return False
    return creator.allows(Action.MANAGE) and creator.expires_ms > clock.cluster_ms()


class TokenRequest(ApiRequest, frozen=True):
    """A request for join tokens. With the role auto, a node becomes a voter if the cluster has fewer than three."""

    count: Annotated[int, Meta(ge=1, le=MAX_MEMBERS)] = 1
    ttl_seconds: Ttl = DEFAULT_TTL_SECONDS
    role: JoinRole = "auto"


class ReplaceRequest(ApiRequest, frozen=True):
    """The member to replace."""

    member: Annotated[str, Meta(max_length=63)]
    ttl_seconds: Ttl = DEFAULT_TTL_SECONDS


class NewTokens(Schema, frozen=True):
    """Join tokens, each of which lets one node join. They cannot be shown again."""

    tokens: tuple[str, ...]
    expires: Time


class Replacement(NewTokens, frozen=True):
    """The token for the replacement of a member, and warnings about that member's removal."""

    warnings: tuple[str, ...] = ()


class TokenDeletion(ApiRequest, frozen=True):
    """A request to revoke a join token."""

    id: Annotated[str, Meta(max_length=64)]


class TokenSummary(Schema, frozen=True):
    """A join token that is still valid. `member` is the node that has used it, or that it replaces, or ""."""

    id: str
    role: JoinRole
    member: str
    created_by: str
    expires: Time


@operation("GET", "/cluster/tokens", Action.INSPECT, Conflict)
async def list_join_tokens(services: Services, _: ApiRequest) -> Page[TokenSummary]:
    """List the join tokens that are still valid, without their secrets."""
    state = await services.read(_read_join_state)
    valid = [_summary(name, token) for name, token in state.tokens.items() if token.expires_ms > clock.cluster_ms()]
    return Page(items=tuple(valid), next=None)


@operation("DELETE", "/cluster/tokens/{id}", Action.MANAGE, NotFound, Conflict)
async def delete_join_token(services: Services, deletion: TokenDeletion) -> TokenSummary:
    """Revoke a join token. A node that has already used it keeps its certificate."""
    state = await services.read(_read_join_state)
    for name, token in state.tokens.items():
        summary = _summary(name, token)
        if summary.id == deletion.id:
            await services.proposer.propose(WriteResources((ResourceWrite(KIND, name, None),)))
            return summary
    raise NotFound(f"there is no join token with the id {deletion.id}; see `meridian cluster token list`")


def _summary(name: str, token: StoredToken) -> TokenSummary:
    return TokenSummary(name[:ID_CHARACTERS], token.role, token.name, token.created_by, timestamp(token.expires_ms))


@operation("POST", "/cluster/tokens", Action.MANAGE, Conflict, SecretUnavailable)
async def create_tokens(services: Services, request: TokenRequest) -> NewTokens:
    """Create single-use tokens with which new nodes join the cluster.

    The caller must have logged in within the last five minutes. The tokens end if the caller's credentials do.
    """
    services.caller.require_recent_login()
    stored = StoredToken(clock.cluster_ms() + 1000 * request.ttl_seconds, request.role)
    authority = await _settled_authority(services)
    return await _create(services, authority, stored, request.count)


@operation("POST", "/cluster/replacements", Action.MANAGE, InvalidRequest, Conflict, SecretUnavailable)
async def replace_member(services: Services, request: ReplaceRequest) -> Replacement:
    """Remove a member that is not responding, and create a token with which a node takes over its name and role."""
    name = request.member
    services.caller.require_recent_login()
    authority = await _settled_authority(services)
    state = await services.read(_read_join_state)

    member = latest_member(state.membership, name)
    is_current = member in state.membership.members
    if is_current:
        await _require_stopped(services, name)

    # These steps are repeated for a removed member, because an earlier request may not have completed them.
    membership = await declare_lost(services, state.membership, name, replaced=True)
    warnings = await revoke_access(services, name)
    if not is_current and membership.revoked != state.membership.revoked:
        warnings.append(f"all earlier certificates for {name} are revoked, so its replacement must use this token")
    if name in state.membership.bootstrap_lists:
        warnings.append(f"the old {name} has cluster.bootstrap, so make sure that it never starts again")

    stored = StoredToken(clock.cluster_ms() + 1000 * request.ttl_seconds, member.role, name, member.region)
    created = await _create(services, authority, stored, count=1)
    return Replacement(created.tokens, created.expires, tuple(warnings))


async def _require_stopped(services: Services, name: str) -> None:
    status = await get_cluster_status.handler(services, ApiRequest())
    if status.is_responding(name):
        raise Conflict(
            f"{name} is responding, and may have the only copy of some blobs: run `meridian node remove {name}` "
            "to copy them, and then repeat this command. See docs/how-to/manage-members.md#replace-a-member"
        )


async def _settled_authority(services: Services) -> Authority:
    """Return the CA, or raise Conflict if no node can join at the moment."""
    authority = await require_authority(services)
    if authority.is_rotating:
        raise Conflict(
            "no node can join while the CA is being rotated: `meridian cluster rotate-ca` shows the progress. "
            "If it waits for a lost member, remove that member with `meridian node remove --force`"
        )
    return authority


async def _create(services: Services, authority: Authority, stored: StoredToken, count: int) -> NewTokens:
    state = await services.read(_read_join_state)
    expired = [name for name, token in state.tokens.items() if token.expires_ms < clock.cluster_ms()]
    if len(state.tokens) - len(expired) + count > MAX_TOKENS:
        raise Conflict(f"a cluster can have at most {MAX_TOKENS} join tokens: wait until some have expired")

    contacts = _contacts(state.membership, services.config.node.name)
    caller = services.caller
    credential_id = caller.login.credential if isinstance(caller, Principal) else ""
    ca = fingerprint(authority.signer.certificate)
    stored = replace(stored, ca=ca, created_by=caller.name, creator_credential=credential_id)
    pin = bytes.fromhex(stored.ca)
    new = [Token(entropy.token_bytes(16), pin, contacts, stored.name, stored.region) for _ in range(count)]

    writes = [ResourceWrite(KIND, token_id(token.secret), msgspec.json.encode(stored)) for token in new]
    deletions = [ResourceWrite(KIND, name, None) for name in expired]
    result = await services.proposer.propose(WriteResources((*writes, *deletions)))
    if result.status is not ResultStatus.DONE:
        raise Conflict("the tokens were not stored; try again")
    return NewTokens(tokens=tuple(token.encode() for token in new), expires=timestamp(stored.expires_ms))


def _contacts(membership: Membership, own_name: str) -> dict[MemberName, str]:
    """Return the peer addresses for a token. This member comes first, and then the voters."""
    members = sorted(membership.members, key=lambda member: (member.name != own_name, not member.voter))
    return {member.name: member.peer_address for member in members[:MAX_CONTACTS]}


class JoinRequest(Schema, frozen=True):
    """A node's request to join. `address` is its `HOST:PORT/PORT`, and `csr` a PEM request that proves its key."""

    secret: bytes
    name: MemberName
    region: Annotated[str, Meta(max_length=32)]
    address: str
    csr: bytes


class JoinReply(Schema, frozen=True):
    """A new member's PEM certificate, the CAs to trust, the voters as `cluster.members` entries, and its role.

    `auth_mode` is that of the member that replies.
    """

    certificate: bytes
    trusted: bytes
    voters: tuple[str, ...]
    role: JoinRole
    auth_mode: str = "none"


async def redeem(services: Services, request: JoinRequest) -> JoinReply:
    """Use up a token and return a certificate. The node that used a token can repeat the request with the same key.

    Raises:
        InvalidRequest, Conflict: the request is refused.
        ConsensusError, RegistryError: the cluster is unavailable.
    """
    public_key = _public_key(request.csr)
    key_hash = hashlib.sha256(public_key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).hexdigest()
    for _ in range(_ATTEMPTS):
        tokens, mod_index, membership = await services.read(_read_join_state)
        used = use_token(request, key_hash, tokens, membership, clock.cluster_ms())

        authority = await _settled_authority(services)
        if used.ca != fingerprint(authority.signer.certificate):
            raise InvalidRequest("the token is for an earlier CA: create another with `meridian cluster token`")

        signer = await authority.signer.decrypt(services.keyring)
        not_before = datetime.fromtimestamp(used.not_before, UTC)
        try:
            certificate = signer.sign(request.name, public_key, RENEWED_VALIDITY_DAYS, not_before)
        except CertificateAuthorityError as error:
            raise InvalidRequest(str(error)) from error

        write = ResourceWrite(KIND, token_id(request.secret), msgspec.json.encode(used))
        result = await services.proposer.propose(WriteResources((write,), {KIND: mod_index}))
        if result.status is ResultStatus.DONE:
            voters = [member_entry(voter.name, voter.raft_address, voter.peer_address) for voter in membership.voters]
            return JoinReply(
                certificate=certificate,
                trusted=authority.trusted_pem,
                voters=tuple(voters),
                role=used.role,
                auth_mode=services.config.auth.mode,
            )
    raise Conflict("too many nodes are joining at once; try again")


def use_token(
    request: JoinRequest, key: str, tokens: Mapping[str, StoredToken], membership: Membership, now_ms: int
) -> StoredToken:
    """Return the request's token as used by the key with the hash `key`, or raise InvalidRequest or Conflict."""
    token = tokens.get(token_id(request.secret))
    name = request.name
    if token is None or token.expires_ms <= now_ms:
        raise InvalidRequest("the token is unknown or has expired: create another with `meridian cluster token`")
    if token.key and (token.key != key or membership.is_revoked(token.name, token.not_before)):
        raise Conflict(f"the token has been used by {token.name}: create another with `meridian cluster token`")
    if token.name and (token.name, token.region) != (name, request.region):
        raise InvalidRequest(f"the token is for the member {token.name} in region {token.region}")

    if membership.get(name):
        raise Conflict(
            f"{name} is already a member: choose another --name, or see `meridian node replace` if it is lost"
        )
    reservations = [other for other in tokens.values() if other.name == name and other.reserved_until_ms > now_ms]
    if any(other.key != key and not membership.is_revoked(name, other.not_before) for other in reservations):
        raise Conflict(f"the name {name} was given to another node in the last 10 minutes: choose another --name")

    promote = membership.joins_as_voter(token.role)
    lease = token.role not in LIMITED_ROLES
    try:
        member = Member(name, "", request.region, *member_addresses(request.address), promote=promote, lease=lease)
    except ValueError as error:
        raise InvalidRequest(str(error)) from error
    joined = membership.with_member(member)
    if reason := change_refusal(membership.members, joined) or bootstrap_refusal(membership, joined):
        raise Conflict(f"{name} cannot join: {reason}")

    reserved_until_ms = now_ms + RESERVATION_MS
    expires_ms = token.expires_ms if token.key else max(token.expires_ms, reserved_until_ms)
    not_before = token.not_before or int(valid_from(membership.revoked.get(name, 0)).timestamp())
    return replace(
        token,
        expires_ms=expires_ms,
        name=name,
        region=request.region,
        key=key,
        not_before=not_before,
        reserved_until_ms=reserved_until_ms,
    )


def _public_key(csr: bytes) -> ec.EllipticCurvePublicKey:
    try:
        request = x509.load_pem_x509_csr(csr)
        key = request.public_key()
        if isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name == "secp256r1" and request.is_signature_valid:
            return key
    except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion):
        pass
    raise InvalidRequest("expected a certificate signing request for a P-256 key")
