"""The throttling of password guesses.

An address is *known* for a user name if it has recently logged in with that name. It then has an allowance of failures
for that name, which nobody elsewhere can use up. All other addresses share one small allowance for each name, and each
of them is also limited over all names. Keys and tokens cannot be guessed, and are not throttled.
"""

from __future__ import annotations

import asyncio
import hmac
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import NamedTuple
from weakref import WeakValueDictionary

from consensus.system import clock
from consensus.system.fair_queue import FairQueue
from consensus.system.hold import turn_within_hold
from node.access import InvalidCredentials, RateLimited
from node.auth.principal import Login
from node.auth.throttle import Rate, Throttle
from node.config.addresses import client_key

# Directories often lock an account after ten failures. The first two bursts together stay below that, and so does the
# second one on three nodes.
KNOWN_FAILURES = Rate(seconds=30.0, burst=5)
UNKNOWN_FAILURES = Rate(seconds=300.0, burst=3)
ADDRESS_FAILURES = Rate(seconds=0.5, burst=50)
RECENT_LOGIN = Rate(seconds=7 * 86400.0, burst=1)  # A used allowance marks a pair that has logged in.
RUNNING_CHECK = Rate(seconds=15.0, burst=1)  # A used allowance marks a user whose password a gateway is checking.
POLL_SECONDS = 0.02
MAX_CHECKS = 64  # At the same time in one gateway. Pairs that have recently logged in have as many again.


class _Allowance(NamedTuple):
    """A limit on failures. `scope` completes the message "too many failed logins"."""

    key: str
    rate: Rate
    scope: str


@dataclass(eq=False)
class _Queue:
    """The logins that share a user's allowance, which run one at a time, and the last of them that succeeded."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    attempt: bytes = b""
    login: Login | None = None
    finished_at: float = 0.0


class PasswordThrottle:
    """The gate in front of every password check."""

    def __init__(self, throttle: Throttle) -> None:
        self._throttle = throttle
        self._queues = WeakValueDictionary[str, _Queue]()
        self._checks = {is_known: FairQueue(MAX_CHECKS) for is_known in (False, True)}

    def may_use_cache(self, username: str, address: str) -> bool:
        """Return whether a cached login may replace `check`. For any other client, the cache would confirm guesses."""
        is_known = self._is_known(username, address)
        return is_known and not self._throttle.delay(_known_allowance(username, address).key, KNOWN_FAILURES)

    async def check(self, username: str, password: str, address: str, verify: Callable[[], Awaitable[Login]]) -> Login:
        """Call `verify` unless the client is throttled. Identical logins that overlap in time share one result.

        Raises:
            InvalidCredentials: `verify` raised it.
            RateLimited: the client has failed too often, or the gateway has had no turn for it within the hold.
        """
        started_at = clock.monotonic()
        attempt = f"{username}:{password}".encode()
        queue = self._queues.setdefault(self._allowances(username, address)[0].key, _Queue())
        async with queue.lock, self._turn(username, address):
            allowances = self._allowances(username, address)  # The address may have become known in the meantime.
            for allowance in allowances:
                if seconds := self._throttle.delay(allowance.key, allowance.rate):
                    raise RateLimited(f"too many failed logins {allowance.scope}", seconds)

            if not (queue.login and queue.finished_at > started_at and hmac.compare_digest(queue.attempt, attempt)):
                queue.login = await self._verify(allowances, verify, is_known=self._is_known(username, address))
                queue.attempt = attempt
                queue.finished_at = clock.monotonic()
            self._throttle.charge(_known_key(username, address), RECENT_LOGIN)
            return queue.login

    @asynccontextmanager
    async def _turn(self, username: str, address: str) -> AsyncIterator[None]:
        await self._wait_for_other_gateways(self._allowances(username, address)[0])
        checks = self._checks[self._is_known(username, address)]
        refusal = RateLimited("the registry is checking too many passwords", 1)
        async with turn_within_hold(checks, client_key(address), refusal):
            yield

    async def _wait_for_other_gateways(self, allowance: _Allowance) -> None:
        """Wait while an allowance may be used up only by running checks, which give it back if they succeed."""
        running_key = f"running {allowance.key}"
        deadline = clock.monotonic() + RUNNING_CHECK.seconds
        while self._throttle.delay(allowance.key, allowance.rate) and self._throttle.delay(running_key, RUNNING_CHECK):
            if clock.monotonic() > deadline:
                return
            await asyncio.sleep(POLL_SECONDS)

    async def _verify(
        self, allowances: list[_Allowance], verify: Callable[[], Awaitable[Login]], *, is_known: bool
    ) -> Login:
        # A new address is charged in advance, so that parallel guesses in all gateways count. A known one is not,
        # because the parallel logins of one client would then look like failures.
        advance = int(not is_known)
        failures = 0
        self._charge(allowances, advance)
        self._throttle.charge(f"running {allowances[0].key}", RUNNING_CHECK, advance)

        try:
            return await verify()
        except InvalidCredentials, asyncio.CancelledError:  # A directory also counts a guess whose client has left.
            failures = 1
            raise
        finally:
            self._charge(allowances, failures - advance)
            self._throttle.charge(f"running {allowances[0].key}", RUNNING_CHECK, -advance)

    def _charge(self, allowances: list[_Allowance], failures: int) -> None:
        for allowance in allowances:
            self._throttle.charge(allowance.key, allowance.rate, failures)

    def _allowances(self, username: str, address: str) -> list[_Allowance]:
        """Return the limits that apply to a login. The first is that of the user."""
        if self._is_known(username, address):
            return [_known_allowance(username, address)]
        return [
            _Allowance(f"user {_folded(username)}", UNKNOWN_FAILURES, "for this user from new addresses"),
            _Allowance(f"address {client_key(address)}", ADDRESS_FAILURES, "from this address"),
        ]

    def _is_known(self, username: str, address: str) -> bool:
        return self._throttle.delay(_known_key(username, address), RECENT_LOGIN) > 0


def _known_key(username: str, address: str) -> str:
    """The name is exact, because another spelling can be another person's account."""
    return f"known {client_key(address)} {username}"


def _known_allowance(username: str, address: str) -> _Allowance:
    return _Allowance(f"pair {client_key(address)} {_folded(username)}", KNOWN_FAILURES, "from this address")


def _folded(username: str) -> str:
    """Return a text that is the same for all spellings of a name. LDAP ignores case, and the provider is optional."""
    return username.rpartition("/")[2].lower()
