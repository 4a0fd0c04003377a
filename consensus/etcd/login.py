"""The token with which a connection to etcd authenticates, and its renewal.

A simple token is extended by use. A JWT is not: it expires, by default after 5 minutes, and also becomes invalid when
any user or role changes. etcd applies no part of a request whose token it refuses, so the request can be repeated.
"""

from __future__ import annotations

import asyncio
import base64
import math
from collections.abc import Awaitable, Callable

import msgspec

from consensus.errors import LogError, LogUnavailable
from consensus.system import clock

MAX_LOGINS = 5  # For one request. An administrator may make several changes in a row.
MIN_RENEWAL_SECONDS = 1.0  # Each login costs etcd a password hash and a log entry.


class TokenRefused(LogUnavailable):
    """etcd has refused a request for a reason that a new token may remove."""


class _Claims(msgspec.Struct):
    exp: float


class Login:
    """The token of one connection. All requests share one login, which continues if a request is cancelled.

    `authenticate` returns a new token, or "" if etcd has authentication turned off.
    """

    def __init__(self, authenticate: Callable[[], Awaitable[str]]) -> None:
        self.token = ""
        self._authenticate = authenticate
        self._renew_at = math.inf
        self._renewal: asyncio.Task[LogError | None] | None = None

    def use(self, token: str) -> None:
        """Send this token from now on. A JWT is replaced in the background after half of its life."""
        self.token = token
        self._renew_at = clock.monotonic() + max(_seconds_left(token) / 2, MIN_RENEWAL_SECONDS)

    async def send[T](self, request: Callable[[str], Awaitable[T]]) -> T:
        """Call `request` with the token, and again with a new token if it raises TokenRefused.

        Raises:
            LogError: the request or the login failed.
        """
        if clock.monotonic() >= self._renew_at:
            self._start_renewal()

        for _ in range(MAX_LOGINS):
            token = self.token
            try:
                return await request(token)
            except TokenRefused:
                if token == self.token:
                    await self._wait_for_new_token()
        return await request(self.token)

    async def close(self) -> None:
        """Stop a login that is in progress."""
        if self._renewal and self._renewal.cancel():
            await asyncio.wait([self._renewal])

    def _start_renewal(self) -> asyncio.Task[LogError | None]:
        self._renew_at = math.inf  # If this login fails, the next one follows the first refusal.
        if self._renewal is None or self._renewal.done():
            self._renewal = asyncio.create_task(self._renew())
        return self._renewal

    async def _renew(self) -> LogError | None:
        try:
            self.use(await self._authenticate())
        except LogError as error:
            return error
        return None

    async def _wait_for_new_token(self) -> None:
        renewal = self._start_renewal()
        await asyncio.wait([renewal])
        if renewal.cancelled():
            return  # The connection was closed, which the next request reports.
        if error := renewal.result():
            raise LogUnavailable(str(error)) from error


def _seconds_left(token: str) -> float:
    """Return the remaining life of a JWT. It is infinite for other tokens, and if this machine's clock is far ahead."""
    try:
        _, payload, _ = token.split(".")
        claims = msgspec.json.decode(base64.urlsafe_b64decode(payload + "=="), type=_Claims)
    except ValueError, msgspec.DecodeError:
        return math.inf
    seconds = claims.exp - clock.wall_ms() / 1000
    return seconds if seconds > 0 else math.inf
