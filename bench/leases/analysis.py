"""Pure functions that check and summarize the requests and responses recorded during a benchmark."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from bench.leases.clients import RecordedResponse, RequestHistory
from chaos.harness.history import Write, possible_values


def inconsistent_reads(history: RequestHistory) -> list[str]:
    """Describe each read that no ordering of the writes can explain.

    A read that is not marked stale must see every write that was acknowledged before the read began. A stale read must
    see at least the writes that were acknowledged earlier than its reported age.
    A read by digest must find the content, and the content must match the digest.
    """
    return [
        f"{response}: {reason}"
        for response in history.responses
        if (reason := _inconsistency(response, history.writes))
    ]


def _inconsistency(response: RecordedResponse, writes: Mapping[str, list[Write]]) -> str:
    if response.is_write or response.status not in {200, 404}:
        return ""
    if response.kind in {"digest", "blob"}:
        return "" if response.digest == response.name else "the content is missing or does not match the digest"
    visible_from = response.started - (0.0 if response.age is None else response.age)
    allowed = possible_values(writes.get(response.name, ()), visible_from, response.ended)
    return "" if response.digest in allowed else f"expected one of {sorted(map(str, allowed))}"


def slow_periods(responses: Iterable[RecordedResponse], limit: float) -> list[tuple[float, float]]:
    """Return the (start, end) periods in which a request that took over `limit` seconds was in flight."""
    periods: list[tuple[float, float]] = []
    for start, end in sorted((response.started, response.ended) for response in responses if response.seconds > limit):
        if periods and start <= periods[-1][1]:
            periods[-1] = (periods[-1][0], max(periods[-1][1], end))
        else:
            periods.append((start, end))
    return periods
