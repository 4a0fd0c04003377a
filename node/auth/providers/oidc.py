"""The OpenID Connect client: the code flow with PKCE (RFC 7636), the device flow (RFC 8628), and workload tokens."""

from __future__ import annotations

import base64
import hashlib
import logging
from contextlib import suppress
from functools import lru_cache, partial
from typing import Annotated, Any
from urllib.parse import quote_plus, urlencode

import msgspec
from msgspec import Meta

from node.access import InvalidCredentials
from node.auth.providers.breaker import unavailable
from node.auth.providers.claims import MAX_TOKEN_BYTES, Claims, claim_matches, find_claim
from node.auth.providers.identity import (
    AuthorizationPending,
    DeviceAuthorization,
    ExternalIdentity,
    RefreshTokenUnknown,
)
from node.auth.providers.issuers import Issuer, IssuerMetadata
from node.auth.providers.kinds import (
    DEFAULT_GROUPS_CLAIM,
    DEFAULT_USERNAME_CLAIM,
    GOOGLE_ISSUER,
    OFFLINE_SCOPE,
    OidcProvider,
    WorkloadIdentity,
)
from node.config.schema import Config
from node.errors import ProviderUnavailable
from node.outbound import Outbound

_DEVICE_GRANT = "urn:ietf:params:oauth:grant-type:device_code"
# Errors in the registry's own configuration or at the provider. They say nothing about the user.
_CLIENT_ERRORS = ("invalid_client", "unauthorized_client")
_PROVIDER_ERRORS = (*_CLIENT_ERRORS, "invalid_scope", "server_error", "temporarily_unavailable")
_REFUSALS = ("invalid_grant", "invalid_request", "access_denied", "expired_token")
_EMAIL_CLAIMS = ("email", "/email")
_STANDARD_SCOPES = ("profile", "email", "address", "phone")  # OpenID Connect Core 1.0, section 5.4.
_GOOGLE_SCOPE_PREFIX = "https://www.googleapis.com/auth/userinfo."  # Google reports `profile` and `email` with this.
# Google rejects the scope offline_access. It issues a refresh token only when the user consents to offline access.
_GOOGLE_OFFLINE_PARAMETERS = {"access_type": "offline", "prompt": "consent"}

_Code = Annotated[str, Meta(pattern=r"^[ -~]{1,4096}\Z")]

log = logging.getLogger(__name__)


class _Tokens(msgspec.Struct):
    access_token: str
    id_token: str | None = None
    refresh_token: str | None = None
    scope: object = None
    has_accepted_scopes: bool = False  # The tokens are from a refresh that requested all scopes.
    is_single_use: bool = False  # The next refresh invalidates `refresh_token`.


class _Device(msgspec.Struct):
    device_code: _Code
    user_code: _Code
    expires_in: Annotated[int, Meta(ge=1, le=86_400)]
    verification_uri: str | None = None
    verification_url: str | None = None  # Google's name for it.
    verification_uri_complete: str | None = None
    interval: Annotated[int, Meta(ge=0, le=3600)] = 5


class _ClientRefused(ProviderUnavailable):
    """The provider does not accept the client's credentials in the way that they were sent."""


