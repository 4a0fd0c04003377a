"""The browser's session: its cookies, and the protection against cross-site request forgery (CSRF).

The cookies hold the same signed tokens that the CLI uses. No node stores a session, so it is valid in every region.
"""

from __future__ import annotations

import hmac
import re
from typing import NamedTuple
from urllib.parse import quote, unquote

from starlette.requests import Request
from starlette.responses import Response

from consensus.system import entropy
from node.console.client import Refusal, SessionTokens

RENEWAL_SECONDS = 30  # An access token is dropped this long before it expires.

_PART_CHARACTERS = 3800  # Browsers drop a cookie of more than 4096 bytes.
_REFRESH_PARTS = ("refresh", "refresh2", "refresh3", "refresh4")  # A refresh token can contain a provider's token.
_TOKEN = re.compile(r"[A-Za-z0-9._-]+")


class _Cookie(NamedTuple):
    value: str
    seconds: int | None


class BrowserSession:
    """The cookies of one request, and the changes to them. `origin` is the scheme and host that the browser uses."""

    def __init__(self, request: Request, origin: str) -> None:
        self._request = request
        self._origin = origin
        self._is_secure = origin.startswith("https:")
        # Browsers accept this prefix only from the host itself, so another subdomain cannot plant such a cookie.
        self._prefix = "__Host-meridian_" if self._is_secure else "meridian_"
        self._changes: dict[str, _Cookie] = {}

    def get(self, name: str) -> str:
        """Return the value of a cookie, or ""."""
        if name in self._changes:
            return self._changes[name].value
        return unquote(self._request.cookies.get(self._prefix + name, ""))

    def set(self, name: str, value: str, seconds: int | None = None) -> None:
        """Set a cookie, or delete it if the value is "". Without `seconds`, it lasts until the browser is closed."""
        if value or self.get(name):
            self._changes[name] = _Cookie(value, seconds if value else 0)

    def take(self, name: str) -> str:
        """Return the value of a cookie, and delete it."""
        value = self.get(name)
        self.set(name, "")
        return value

    @property
    def access_token(self) -> str:
        """The access token, or ""."""
        token = self.get("access")
        return token if _TOKEN.fullmatch(token) else ""

    @property
    def refresh_token(self) -> str:
        """The refresh token, or ""."""
        return "".join(map(self.get, _REFRESH_PARTS))

    def store(self, tokens: SessionTokens) -> None:
        """Keep the tokens in cookies."""
        lifetime_seconds = max(tokens.expires_in - RENEWAL_SECONDS, tokens.expires_in // 2, 1)
        self.set("access", tokens.access_token, lifetime_seconds)

        for number, name in enumerate(_REFRESH_PARTS):
            start = number * _PART_CHARACTERS
            self.set(name, tokens.refresh_token[start : start + _PART_CHARACTERS])

    def end(self) -> None:
        """Delete the tokens from this browser."""
        self.store(SessionTokens("", 0))

    @property
    def csrf_token(self) -> str:
        """The value that each form must contain. It is created when it is first needed."""
        if not self.get("csrf"):
            self.set("csrf", entropy.token_bytes(16).hex())
        return self.get("csrf")

    def check_form(self, token: str) -> None:
        """Raise Refusal unless a form comes from one of the console's own pages, and has the CSRF cookie's value."""
        site = self._request.headers.get("sec-fetch-site")
        origin = self._request.headers.get("origin")
        is_own_host = origin is None or origin.partition("://")[2] == self._origin.partition("://")[2]
        is_same_origin = site == "same-origin" if site else is_own_host

        if not (is_same_origin and token and hmac.compare_digest(token.encode(), self.get("csrf").encode())):
            raise Refusal(403, "the form has expired or was sent by another site. Reload the page and try again.")

    def write(self, response: Response) -> None:
        """Add the changed cookies to a response."""
        for name, (value, seconds) in self._changes.items():
            response.set_cookie(
                self._prefix + name, quote(value, safe=""), seconds, secure=self._is_secure, httponly=True
            )
