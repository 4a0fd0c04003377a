"""The operations on join tokens. The log stores each token's secret encrypted (see `node.auth.join_tokens`)."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta
from msgspec.structs import replace

from consensus.model.members import MAX_MEMBERS, JoinRole, Membership
from consensus.proposer import Proposer
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.cluster import get_membership
from consensus.state.read.view import ReadTxn
from consensus.system import clock, entropy
from node.access import Action, InvalidCredentials
from node.auth.join_tokens import JOIN_TOKENS, StoredToken, short_id, stored_tokens
from node.auth.principal import Login, Principal
from node.auth.state import AccessState, StateCache
from node.errors import Conflict, InvalidRequest, NotFound, SecretUnavailable
from node.features.identity.access.delegation import creator_fields
from node.features.operations.enrollment.authority import Authority, require_authority
from node.features.operations.enrollment.protocol import SECRET_BYTES, Token
from node.features.operations.members.removal import declare_lost, latest_member, revoke_access
from node.features.operations.members.status import get_cluster_status
from node.management.operation import operation
from node.management.services import Services
from node.resources.keys import Keyring
from node.schemas.api import ApiRequest, Page, Time
from node.schemas.base import Schema
from node.telemetry.logs import timestamp

DEFAULT_TTL_SECONDS = 3600
MAX_TOKENS = 4 * MAX_MEMBERS
MAX_CONTACTS = 3

_PURPOSE = "the secret of a join token"

Ttl = Annotated[int, Meta(ge=1, le=7 * 86400, description="The time, in seconds, for which a token is valid.")]


def read_tokens(txn: ReadTxn) -> dict[str, StoredToken]:
    """Return all tokens by id, of which some count as expired.

    Those are the single-use tokens that their creators could no longer create, or with which a member that has since
    been removed could join under any name.
    """
    access = StateCache().load(txn)
    membership = get_membership(txn)
    revocation_mark = membership.revocation_mark if membership else 0
    tokens = stored_tokens(txn)
    for token_id, token in tokens.items():
        is_for_any_node = not (token.reusable or token.name)
        is_exposed = token.revocation_mark not in (None, revocation_mark)
        if (is_for_any_node and is_exposed) or not _has_creator(access, token):
            tokens[token_id] = replace(token, expires_ms=0)
    return tokens


def require_membership(txn: ReadTxn) -> Membership:
    """Return the membership, or raise Conflict if there is none."""
    membership = get_membership(txn)
    if membership is None:
        raise Conflict("the cluster has not recorded its members yet; try again")
    return membership


async def decrypt_token(stored: StoredToken, keyring: Keyring) -> Token:
    """Return a stored token with its secret. Raises SecretUnavailable as `Keyring.decrypt` does."""
    return Token(bytes.fromhex(await keyring.decrypt(stored.secret, _PURPOSE)))


async def _token_write(token: Token, stored: StoredToken, keyring: Keyring) -> ResourceWrite:
    secret = await keyring.encrypt(token.secret.hex(), _PURPOSE)
    return JOIN_TOKENS.write(token.id, replace(stored, secret=secret))


async def register_first_token(token: Token, revocation_mark: int, proposer: Proposer, keyring: Keyring) -> None:
    """Store the token with which the cluster was created, as a reusable one that does not expire."""
    stored = StoredToken(reusable=True, created_by="operator", revocation_mark=revocation_mark)
    write = await _token_write(token, stored, keyring)
    await proposer.propose(WriteResources((write,)))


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
    """A request for join tokens.

    Attributes:
        ttl_seconds: By default, a single-use token is valid for an hour, and a reusable one until it is revoked.
        role: With auto, a node gets the role in its configuration.
        reusable: Whether any number of nodes can join with a token, and replace members that do not respond.
    """

    count: Annotated[int, Meta(ge=1, le=MAX_MEMBERS)] = 1
    ttl_seconds: Ttl | None = None
    role: JoinRole = "auto"
    reusable: bool = False


class ReplaceRequest(ApiRequest, frozen=True):
    """The member to replace."""

    member: Annotated[str, Meta(max_length=63)]
    ttl_seconds: Ttl = DEFAULT_TTL_SECONDS


class NewTokens(Schema, frozen=True):
    """New join tokens, which cannot be shown again. `expires` is null if they do not expire."""

    tokens: tuple[str, ...]
    expires: Time | None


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
    expires: Time | None
    reusable: bool


@operation("GET", "/cluster/tokens", Action.INSPECT, Conflict)
async def list_join_tokens(services: Services, _: ApiRequest) -> Page[TokenSummary]:
    """List the join tokens that are still valid, without their secrets."""
    tokens = await services.read(read_tokens)
    valid = [_summary(token_id, token) for token_id, token in tokens.items() if not token.has_expired]
    return Page(items=tuple(valid), next=None)


@operation("DELETE", "/cluster/tokens/{id}", Action.MANAGE, NotFound, Conflict)
async def delete_join_token(services: Services, deletion: TokenDeletion) -> TokenSummary:
    """Revoke a join token. A node that has already used it keeps its certificate."""
    tokens = await services.read(read_tokens)
    for token_id, token in tokens.items():
        summary = _summary(token_id, token)
        if summary.id == deletion.id:
            await services.proposer.propose(WriteResources((JOIN_TOKENS.write(token_id, None),)))
            return summary
    raise NotFound(f"there is no join token with the id {deletion.id}; see `meridian cluster token list`")


def _summary(token_id: str, token: StoredToken) -> TokenSummary:
    return TokenSummary(short_id(token_id), token.role, token.name, token.created_by, _expiry(token), token.reusable)


def _expiry(token: StoredToken) -> Time | None:
    return None if token.expires_ms is None else timestamp(token.expires_ms)


@operation("POST", "/cluster/tokens", Action.MANAGE, Conflict, SecretUnavailable)
async def create_tokens(services: Services, request: TokenRequest) -> NewTokens:
    """Create tokens with which new nodes join the cluster.

    The caller must have logged in within the last five minutes. Single-use tokens end if the caller's credentials do,
    or if a member is removed.
    """
    services.caller.require_recent_login()
    stored = StoredToken(reusable=request.reusable, role=request.role)
    if request.ttl_seconds or not request.reusable:
        stored = replace(stored, expires_ms=clock.cluster_ms() + 1000 * (request.ttl_seconds or DEFAULT_TTL_SECONDS))
    authority = await settled_authority(services)
    return await _create(services, authority, stored, request.count)


@operation("POST", "/cluster/replacements", Action.MANAGE, InvalidRequest, Conflict, SecretUnavailable)
async def replace_member(services: Services, request: ReplaceRequest) -> Replacement:
    """Remove a member that is not responding, and create a token with which a node takes over its name and role."""
    name = request.member
    services.caller.require_recent_login()
    authority = await settled_authority(services)
    observed = await services.read(require_membership)

    member = latest_member(observed, name)
    is_current = member in observed.members
    if is_current:
        await _require_stopped(services, name)

    # These steps are repeated for a removed member, because an earlier request may not have completed them.
    membership = await declare_lost(services, observed, name, replaced=True)
    warnings = await revoke_access(services, name)
    if not is_current and membership.revoked != observed.revoked:
        warnings.append(f"all earlier certificates for {name} are revoked, so its replacement must use this token")

    expires_ms = clock.cluster_ms() + 1000 * request.ttl_seconds
    stored = StoredToken(expires_ms=expires_ms, role=member.role, name=name, region=member.region)
    created = await _create(services, authority, stored, count=1)
    return Replacement(created.tokens, created.expires, tuple(warnings))


async def _require_stopped(services: Services, name: str) -> None:
    status = await get_cluster_status.handler(services, ApiRequest())
    if status.is_responding(name):
        raise Conflict(
            f"{name} is responding, and may have the only copy of some blobs: run `meridian node remove {name}` "
            "to copy them, and then repeat this command. See docs/how-to/manage-members.md#replace-a-member"
        )


async def settled_authority(services: Services) -> Authority:
    """Return the CA, or raise Conflict if no node can join at the moment."""
    authority = await require_authority(services)
    if authority.is_rotating and not authority.is_automatic:
        raise Conflict(
            "no node can join while the CA is being rotated: `meridian cluster rotate-ca` shows the progress. "
            "If it waits for a lost member, remove that member with `meridian node remove --force`"
        )
    return authority


async def _create(services: Services, authority: Authority, stored: StoredToken, count: int) -> NewTokens:
    tokens = await services.read(read_tokens)
    expired = [token_id for token_id, token in tokens.items() if token.has_expired]
    if len(tokens) - len(expired) + count > MAX_TOKENS:
        raise Conflict(f"a cluster can have at most {MAX_TOKENS} join tokens: revoke some, or wait until they expire")

    caller = services.caller
    stored = replace(stored, created_by=caller.name, creators=creator_fields(caller)["creators"])
    if not stored.reusable:
        credential_id = caller.login.credential if isinstance(caller, Principal) else ""
        stored = replace(stored, ca=authority.signer.token_id, creator_credential=credential_id)

    membership = await services.read(require_membership)
    stored = replace(stored, revocation_mark=membership.revocation_mark)
    contacts = _contacts(membership, services.config.node.name)
    new = [Token(entropy.token_bytes(SECRET_BYTES), contacts) for _ in range(count)]
    writes = [await _token_write(token, stored, services.keyring) for token in new]
    deletions = [JOIN_TOKENS.write(token_id, None) for token_id in expired]
    result = await services.proposer.propose(WriteResources((*writes, *deletions)))
    if result.status is not ResultStatus.DONE:
        raise Conflict("the tokens were not stored; try again")
    return NewTokens(tokens=tuple(token.encode() for token in new), expires=_expiry(stored))


def _contacts(membership: Membership, own_name: str) -> tuple[str, ...]:
    """Return the peer addresses for a token. This member comes first, and then the voters."""
    members = sorted(membership.members, key=lambda member: (member.name != own_name, not member.voter))
    return tuple(member.peer_address for member in members[:MAX_CONTACTS])