class OidcClient:
    """The client of all OpenID Connect issuers. It keeps no state about logins, so any node can finish one.

    Its methods raise InvalidCredentials if the provider or a check refuses a login, and ProviderUnavailable if the
    provider is down or misbehaves.
    """

    def __init__(self, config: Config) -> None:
        self._issuers = lru_cache(maxsize=1024)(partial(Issuer, Outbound(config)))

    async def authorization_url(
        self, provider: OidcProvider, *, redirect_uri: str, state: str, code_challenge: str
    ) -> str:
        """Return the URL at which the user signs in. `code_challenge` uses the method S256."""
        issuer = self._issuer(provider)
        discovery = await issuer.discover()
        url = issuer.checked_url("authorization_endpoint", discovery.authorization_endpoint)
        query = {"response_type": "code", "redirect_uri": redirect_uri, "state": state, "nonce": _s256(code_challenge)}
        query |= _login_parameters(provider, discovery, code_challenge)
        if discovery.is_like_google:
            query |= _GOOGLE_OFFLINE_PARAMETERS
        separator = "&" if "?" in url else "?"
        return f"{url}{separator}{_encode(query)}"

    async def sends_iss(self, provider: OidcProvider) -> bool:
        """Return whether the provider advertises that its redirects name their issuer (RFC 9207, section 3)."""
        discovery = await self._issuer(provider).discover()
        return discovery.authorization_response_iss_parameter_supported is True

    async def start_device(self, provider: OidcProvider, code_challenge: str) -> DeviceAuthorization:
        """Start a device login."""
        issuer = self._issuer(provider)
        form = _login_parameters(provider, await issuer.discover(), code_challenge)
        post = partial(self._post, provider, "device_authorization_endpoint", form, _Device)
        # Dex reads the secret only from the form, and does not report a missing one until the user has signed in.
        try:
            device = await post(prefers_form=True)
        except _ClientRefused:
            device = await post()

        checked = partial(issuer.checked_url, "verification_uri")
        verification_uri = checked(device.verification_uri or device.verification_url)
        return DeviceAuthorization(
            device_code=device.device_code,
            user_code=device.user_code,
            verification_uri=verification_uri,
            verification_uri_complete=checked(device.verification_uri_complete or verification_uri),
            expires_in=device.expires_in,
            interval=max(device.interval, 1),
        )

    async def redeem_code(
        self, provider: OidcProvider, *, code: str, code_verifier: str, redirect_uri: str, iss: str = ""
    ) -> ExternalIdentity:
        """Finish a login that started at `authorization_url`. `iss` is the issuer that the redirect names, if any."""
        # One provider can send the browser on to another, and would then receive that one's code (RFC 9207).
        if iss not in ("", provider.issuer):
            raise InvalidCredentials("the authorization code is from another identity provider than the chosen one")

        form = {"code": code, "code_verifier": code_verifier, "redirect_uri": redirect_uri}
        tokens = await self._post(provider, "token_endpoint", {"grant_type": "authorization_code", **form}, _Tokens)
        claims = await self._verify_id_token(provider, tokens)
        # The nonce ties the code to the verifier even at a provider that ignores PKCE.
        if claims.get("nonce") != _s256(_s256(code_verifier)):
            raise InvalidCredentials("the authorization code belongs to another login")
        return await self._finish_login(provider, tokens, claims)

    async def redeem_device(self, provider: OidcProvider, *, device_code: str, code_verifier: str) -> ExternalIdentity:
        """Finish a device login, or raise AuthorizationPending."""
        form = {"grant_type": _DEVICE_GRANT, "device_code": device_code, "code_verifier": code_verifier}
        tokens = await self._post(provider, "token_endpoint", form, _Tokens)
        return await self._finish_login(provider, tokens, await self._verify_id_token(provider, tokens))

    async def refresh(self, provider: OidcProvider, refresh_token: str) -> ExternalIdentity:
        """Return the user's current identity. The caller must check that the subject is still the same.

        Raises:
            RefreshTokenUnknown: the provider may still accept a newer token of the same user.
        """
        tokens = await self._refresh_tokens(provider, refresh_token)
        claims = await self._verify_id_token(provider, tokens) if tokens.id_token else {}
        return await self._identify(provider, tokens, claims)

    async def _refresh_tokens(self, provider: OidcProvider, refresh_token: str) -> _Tokens:
        """Refresh the tokens with all scopes. A provider must refuse those that the login lacked (RFC 6749, 6)."""
        scope = _scope(provider, await self._issuer(provider).discover())
        try:
            tokens = await self._send_refresh(provider, refresh_token, scope=scope)
        except InvalidCredentials:
            return await self._send_refresh(provider, refresh_token)
        tokens.has_accepted_scopes = True
        return tokens

    async def _send_refresh(self, provider: OidcProvider, refresh_token: str, **parameters: str) -> _Tokens:
        form = {"grant_type": "refresh_token", "refresh_token": refresh_token, **parameters}
        tokens = await self._post(provider, "token_endpoint", form, _Tokens)
        tokens.refresh_token = tokens.refresh_token or refresh_token
        # Keycloak and Entra ID return a new token and keep the old one valid. Dex, which names no scopes, does not.
        tokens.is_single_use = tokens.refresh_token != refresh_token and tokens.scope is None
        return tokens

    async def verify_workload(self, rule: WorkloadIdentity, token: str) -> tuple[str, int]:
        """Check a workload's token against a rule. Return its `sub`, and its `exp` in seconds since the epoch."""
        issuer = self._issuers(
            rule.issuer, rule.ca_certificate, jwks=rule.jwks, jwks_url=rule.jwks_url, bearer=rule.jwks_bearer_token
        )
        claims = await issuer.verify(token, rule.audience)
        for name, globs in rule.claims.items():
            value = find_claim(claims, name)
            if not claim_matches(value, globs):
                found = "missing" if value is None else ascii(value)[:300]
                raise InvalidCredentials(
                    f"the token's claim {name} does not match the workload identity: it is {found}"
                )
        return claims["sub"], int(claims["exp"])

    async def close(self) -> None:
        """Drop the cached documents. No connection outlives its request."""
        self._issuers.cache_clear()

    def _issuer(self, provider: OidcProvider) -> Issuer:
        return self._issuers(provider.issuer, provider.ca_certificate)

    async def _post[T](
        self,
        provider: OidcProvider,
        endpoint: str,
        form: dict[str, str],
        schema: type[T],
        *,
        prefers_form: bool = False,
    ) -> T:
        """Send a form with the client's credentials (RFC 6749, sections 2.3.1 and 5.2)."""
        issuer = self._issuer(provider)
        discovery = await issuer.discover()
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        methods = discovery.token_endpoint_auth_methods_supported
        uses_form = "client_secret_post" in methods and (prefers_form or discovery.is_like_google)
        if provider.client_secret and "client_secret_basic" in methods and not uses_form:
            credentials = f"{quote_plus(provider.client_id)}:{quote_plus(provider.client_secret)}"
            headers["Authorization"] = f"Basic {base64.b64encode(credentials.encode()).decode()}"
        else:
            form = {**form, "client_id": provider.client_id}
            if provider.client_secret:
                form["client_secret"] = provider.client_secret

        status, document = await issuer.send(endpoint, getattr(discovery, endpoint), headers, _encode(form).encode())
        error = document.get("error")
        if status == 200 and not error:
            return issuer.parse(endpoint, document, schema)
        if error in ("authorization_pending", "slow_down") and form.get("grant_type") == _DEVICE_GRANT:
            raise AuthorizationPending(error)

        code = f" ({error})" if error in (*_REFUSALS, *_PROVIDER_ERRORS) else ""  # Other text might contain a secret.
        is_refresh = "refresh_token" in form
        exceeds_login = error == "invalid_scope" and is_refresh and "scope" in form
        is_refusal = error and (exceeds_login or error not in _PROVIDER_ERRORS) and status in (200, 400, 401, 403)
        # Dex responds in this way if its own source of users no longer has the user. That must not extend a login.
        is_failed_refresh = is_refresh and discovery.is_like_dex and (status, error) == (500, "invalid_request")
        if not (is_refusal or is_failed_refresh):
            failure = issuer.failure(endpoint, status, code)
            raise _ClientRefused(str(failure)) if error in _CLIENT_ERRORS else failure

        # Other providers report a revoked token as invalid_grant. A newer login must not revive such a session.
        may_be_replaced = is_refresh and (discovery.is_like_dex or error == "invalid_request")
        refusal = RefreshTokenUnknown if may_be_replaced else InvalidCredentials
        raise refusal(f"the identity provider refused the login{code}. Log in again.")

    async def _verify_id_token(self, provider: OidcProvider, tokens: _Tokens) -> Claims:
        """Return the claims of the ID token (OpenID Connect Core 1.0, section 3.1.3.7)."""
        if not tokens.id_token:
            raise unavailable(provider.issuer, "it returned no ID token")
        claims = await self._issuer(provider).verify(tokens.id_token, provider.client_id)
        is_only_audience = claims["aud"] in (provider.client_id, [provider.client_id])
        authorized_party = claims.get("azp", provider.client_id if is_only_audience else None)
        if authorized_party != provider.client_id:
            raise InvalidCredentials("the ID token was issued to another client")
        return claims

    async def _finish_login(self, provider: OidcProvider, tokens: _Tokens, claims: Claims) -> ExternalIdentity:
        """Identify the user. If the provider does not name the granted scopes, a refresh tests them."""
        if tokens.scope is None and tokens.refresh_token:
            with suppress(InvalidCredentials):
                renewed = await self._refresh_tokens(provider, tokens.refresh_token)
                current = await self._verify_id_token(provider, renewed) if renewed.id_token else claims
                if current["sub"] == claims["sub"]:
                    return await self._identify(provider, renewed, current)
        return await self._identify(provider, tokens, claims)

    async def _identify(self, provider: OidcProvider, tokens: _Tokens, claims: Claims) -> ExternalIdentity:
        """Build the identity from the ID token's claims, if any, and take missing ones from the userinfo endpoint."""
        issuer = self._issuer(provider)
        discovery = await issuer.discover()
        url = discovery.userinfo_endpoint
        needed_claims = [provider.username_claim, provider.groups_claim]
        if provider.username_claim in _EMAIL_CLAIMS:
            needed_claims.append("email_verified")
        is_incomplete = any(find_claim(claims, name) is None for name in needed_claims)
        has_id_token = bool(claims)
        if not has_id_token or (url and is_incomplete):
            userinfo = await issuer.get("userinfo_endpoint", url, tokens.access_token)
            subject = userinfo.get("sub")
            if not (subject and isinstance(subject, str) and subject == claims.get("sub", subject)):
                raise unavailable(issuer.url, "its userinfo_endpoint did not describe the user")
            if "email" in claims and claims["email"] != userinfo.get("email"):
                userinfo.pop("email_verified", None)  # It describes another address.
            claims = userinfo | claims

        # Google sends neither of the default claims. Its claim `hd` has the domain of a Workspace account.
        is_google = discovery.is_like_google and claims.keys().isdisjoint(
            (DEFAULT_USERNAME_CLAIM, DEFAULT_GROUPS_CLAIM)
        )
        if is_google:
            claims = claims | {DEFAULT_GROUPS_CLAIM: claims.get("hd")}

        username_claim = _username_claim(provider, tokens, claims)
        username = _username(username_claim, claims)
        has_overage = _has_groups_overage(provider, claims)
        if has_overage:
            log.warning("oidc_groups_omitted", extra={"issuer": issuer.url, "user": username})
        unconfirmed = sorted(_unconfirmed_scopes(provider, discovery, tokens, claims))
        if unconfirmed:
            log.warning(
                "oidc_scopes_unconfirmed", extra={"issuer": issuer.url, "user": username, "scopes": unconfirmed}
            )

        # A refresh need not return an ID token, and some providers put the groups only there.
        lacks_groups = not has_id_token and find_claim(claims, provider.groups_claim) is None
        return ExternalIdentity(
            subject=claims["sub"],
            username=username,
            groups=() if has_overage else _groups(provider, claims),
            refresh_token=tokens.refresh_token or "",
            has_unknown_groups=bool(unconfirmed) or lacks_groups or has_overage,
            is_public_account=provider.issuer == GOOGLE_ISSUER or (is_google and username_claim in _EMAIL_CLAIMS),
            has_single_use_token=tokens.is_single_use,
        )


