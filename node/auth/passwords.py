"""The throttling of password guesses.

Failures are counted for each pair of a client address and a user name, never for a user name alone, so an attacker
cannot lock a user out from another address. An address that guesses at many names is limited as a whole, but a user
who has recently logged in from it is exempt from that limit. Keys and tokens cannot be guessed, and are not throttled.
"""

from __future__ import annotations

import asyncio
import hmac
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from consensus.system import clock
from node.access import InvalidCredentials, RateLimited
from node.auth.principal import Login
from node.auth.throttle import Rate, Throttle
from node.config.addresses import client_key

USER_FAILURES = Rate(seconds=3.0, burst=10)
ADDRESS_FAILURES = Rate(seconds=0.5, burst=50)
RECENT_LOGIN = Rate(seconds=7 * 86400.0, burst=1)  # A used allowance marks a pair that has logged in.
MAX_CHECKS = 64  # At the same time in one gateway. Pairs that have recently logged in have as many again.

_TOO_MANY_FAILURES = "too many failed logins from this address"


@dataclass(eq=False)
class _Queue:
    """The logins of one pair, which run one at a time, and the last of them that succeeded."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    attempt: bytes = b""
    login: Login | None = None
    finished_at: float = 0.0


class PasswordThrottle:
    """The gate in front of every password check."""

    def __init__(self, throttle: Throttle) -> None:
        self._throttle = throttle
        self._queues = WeakValueDictionary[str, _Queue]()
        self._checks = 0

    def may_use_cache(self, username: str, address: str) -> bool:
        """Return whether a cached login may replace `check`. For any other client, the cache would confirm guesses."""
        pair = _pair(username, address)
        return self._is_known(pair) and not self._throttle.delay(f"user {pair}", USER_FAILURES)

    def _delay(self, username: str, address: str) -> int:
        """Return the seconds until the address may try another password for the user, or 0 if it may do so now."""
        pair = _pair(username, address)
        if seconds := self._throttle.delay(f"user {pair}", USER_FAILURES):
            return seconds
        return 0 if self._is_known(pair) else self._throttle.delay(f"address {client_key(address)}", ADDRESS_FAILURES)

    async def check(self, username: str, password: str, address: str, verify: Callable[[], Awaitable[Login]]) -> Login:
        """Call `verify` unless the client is throttled. Identical logins that overlap in time share one result.

        Raises:
            InvalidCredentials: `verify` raised it.
            RateLimited: the client has failed too often, or the gateway is checking too many passwords.
        """
        started_at = clock.monotonic()
        attempt = f"{username}:{password}".encode()
        queue = self._queues.setdefault(_pair(username, address), _Queue())
        async with queue.lock:
            if seconds := self._delay(username, address):
                raise RateLimited(_TOO_MANY_FAILURES, seconds)
            if queue.login and queue.finished_at > started_at and hmac.compare_digest(queue.attempt, attempt):
                return queue.login

            login = await self._verify(_pair(username, address), f"address {client_key(address)}", verify)
            queue.attempt = attempt
            queue.login = login
            queue.finished_at = clock.monotonic()
            return login

    async def _verify(self, pair: str, address_key: str, verify: Callable[[], Awaitable[Login]]) -> Login:
        is_known = self._is_known(pair)
        if self._checks >= MAX_CHECKS * (2 if is_known else 1):
            raise RateLimited("the registry is checking too many passwords", 1)

        self._checks += 1
        # The address is charged in advance, so that parallel guesses count. That excludes a known pair, because its
        # address may have no allowance left to charge, and the refund would then pay for another guess.
        advance = int(not is_known)
        failures = 0
        self._throttle.charge(address_key, ADDRESS_FAILURES, advance)

        try:
            login = await verify()
        except InvalidCredentials:
            failures = 1
            self._throttle.charge(f"user {pair}", USER_FAILURES)
            raise
        finally:
            self._checks -= 1
            self._throttle.charge(address_key, ADDRESS_FAILURES, failures - advance)
        self._throttle.charge(f"known {pair}", RECENT_LOGIN)
        return login

    def _is_known(self, pair: str) -> bool:
        return self._throttle.delay(f"known {pair}", RECENT_LOGIN) > 0


def _pair(username: str, address: str) -> str:
    """Return a key that is the same for all spellings of a name. LDAP ignores case, and the provider is optional."""
    return f"{client_key(address)} {username.rpartition('/')[2].lower()}"
