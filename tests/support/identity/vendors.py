"""Imitations of Google, Okta, Entra ID and Dex. Each has only the behavior that its docstring's sources describe."""

from __future__ import annotations

import base64
import threading
from itertools import count
from typing import Any, ClassVar, NamedTuple
from urllib.parse import parse_qsl, urlsplit

from tests.support.identity.issuer import CLIENT_ID, FakeIssuer, Received

CLIENT_SECRET = "secret"
Response = tuple[int, object]


class Grant(NamedTuple):
    """The parameters of a login that a user has approved, and the user's id."""

    parameters: dict[str, str]
    subject: str

    @property
    def scopes(self) -> list[str]:
        return self.parameters["scope"].split()


class Vendor(FakeIssuer):
    """A provider that follows RFC 6749 and RFC 8628, and that compares redirect URIs exactly.

    Attributes:
        users: The claims of each enabled user, by id.
        subject: The user who signs in.
        refresh_tokens: The valid ones.
    """

    SCOPES: ClassVar[tuple[str, ...]]
    CLAIM_SCOPES: ClassVar[dict[str, str]] = {
        "preferred_username": "profile",
        "name": "profile",
        "email": "email",
        "email_verified": "email",
        "groups": "groups",
    }
    UNKNOWN_TOKEN: ClassVar[Response] = (400, {"error": "invalid_grant"})
    DISABLED_USER: ClassVar[Response] = (400, {"error": "invalid_grant"})
    EXCESS_SCOPE: ClassVar[Response] = (400, {"error": "invalid_scope"})

    def __init__(self, alice: dict[str, Any]) -> None:
        super().__init__()
        self.discovery["scopes_supported"] = self.SCOPES
        self.discovery["token_endpoint_auth_methods_supported"] = ["client_secret_basic", "client_secret_post"]
        self.users = {"id-1": alice}
        self.subject = "id-1"
        self.redirect_uris: list[str] = []
        self.refresh_tokens: dict[str, Grant] = {}
        self._codes: dict[str, Grant] = {}
        self._access_tokens: dict[str, Grant] = {}
        self._numbers = count()
        self._lock = threading.Lock()

    def sign_in(self, authorization_url: str) -> str:
        parameters = dict(parse_qsl(urlsplit(authorization_url).query))
        assert parameters["redirect_uri"] in self.redirect_uris, "the redirect URI is not registered"
        return self._approve(parameters)

    def respond_to(self, request: Received) -> Response:
        with self._lock:
            if request.path == "/userinfo":
                return 200, self.userinfo(self._access_tokens[str(request.authorization).removeprefix("Bearer ")])
            if request.path == "/device":
                return self.start_device(request)
            if request.path != "/token":
                return self.respond(request.path)

            basic = base64.b64encode(f"{CLIENT_ID}:{CLIENT_SECRET}".encode()).decode()
            if request.authorization != f"Basic {basic}" and request.form.get("client_secret") != CLIENT_SECRET:
                return 401, {"error": "invalid_client"}
            if "refresh_token" in request.form:
                return self._refresh(request.form)
            grant = self._codes.pop(request.form.get("code") or request.form["device_code"])
            return self._issue(grant, self.first_refresh_token(grant))

    def start_device(self, request: Received) -> tuple[int, dict[str, Any]]:
        code = self._approve(request.form)
        return 200, {"device_code": code, "user_code": "ABCD", "verification_uri": self.url, "expires_in": 600}

    def userinfo(self, grant: Grant) -> dict[str, Any]:
        granted = ("openid", *grant.scopes)
        user = self.users[grant.subject]
        claims = {name: value for name, value in user.items() if self.CLAIM_SCOPES.get(name, "openid") in granted}
        return {"sub": grant.subject, **claims}

    def id_token_claims(self, grant: Grant) -> dict[str, Any]:
        return self.userinfo(grant)

    def reported_scope(self, grant: Grant) -> str | None:
        return " ".join(grant.scopes)

    def first_refresh_token(self, grant: Grant) -> str | None:
        return self.new_refresh_token(grant) if "offline_access" in grant.scopes else None

    def next_refresh_token(self, token: str) -> str | None:
        return token

    def new_refresh_token(self, grant: Grant) -> str:
        token = f"refresh-{next(self._numbers)}"
        self.refresh_tokens[token] = grant
        return token

    def _approve(self, parameters: dict[str, str]) -> str:
        grant = Grant(parameters, self.subject)
        assert set(grant.scopes) <= set(self.SCOPES), "invalid_scope"
        code = f"code-{next(self._numbers)}"
        self._codes[code] = grant
        return code

    def _refresh(self, form: dict[str, str]) -> Response:
        grant = self.refresh_tokens.get(form["refresh_token"])
        if grant is None:
            return self.UNKNOWN_TOKEN
        if not set(form.get("scope", "").split()) <= set(grant.scopes):
            return self.EXCESS_SCOPE
        if grant.subject not in self.users:
            return self.DISABLED_USER
        return self._issue(grant, self.next_refresh_token(form["refresh_token"]))

    def _issue(self, grant: Grant, refresh_token: str | None) -> Response:
        access_token = f"access-{next(self._numbers)}"
        self._access_tokens[access_token] = grant
        id_token = self.token(exp=2**33, nonce=grant.parameters.get("nonce"), **self.id_token_claims(grant))
        tokens = {"access_token": access_token, "id_token": id_token, "refresh_token": refresh_token}
        tokens["scope"] = self.reported_scope(grant)
        return 200, {name: value for name, value in tokens.items() if value}