def _unconfirmed_scopes(provider: OidcProvider, discovery: IssuerMetadata, tokens: _Tokens, claims: Claims) -> set[str]:
    """Return the scopes that may add groups, and that the user may have removed from the login's URL."""
    needed = _scope_names(_scope(provider, discovery)) - {"openid", OFFLINE_SCOPE}
    if isinstance(tokens.scope, str):
        return needed - _scope_names(tokens.scope)

    can_refresh = bool(tokens.refresh_token) or OFFLINE_SCOPE in provider.scopes
    if can_refresh and not tokens.has_accepted_scopes:
        return needed
    # Dex sends groups only with this scope, and refuses a refresh with scopes that the login lacked.
    if discovery.is_like_dex and "groups" in needed and tokens.has_accepted_scopes:
        return set()

    # A provider may accept scopes and silently grant fewer. Only the claim itself is evidence, and only of one scope.
    has_one_source = len(needed.difference(_STANDARD_SCOPES)) <= 1
    has_groups = bool(find_claim(claims, provider.groups_claim))
    return set() if has_groups and has_one_source else needed


def _scope_names(scope: str) -> set[str]:
    return {name.removeprefix(_GOOGLE_SCOPE_PREFIX) for name in scope.split()}


def _username_claim(provider: OidcProvider, tokens: _Tokens, claims: Claims) -> str:
    """Return the configured claim, or `email` if that is the default one and the provider has none for the user."""
    if provider.username_claim != DEFAULT_USERNAME_CLAIM or claims.get(DEFAULT_USERNAME_CLAIM) or "email" not in claims:
        return provider.username_claim

    # A user who removes the scope `profile` from the login's URL must not get a name that a deny rule does not cover.
    if isinstance(tokens.scope, str):
        has_profile = "profile" in _scope_names(tokens.scope)
    else:
        has_profile = tokens.has_accepted_scopes or "name" in claims
    return "email" if has_profile or "profile" not in provider.scopes else provider.username_claim


