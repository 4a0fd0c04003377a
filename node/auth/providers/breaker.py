"""A circuit breaker, which keeps a slow identity provider from tying up the node."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from consensus.system import clock
from consensus.system.fair_queue import FairQueue
from consensus.system.hold import turn_within_hold
from node.errors import ProviderBusy, ProviderUnavailable

TIMEOUT_SECONDS = 10.0
RETRY_SECONDS = 5.0
MAX_CALLS = 32


def unavailable(provider: str, reason: str) -> ProviderUnavailable:
    """Return the error for a provider, which is named by its URL."""
    return ProviderUnavailable(f"identity provider {provider} is unavailable: {reason}")


def busy(provider: str) -> ProviderBusy:
    """Return the error for a provider that has too many requests."""
    return ProviderBusy(f"too many logins are waiting for the identity provider {provider}. Retry in a few seconds.")


class CircuitBreaker:
    """Limits the concurrent calls to each provider.

    After a timeout, calls fail at once for `RETRY_SECONDS`, and then run one at a time until one ends in time. Other
    errors do not count. They are quick anyway, and a client might provoke them to lock others out.
    """

    def __init__(self) -> None:
        self._calls: dict[str, FairQueue] = {}
        self._timed_out_at: dict[str, float] = {}

    @asynccontextmanager
    async def call(self, provider: str) -> AsyncIterator[None]:
        """Wait for a turn to make one call, and convert its TimeoutError into ProviderUnavailable."""
        calls = self._calls.setdefault(provider, FairQueue(2 * MAX_CALLS, share_limit=MAX_CALLS))
        async with turn_within_hold(calls, provider, busy(provider)):
            timed_out_at = self._timed_out_at.get(provider)
            if timed_out_at is not None and (calls.used > 1 or clock.monotonic() < timed_out_at + RETRY_SECONDS):
                raise unavailable(provider, "a recent request timed out. Retry in a few seconds.")

            timed_out = False
            try:
                yield
            except TimeoutError:
                timed_out = True
                raise unavailable(provider, f"it did not respond within {TIMEOUT_SECONDS:g} s") from None
            finally:
                if timed_out:
                    self._timed_out_at[provider] = clock.monotonic()
                else:
                    self._timed_out_at.pop(provider, None)
