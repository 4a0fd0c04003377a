"""The token endpoint of the Docker token flow: GET with Basic credentials, and POST as in OAuth 2.0 (RFC 6749).

See https://distribution.github.io/distribution/spec/auth/token/ and /oauth/. Only nodes with authentication load this.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from hashlib import sha256
from urllib.parse import parse_qs

import msgspec

from consensus.errors import InvalidName
from consensus.model.names import RepositoryName
from consensus.system import clock
from node.access import InvalidCredentials
from node.api.oci.access import keeps_first_token
from node.api.oci.context import TOKEN_HEADERS
from node.api.oci.upstreams import may_use_mirrors
from node.auth import tokens
from node.auth.authenticator import RbacAuthenticator, parse_basic
from node.auth.login import IssuedTokens
from node.auth.mirror_clients import MirrorRequest
from node.auth.principal import Principal
from node.auth.providers.identity import AuthorizationPending
from node.auth.providers.kinds import WORKLOAD_IDENTITY
from node.auth.recent_tokens import RecentTokens, TokenReply
from node.auth.state import AccessState
from node.errors import ContentTooLarge
from node.http.errors import BodyTimeout, MalformedRequest
from node.http.request import Request
from node.http.response import Response
from node.metadata.lease_reads import read_options
from node.registry.service import Registry
from node.telemetry import metrics
from node.telemetry.logs import timestamp

MAX_BODY_BYTES = 64 * 1024
MAX_FIELDS = 128
MAX_FAST_SCOPES = 2  # The access checks of more scopes take turns with other requests.
BODY_TIMEOUT_SECONDS = 10.0
DEVICE_GRANT = "urn:ietf:params:oauth:grant-type:device_code"

_GRANT_FIELDS = {
    "password": ("username", "password"),
    "refresh_token": ("refresh_token",),
    "authorization_code": ("provider", "code", "code_verifier", "redirect_uri"),
    DEVICE_GRANT: ("provider", "device_code", "code_verifier"),
}
_SECRET_GRANTS = ("password", "refresh_token")
_LOGIN_FILE_CLIENTS = frozenset({"docker", "containerd-client"})

_Form = Mapping[str, list[str]]


class TokenIssuer:
    """The implementation of `node.api.oci.context.TokenEndpoint`."""

    def __init__(self, auth: RbacAuthenticator, registry: Registry) -> None:
        self._auth = auth
        self._registry = registry
        self._recent = RecentTokens()

    async def __call__(self, request: Request) -> Response:
        """Check the request's credentials, if any, and issue a token for the allowed part of the requested scopes."""
        auth = self._auth
        if options := read_options.get():
            options.writes = False  # A partitioned region must still issue tokens.
        form = await _read_form(request) if request.method == "POST" else _parse_form(request.query)
        scopes = tokens.parse_scopes(form.get("scope", ()))
        address = request.address
        grant_type, fields = _grant(request.method, request.headers.get(b"authorization"), form)

        state = await auth.state()
        mirror = await MirrorRequest.resolve(self._registry, scopes, address)
        may_be_foreign = grant_type in _SECRET_GRANTS and may_use_mirrors(request)
        is_foreign = may_be_foreign and mirror.has_foreign_secret(
            auth.anonymous(state), fields.get("username", ""), _secret(fields)
        )
        if is_foreign:
            grant_type = ""
            metrics.LOGINS.labels("ignored").inc()

        try:
            principal = await _log_in(auth, state, address, grant_type, fields)
        except AuthorizationPending as pending:
            return Response(400, TOKEN_HEADERS, msgspec.json.encode({"error": pending.code}))
        except InvalidCredentials:
            mirror.warn_if_refused(auth.anonymous(state))
            auth.count(auth.anonymous(state), address)
            raise
        if principal.account is None:
            mirror.warn_if_refused(principal)
        request.caller = principal
        auth.count(principal, address)

        if keeps_first_token(request.headers):
            scopes = [tokens.AccessEntry(scope.type, scope.name, ("*",)) for scope in scopes]
        issued = await auth.logins.issue(
            principal,
            [*mirror.cache_scopes, *scopes],
            offline=_gets_refresh_token(principal, grant_type, form),
            secret=_secret(fields),
        )
        return Response(200, TOKEN_HEADERS, _encode_body(issued))

    def try_issue(self, method: str, encoded_form: bytes, header: bytes | None, address: str) -> bytes | None:
        """See `TokenEndpoint.try_issue`. This serves anonymous clients and the keys of local accounts."""
        auth = self._auth
        state = auth.try_state()
        if state is None:
            return None

        request_key = sha256(b"%b %b\n%b" % (method.encode(), header or b"", encoded_form)).digest()
        reply = self._recent.get(state, request_key) or self._try_sign(state, method, encoded_form, header, address)
        if reply is None or self._needs_default_upstream(reply.requested):
            return None
        principal = reply.principal
        if not principal.allows_address(address) or auth.is_throttled(principal, address):
            return None

        self._recent.put(request_key, reply)
        if principal.account:
            auth.logins.record_key_login(principal, address)
        auth.record_request(principal, address)
        return reply.body

    def _try_sign(
        self, state: AccessState, method: str, encoded_form: bytes, header: bytes | None, address: str
    ) -> TokenReply | None:
        auth = self._auth
        try:
            form = _parse_form(encoded_form)
            scopes = tokens.parse_scopes(form.get("scope", ()))
            grant_type, fields = _grant(method, header, form)
        except MalformedRequest, InvalidCredentials:
            return None
        if len(scopes) > MAX_FAST_SCOPES or self._needs_default_upstream(scopes):
            return None

        secret = _secret(fields)
        principal: Principal | None = auth.anonymous(state)
        if grant_type:
            principal = auth.logins.try_with_key(state, fields.get("username"), secret, address)
        if principal is None or auth.is_throttled(principal, address):
            return None
        offline = _gets_refresh_token(principal, grant_type, form)
        issued = auth.logins.try_issue(principal, scopes, offline=offline, secret=secret)
        if issued is None:
            return None

        auth.remember_issued(state, issued)
        return TokenReply(principal, scopes, issued, _encode_body(issued))

    def _needs_default_upstream(self, scopes: list[tokens.AccessEntry]) -> bool:
        if not self._registry.upstreams.has_default():
            return False
        try:
            names = [RepositoryName.parse(scope.name) for scope in scopes if scope.type == "repository"]
        except InvalidName:
            return True
        return any(map(self._registry.may_use_default_upstream, names))


