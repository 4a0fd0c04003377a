"""Pure functions that check and summarize the requests and responses recorded during a benchmark."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence

from bench.leases.clients import REPOSITORY, RecordedResponse, RequestHistory, RequestKind
from chaos.checkers.operations import Kind, Operation, Verb
from chaos.checkers.suite import check_history
from chaos.harness.history import Write, possible_values

_OPERATIONS: dict[RequestKind, tuple[Kind, Verb]] = {
    "tag": ("tag", "get"),
    "strict": ("tag", "get"),
    "digest": ("manifest", "get"),
    "blob": ("blob", "get"),
    "push": ("tag", "put"),
    "upload": ("blob", "put"),
}


def checker_violations(history: RequestHistory) -> list[str]:
    """Run the history checkers of `chaos.checkers` and return the violations that they find.

    The history must contain every request since the first write to each of its tags.
    """
    responses = [response for response in history.responses if response.kind in _OPERATIONS]
    violations = check_history([_operation(number, response) for number, response in enumerate(responses)])
    return ["; ".join(line.strip() for line in str(finding).splitlines()) for finding in violations]


def _operation(number: int, response: RecordedResponse) -> Operation:
    kind, verb = _OPERATIONS[response.kind]
    return Operation(
        number=number,
        client=response.region,
        region=response.region,
        start=response.started,
        end=response.ended if response.status else None,
        kind=kind,
        verb=verb,
        repository=REPOSITORY,
        name=response.name,
        value=response.digest if verb == "put" else None,
        status=response.status,
        response_digest=response.digest if verb == "get" else None,
        stale=response.age,
        index=response.index,
    )


def inconsistent_reads(history: RequestHistory) -> list[str]:
    """Describe each read that no ordering of the writes can explain.

    A read that is not marked stale must see every write that was acknowledged before the read began. A stale read must
    see at least the writes that were acknowledged earlier than its reported age. A strict read must never be marked
    stale. A read by digest must find the content, and the content must match the digest.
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
    if response.kind == "strict" and response.age is not None:
        return "a strict read returned a stale response"
    visible_from = response.started - (0.0 if response.age is None else response.age)
    allowed = possible_values(writes.get(response.name, ()), visible_from, response.ended)
    return "" if response.digest in allowed else f"expected one of {sorted(map(str, allowed))}"


def false_acknowledgements(responses: Iterable[RecordedResponse]) -> list[str]:
    """Describe each push or upload that was acknowledged.

    The caller passes requests to a region that was partitioned from request to response, so every acknowledgement is
    false. Opening an upload session is not counted, because it does not need the other regions.
    """
    return [f"{response}" for response in responses if response.kind in {"push", "upload"} and response.is_ok]


def age_errors(
    responses: Iterable[RecordedResponse], partition_started: float, partition_complete: float
) -> list[tuple[float, float]]:
    """Compare the age reported by each stale response with the time since the partition began.

    Return one pair per stale response. The first value is the reported age minus the lowest possible age. It must not
    be negative, because a partitioned region receives no leadership confirmations. The second value is the reported age
    minus the time from the start of the partition to the response.
    """
    return [
        (response.age - (response.started - partition_complete), response.age - (response.ended - partition_started))
        for response in responses
        if response.age is not None
    ]


def slow_periods(responses: Iterable[RecordedResponse], limit: float) -> list[tuple[float, float]]:
    """Return the (start, end) periods in which a request that took over `limit` seconds was in flight."""
    periods: list[tuple[float, float]] = []
    for start, end in sorted((response.started, response.ended) for response in responses if response.seconds > limit):
        if periods and start <= periods[-1][1]:
            periods[-1] = (periods[-1][0], max(periods[-1][1], end))
        else:
            periods.append((start, end))
    return periods


def worst_windows(timestamps: Sequence[float], count: int, length: float) -> list[float]:
    """Place up to `count` windows of `length` so that they cover the most timestamps. Return their starts."""
    ordered = sorted(timestamps)
    total = len(ordered)
    next_index = [bisect_left(ordered, timestamp + length) for timestamp in ordered]
    best = [[0] * (total + 1) for _ in range(count + 1)]
    for windows_left in range(1, count + 1):
        for index in reversed(range(total)):
            best[windows_left][index] = max(
                best[windows_left][index + 1], next_index[index] - index + best[windows_left - 1][next_index[index]]
            )
    starts = []
    index = 0
    for windows_left in range(count, 0, -1):
        while index < total and best[windows_left][index] == best[windows_left][index + 1]:
            index += 1
        if index < total:
            starts.append(ordered[index])
            index = next_index[index]
    return starts


def outside_windows(
    responses: Sequence[RecordedResponse], windows: Sequence[float], length: float
) -> list[RecordedResponse]:
    """Return the responses whose requests began outside all of the windows."""
    return [
        response for response in responses if not any(start <= response.started < start + length for start in windows)
    ]