class Google(Vendor):
    """Google has no user names or groups, and issues a refresh token only when a user consents to offline access.

    Sources: its discovery document, developers.google.com/identity/openid-connect/reference, and
    developers.google.com/identity/protocols/oauth2/limited-input-device.
    """

    SCOPES = ("openid", "email", "profile")

    def __init__(self) -> None:
        super().__init__({"name": "Alice", "email": "alice@example.com", "email_verified": True, "hd": "example.com"})
        self._consenting_users: set[str] = set()

    def start_device(self, request: Received) -> tuple[int, dict[str, Any]]:
        status, device = super().start_device(request)
        device["verification_url"] = device.pop("verification_uri")
        return status, device

    def reported_scope(self, grant: Grant) -> str:
        prefix = "https://www.googleapis.com/auth/userinfo."
        return " ".join(scope if scope == "openid" else prefix + scope for scope in grant.scopes)

    def first_refresh_token(self, grant: Grant) -> str | None:
        is_device = "redirect_uri" not in grant.parameters
        has_consented = grant.subject not in self._consenting_users or grant.parameters.get("prompt") == "consent"
        self._consenting_users.add(grant.subject)
        is_offline = has_consented and grant.parameters.get("access_type") == "offline"
        return self.new_refresh_token(grant) if is_device or is_offline else None

    def next_refresh_token(self, token: str) -> None:
        return None


class Okta(Vendor):
    """Okta's org authorization server needs the scope `groups`. Here only the userinfo endpoint has that claim.

    Sources: developer.okta.com/docs/guides/customize-tokens-groups-claim, and
    support.okta.com/help/s/article/openid-connect-oidc-redirect-uri.
    """

    SCOPES = ("openid", "email", "profile", "address", "phone", "offline_access", "groups")

    def __init__(self) -> None:
        super().__init__({"name": "Alice", "preferred_username": "alice@example.com", "groups": ["developers"]})

    def id_token_claims(self, grant: Grant) -> dict[str, Any]:
        return self.userinfo(grant) | {"groups": None}


class Entra(Vendor):
    """Entra ID's v2.0 endpoint sends the ids of at most 200 groups, in the ID token, and keeps used tokens valid.

    Source: the page identity-platform/id-token-claims-reference in github.com/MicrosoftDocs/entra-docs.
    """

    SCOPES = ("openid", "profile", "email", "offline_access")
    GROUP_ID = "0b6f3c1e-52d4-4f0a-9d57-3f1c2a7e8b90"

    def __init__(self) -> None:
        super().__init__({"name": "Alice", "preferred_username": "alice@example.com", "groups": [self.GROUP_ID]})

    def userinfo(self, grant: Grant) -> dict[str, Any]:
        return {"sub": grant.subject}

    def id_token_claims(self, grant: Grant) -> dict[str, Any]:
        claims = super().userinfo(grant)
        groups = self.users[grant.subject]["groups"]
        if len(groups) <= 200:
            return claims | {"groups": groups}
        return claims | {"_claim_names": {"groups": "src1"}, "_claim_sources": {"src1": {"endpoint": self.url}}}

    def reported_scope(self, grant: Grant) -> str:
        return " ".join(scope for scope in grant.scopes if scope != "offline_access")

    def next_refresh_token(self, token: str) -> str:
        return self.new_refresh_token(self.refresh_tokens[token])


class Dex(Vendor):
    """Dex keeps one refresh token for each user, replaces it at each use by default, and never names scopes.

    Source: github.com/dexidp/dex at ab64ed77, server/tokens/{issuer,refresh_store}.go, server/grants/refresh.go,
    server/device/device.go and server/discovery/discovery.go.
    """

    SCOPES = ("openid", "email", "groups", "profile", "offline_access")
    UNKNOWN_TOKEN = EXCESS_SCOPE = (400, {"error": "invalid_request"})
    DISABLED_USER = (500, {"error": "invalid_request"})

    def __init__(self, *, rotates: bool = True) -> None:
        alice = {"name": "Alice", "email": "alice@example.com", "email_verified": True, "groups": ["developers"]}
        super().__init__(alice)
        self._rotates = rotates

    def start_device(self, request: Received) -> tuple[int, dict[str, Any]]:
        assert request.form.get("client_secret") == CLIENT_SECRET, "the user's browser would get invalid_client"
        return super().start_device(request)

    def userinfo(self, grant: Grant) -> dict[str, Any]:
        return {name: value for name, value in super().userinfo(grant).items() if value != []}

    def reported_scope(self, grant: Grant) -> None:
        return None

    def new_refresh_token(self, grant: Grant) -> str:
        self.refresh_tokens = {token: old for token, old in self.refresh_tokens.items() if old.subject != grant.subject}
        return super().new_refresh_token(grant)

    def next_refresh_token(self, token: str) -> str:
        return self.new_refresh_token(self.refresh_tokens[token]) if self._rotates else token