def _username(claim: str, claims: Claims) -> str:
    name = find_claim(claims, claim)
    if not (name and isinstance(name, str)):
        raise InvalidCredentials(
            f"the identity provider did not send the claim {claim}. An administrator can add the scope email to the "
            "OidcProvider, or change its username_claim."
        )

    verified = claims.get("email_verified")
    is_unverified_copy = name.lower() == str(claims.get("email")).lower() and verified in (False, "false")
    if is_unverified_copy or (claim in _EMAIL_CLAIMS and verified not in (True, "true")):
        raise InvalidCredentials("the identity provider has not verified the email address")
    return name


def _has_groups_overage(provider: OidcProvider, claims: Claims) -> bool:
    """Return whether the provider has left the groups out, as Entra ID does for a user who has more than 200."""
    groups = find_claim(claims, provider.groups_claim)
    if isinstance(groups, list):
        return False

    is_pointer = provider.groups_claim.startswith("/")
    outer_claim = provider.groups_claim.split("/")[1] if is_pointer else provider.groups_claim
    distributed = claims.get("_claim_names")  # OpenID Connect Core 1.0, section 5.6.2.
    has_link = isinstance(distributed, dict) and (outer_claim in distributed or DEFAULT_GROUPS_CLAIM in distributed)
    return has_link or bool(claims.get("hasgroups"))