def _gets_refresh_token(principal: Principal, grant_type: str, form: _Form) -> bool:
    """Return whether the response has a refresh token.

    Docker and nerdctl save it in place of the secret, in a field that the kubelet ignores. They therefore get one only
    for a workload, whose own token expires within minutes (decision 39).
    """
    if grant_type != "password":
        return True

    is_workload = principal.account is not None and principal.account.kind == WORKLOAD_IDENTITY.name
    if _LOGIN_FILE_CLIENTS.intersection(form.get("client_id", ())) and not is_workload:
        return False
    return "true" in form.get("offline_token", ()) or "offline" in form.get("access_type", ())


def _secret(fields: Mapping[str, str]) -> str:
    return fields.get("password") or fields.get("refresh_token", "")


def _encode_body(issued: IssuedTokens) -> bytes:
    body = {
        "token": issued.access,
        "access_token": issued.access,
        "token_type": "Bearer",
        "expires_in": issued.seconds,
        "issued_at": timestamp(clock.cluster_ms()),
        "scope": " ".join(map(str, issued.scopes)),
    }
    if issued.refresh:
        body["refresh_token"] = issued.refresh
    return msgspec.json.encode(body)


def _grant(method: str, header: bytes | None, form: _Form) -> tuple[str, dict[str, str]]:
    """Return the grant type and its fields. Basic credentials count as a password grant, and "" is anonymous."""
    if method != "POST":
        username, password = parse_basic(header) if header else ("", "")
        grant_type = "password" if username or password else ""
        return grant_type, {"username": username, "password": password}

    grant_type = form.get("grant_type", [""])[0]
    if grant_type not in _GRANT_FIELDS:
        raise MalformedRequest(f"grant_type must be one of {', '.join(_GRANT_FIELDS)}")
    if missing := [name for name in _GRANT_FIELDS[grant_type] if len(form.get(name, ())) != 1]:
        raise MalformedRequest(f"this grant type needs exactly one value for {', '.join(missing)}")

    fields = {name: form[name][0] for name in _GRANT_FIELDS[grant_type]}
    if grant_type == "authorization_code":
        fields["iss"] = form.get("iss", [""])[0]
    return grant_type, fields


async def _log_in(
    auth: RbacAuthenticator, state: AccessState, address: str, grant_type: str, fields: dict[str, str]
) -> Principal:
    match grant_type:
        case "":
            return auth.anonymous(state)
        case "password":
            return await auth.logins.with_basic(state, fields["username"], fields["password"], address)
        case "refresh_token":
            return await auth.logins.with_refresh_token(state, fields["refresh_token"], address)
    return await auth.logins.with_oidc(state, fields.pop("provider"), address, **fields)


async def _read_form(request: Request) -> _Form:
    body = bytearray()
    try:
        async with asyncio.timeout(BODY_TIMEOUT_SECONDS):
            async for chunk in request.chunks():
                body += chunk
                if len(body) > MAX_BODY_BYTES:
                    raise ContentTooLarge("a token request", MAX_BODY_BYTES)
    except TimeoutError as error:
        raise BodyTimeout(f"timed out after {BODY_TIMEOUT_SECONDS:.0f} s waiting for the token request") from error
    return _parse_form(bytes(body))


def _parse_form(encoded: bytes) -> _Form:
    try:
        return parse_qs(encoded.decode(), max_num_fields=MAX_FIELDS, errors="strict")
    except ValueError as error:
        raise MalformedRequest(f"expected at most {MAX_FIELDS} form fields in percent-encoded UTF-8") from error
