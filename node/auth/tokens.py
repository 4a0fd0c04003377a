"""Access tokens and refresh tokens, which are JWTs signed with ES256 (RFC 7519, RFC 8725).

A token proves identity and limits scope. It grants nothing by itself, because every request is checked against the
current role bindings. The scopes are those of the Docker token flow (https://distribution.github.io/distribution/spec/
auth/scope/), with `registry:api:*` added for a token that is not limited.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache

import msgspec
from joserfc import jws, jwt
from joserfc.errors import JoseError
from joserfc.jwk import ECKey

from consensus.errors import InvalidName
from consensus.model.names import RepositoryName
from consensus.system import clock
from node.access import ALL_REPOSITORIES, Action, InvalidCredentials
from node.auth.principal import Login, Principal, TokenScope
from node.auth.state import AccessState
from node.http.errors import MalformedRequest

ISSUER = "meridian"
ACCESS = "meridian"  # The audience of access tokens.
REFRESH = "meridian-refresh"  # The audience of refresh tokens.
MAX_TOKEN_BYTES = 16 * 1024
MAX_SCOPES = 64
MAX_SCOPE_CHARACTERS = 4096
MAX_CLOCK_SKEW_SECONDS = 60

_ALGORITHM = "ES256"
_REPOSITORY_ACTIONS = (Action.PULL, Action.PUSH, Action.DELETE)
_SCOPE = re.compile(r"(?P<type>[a-z]+)(\([a-z]+\))?:(?P<name>.+):(?P<actions>[^:]*)")


class AccessEntry(msgspec.Struct, frozen=True):
    """One granted scope."""

    type: str
    name: str
    actions: tuple[str, ...]

    def __str__(self) -> str:
        return f"{self.type}:{self.name}:{','.join(self.actions)}"


CATALOG = AccessEntry("registry", "catalog", ("*",))
API = AccessEntry("registry", "api", ("*",))


class _Claims(msgspec.Struct, frozen=True, omit_defaults=True):
    iss: str
    aud: str
    sub: str
    exp: int
    nbf: int
    iat: int
    access: tuple[AccessEntry, ...]
    cid: str = ""
    sid: str = ""
    ext: str = ""
    auth_time: int = 0


def parse_scopes(values: Iterable[str]) -> list[AccessEntry]:
    """Parse `scope` parameters, each of which can have several scopes. Scopes of an unknown form are left out.

    Raises:
        MalformedRequest: there are too many.
    """
    scopes = [scope for value in values for scope in value.replace("+", " ").split()]
    if len(scopes) > MAX_SCOPES or sum(map(len, scopes)) > MAX_SCOPE_CHARACTERS:
        raise MalformedRequest(f"too many scopes: the limits are {MAX_SCOPES} and {MAX_SCOPE_CHARACTERS} characters")
    matches = filter(None, map(_SCOPE.fullmatch, dict.fromkeys(scopes)))
    return [AccessEntry(match["type"], match["name"], tuple(match["actions"].split(","))) for match in matches]


def grant(principal: Principal, requested: Iterable[AccessEntry]) -> tuple[AccessEntry, ...]:
    """Return the part of the requested scopes that the principal is allowed, which may be empty."""
    granted = []
    for entry in requested:
        if entry in (CATALOG, API):
            granted.append(entry)
        elif entry.type == "repository":
            with suppress(InvalidName):
                name = RepositoryName.parse(entry.name).value
                wanted = (action for action in _REPOSITORY_ACTIONS if action in entry.actions or "*" in entry.actions)
                if actions := tuple(action.value for action in wanted if principal.allows(action, name)):
                    granted.append(AccessEntry(entry.type, name, actions))
    return tuple(granted)


def encode(key_id: str, private_pem: str, audience: str, login: Login, access: tuple[AccessEntry, ...] = ()) -> str:
    """Return a token that expires together with `login`."""
    now = clock.cluster_ms() // 1000
    claims = _Claims(
        iss=ISSUER,
        aud=audience,
        sub=login.principal,
        exp=login.expires_ms // 1000,
        nbf=now,
        iat=now,
        access=access,
        cid=login.credential,
        sid=login.session,
        ext=login.provider_token,
        auth_time=login.started_ms // 1000,
    )
    header = {"alg": _ALGORITHM, "kid": key_id}
    return jwt.encode(header, msgspec.to_builtins(claims), _key(private_pem), algorithms=[_ALGORITHM])


def decode(state: AccessState, token: bytes, audience: str, extra_seconds: int = 0) -> tuple[Login, TokenScope | None]:
    """Verify a token, and return its login and its scope. The login may have been revoked since.

    The key is chosen only by its id. Nothing in the token is fetched or used as a key. `extra_seconds` is added to
    the token's lifetime.

    Raises:
        InvalidCredentials: the token is not valid.
    """
    if len(token) > MAX_TOKEN_BYTES:
        raise InvalidCredentials("the token is too long")
    try:
        key_id = jws.extract_compact(token).protected["kid"]
        verified = jwt.decode(token, _key(state.keys[key_id].public), algorithms=[_ALGORITHM])
        claims = msgspec.convert(verified.claims, _Claims)
    except (JoseError, ValueError, TypeError, LookupError, AttributeError, RecursionError) as error:
        raise InvalidCredentials("the token is invalid, or its key has been revoked. Log in again.") from error

    if (claims.iss, claims.aud) != (ISSUER, audience):
        raise InvalidCredentials("the token was issued for another purpose")
    expires_seconds = claims.exp + extra_seconds
    if not claims.nbf - MAX_CLOCK_SKEW_SECONDS <= clock.cluster_ms() / 1000 < expires_seconds:
        raise InvalidCredentials("the token has expired or is not valid yet. Log in again.")

    login = Login(claims.sub, claims.cid, claims.sid, 1000 * expires_seconds, claims.ext, 1000 * claims.auth_time)
    return login, scope_of(claims.access)


def scope_of(access: tuple[AccessEntry, ...]) -> TokenScope | None:
    """Return the actions that a token with these scopes covers, or None if it is not limited."""
    if API in access:
        return None
    scope = {ALL_REPOSITORIES: frozenset({Action.LIST})} if CATALOG in access else {}
    for entry in access:
        if entry.type == "repository":
            actions = frozenset(action for action in _REPOSITORY_ACTIONS if action in entry.actions)
            scope[entry.name] = scope.get(entry.name, actions) | actions
    return scope


@lru_cache(maxsize=64)
def _key(pem: str) -> ECKey:
    return ECKey.import_key(pem)