def _groups(provider: OidcProvider, claims: Claims) -> tuple[str, ...]:
    """Return the groups. Providers leave the claim out for a user who has none."""
    groups = find_claim(claims, provider.groups_claim)
    if groups is None:
        return ()

    names: list[Any] = groups if isinstance(groups, list) else [groups]
    if not all(isinstance(name, str) for name in names):
        raise InvalidCredentials(f"the identity provider's claim {provider.groups_claim} is not a list of names")
    return tuple(names)


def _scope(provider: OidcProvider, discovery: IssuerMetadata) -> str:
    scopes = ["openid", *provider.scopes]
    if discovery.is_like_google:
        scopes = [scope for scope in (*scopes, "email") if scope != OFFLINE_SCOPE]
    return " ".join(dict.fromkeys(scopes))


def _login_parameters(provider: OidcProvider, discovery: IssuerMetadata, code_challenge: str) -> dict[str, str]:
    return {
        "client_id": provider.client_id,
        "scope": _scope(provider, discovery),
        "code_challenge": code_challenge,
        "code_challenge_method": "S256",
    }


def _encode(form: dict[str, str]) -> str:
    if any(len(value) > MAX_TOKEN_BYTES for value in form.values()):
        raise InvalidCredentials("a parameter of the login is too long")
    return urlencode(form, errors="replace")


def _s256(text: str) -> str:
    digest = hashlib.sha256(text.encode(errors="replace")).digest()
    return base64.urlsafe_b64encode(digest).rstrip(b"=").decode()
