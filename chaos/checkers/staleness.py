"""Checkers for the stale reads that a partitioned region serves.

A stale read must reflect a prefix of the committed log, and a node must never go back to a shorter prefix. The register
model separately checks that the value was current within the reported staleness.

- `non-monotonic-read`: a node responded with a lower index than it had before.
- `inconsistent-prefix`: no single order of writes explains two responses, at the same index or at different ones.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from chaos.checkers.finding import Finding
from chaos.checkers.operations import Operation
from consensus.leases import LEASE_SECONDS

MAX_AHEAD_SECONDS = 2 * LEASE_SECONDS  # By then, a member that has not applied a committed write has no lease.


def allow_unstable_writes(history: Sequence[Operation]) -> list[Operation]:
    """Let each stale read take effect as late as the unacknowledged writes that it may reflect.

    A partitioned node can have applied a committed write that a lease holder has not. That holder returns the previous
    value until the write is stable, which is before the write is acknowledged.
    """
    writes: defaultdict[tuple[str, str | None], list[Operation]] = defaultdict(list)
    for operation in history:
        is_write = operation.verb in ("put", "delete") and operation.kind != "blob"
        if is_write and (operation.is_ok or operation.is_indeterminate):
            for digest in {operation.value, None}:  # A list has no digest, and can reflect any write in its repository.
                writes[operation.repository, digest].append(operation)

    def extend(read: Operation) -> Operation:
        candidates = writes[read.repository, None if read.verb == "list" else read.response_digest]
        concurrent = (write for write in candidates if write.start < read.until < write.until)
        latest = max((write.until for write in concurrent), default=read.until)
        return replace(read, ahead_seconds=min(latest - read.until, MAX_AHEAD_SECONDS))

    return [
        extend(operation) if operation.stale is not None and operation.is_ok else operation for operation in history
    ]


def check_monotonic_reads(history: Iterable[Operation]) -> Iterator[Finding]:
    """Yield the first `non-monotonic-read` finding of each region."""
    by_region: defaultdict[str, list[Operation]] = defaultdict(list)
    for operation in history:
        if operation.index is not None and operation.end is not None:
            by_region[operation.region].append(operation)
    for region, responses in by_region.items():
        finding = _first_non_monotonic_read(region, responses)
        if finding is not None:
            yield finding


def _first_non_monotonic_read(region: str, responses: list[Operation]) -> Finding | None:
    by_end = sorted(responses, key=lambda operation: operation.until)
    highest: Operation | None = None
    ended = 0
    for operation in sorted(responses, key=lambda operation: operation.start):
        while ended < len(by_end) and by_end[ended].until < operation.start:
            if highest is None or (by_end[ended].index or 0) > (highest.index or 0):
                highest = by_end[ended]
            ended += 1
        if highest is not None and (operation.index or 0) < (highest.index or 0):
            detail = "the node served an older state after a newer one"
            return Finding("non-monotonic-read", f"node in {region}", detail, (highest, operation))
    return None


def check_consistent_prefix(history: Iterable[Operation]) -> Iterator[Finding]:
    """Yield the first `inconsistent-prefix` finding of each tag."""
    tags: defaultdict[tuple[str, str], list[Operation]] = defaultdict(list)
    written: dict[str, Operation] = {}
    for operation in history:
        if (
            operation.kind == "tag"
            and operation.verb == "get"
            and operation.index is not None
            and not operation.is_indeterminate
        ):
            tags[operation.repository, operation.name].append(operation)
        elif operation.verb == "put" and operation.value:
            written.setdefault(operation.value, operation)

    for (repository, name), reads in tags.items():
        finding = _first_disagreement(f"tag {repository}:{name}", reads, written)
        if finding is not None:
            yield finding


def _first_disagreement(subject: str, reads: list[Operation], written: dict[str, Operation]) -> Finding | None:
    """Check that each value occupies one range of indexes, and that the ranges follow the order of the writes."""
    last_read_by_value: dict[str, Operation] = {}
    previous: Operation | None = None
    for operation in sorted(reads, key=lambda read: (read.index or 0, read.response_digest or "")):
        if previous is not None and previous.response_digest != operation.response_digest:
            if previous.index == operation.index:
                return Finding(
                    "inconsistent-prefix", subject, f"two values at index {operation.index}", (previous, operation)
                )
            if operation.response_digest is not None and operation.response_digest in last_read_by_value:
                detail = "a replaced value reappears at a later index"
                return Finding(
                    "inconsistent-prefix",
                    subject,
                    detail,
                    (last_read_by_value[operation.response_digest], previous, operation),
                )
            older = written.get(operation.response_digest or "")
            newer = written.get(previous.response_digest or "")
            if older is not None and newer is not None and older.until < newer.start:
                detail = "the later index has the older value"
                return Finding("inconsistent-prefix", subject, detail, (older, newer, previous, operation))
        if operation.response_digest is not None:
            last_read_by_value[operation.response_digest] = operation
        previous = operation
    return None
