"""A circuit breaker, which keeps a slow identity provider from tying up the node."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from consensus.system import clock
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
        self._calls: Counter[str] = Counter()
        self._timed_out_at: dict[str, float] = {}

    @contextmanager
    def call(self, provider: str) -> Iterator[None]:
        """Admit one call, and turn its TimeoutError into ProviderUnavailable."""
        timed_out_at = self._timed_out_at.get(provider)
        if timed_out_at is not None and (self._calls[provider] or clock.monotonic() < timed_out_at + RETRY_SECONDS):
            raise unavailable(provider, "a recent request timed out. Retry in a few seconds.")
        if self._calls[provider] >= MAX_CALLS:
            raise busy(provider)

        self._calls[provider] += 1
        timed_out = False
        try:
            yield
        except TimeoutError:
            timed_out = True
            raise unavailable(provider, f"it did not respond within {TIMEOUT_SECONDS:g} s") from None
        finally:
            self._calls[provider] -= 1
            if timed_out:
                self._timed_out_at[provider] = clock.monotonic()
            else:
                self._timed_out_at.pop(provider, None)
