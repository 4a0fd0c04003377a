"""Checks on one tag that compare only a few operations at a time, so they work on a history of any size.

They report these anomalies:

- `stale-read`: a read, in any region, returns a value that was overwritten before the read started.
- `resurrection`: a read returns a value that was deleted before the read started.
- `lost-write`: a read finds nothing, although a put was acknowledged and nothing was deleted since.
- `unwritten-value`: a read returns a value that had not been written yet, or whose write was rejected.

A value counts as written once its put is acknowledged or a read has returned it.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from chaos.checkers.finding import Finding
from chaos.checkers.operations import Operation


@dataclass(frozen=True, slots=True)
class _Write:
    """A put or delete. `witness` shows that it had taken effect by `visible_by`. `value` is None for a delete."""

    operation: Operation
    value: str | None
    visible_by: float
    witness: Operation


def check_visibility(subject: str, operations: Sequence[Operation]) -> list[Finding]:
    """Return the first finding of each anomaly in the operations on one tag and its manifests."""
    writes = list(_writes(operations))
    by_anomaly: dict[str, Finding] = {}
    for read, value in _reads(operations):
        finding = (
            _check_empty_read(subject, read, writes)
            if value is None
            else _check_value_read(subject, read, value, writes)
        )
        if finding is not None:
            by_anomaly.setdefault(finding.anomaly, finding)
    return list(by_anomaly.values())


def _reads(operations: Iterable[Operation]) -> Iterator[tuple[Operation, str | None]]:
    """Yield each operation that observed the tag (a get, a 404 or a 412), with the value that it observed."""
    for operation in operations:
        if (
            operation.kind == "tag"
            and (operation.verb == "get" or operation.is_conflict or operation.is_not_found)
            and not operation.is_indeterminate
        ):
            yield operation, operation.response_digest


def _writes(operations: Sequence[Operation]) -> Iterator[_Write]:
    witnesses: dict[str, Operation] = {}
    for read, value in _reads(operations):
        if value is not None and (value not in witnesses or read.until < witnesses[value].until):
            witnesses[value] = read

    for operation in operations:
        if (
            operation.verb == "put"
            and operation.kind == "tag"
            and operation.value
            and not (operation.is_conflict or operation.is_not_found)
        ):
            witness = min(operation, witnesses.get(operation.value, operation), key=lambda candidate: candidate.until)
            yield _Write(operation, operation.value, witness.until, witness)
        elif operation.verb == "delete" and (operation.is_ok or operation.is_indeterminate):
            yield _Write(operation, None, operation.until, operation)


def _check_value_read(subject: str, read: Operation, value: str, writes: Sequence[_Write]) -> Finding | None:
    writers = [write for write in writes if write.value == value and write.operation.start <= read.until]
    if not writers:
        return Finding("unwritten-value", subject, f"no operation wrote {value}", (read,))
    if len(writers) > 1:
        return None

    (writer,) = writers
    for write in writes:
        if write is writer or not writer.visible_by < write.operation.start or not write.visible_by < read.since:
            continue
        if write.operation.kind == "manifest" and write.operation.name != value:
            continue
        evidence = (writer.operation, writer.witness, write.operation, write.witness, read)
        if write.value is None:
            return Finding("resurrection", subject, "a read returned a deleted value", tuple(dict.fromkeys(evidence)))
        return Finding("stale-read", subject, "a read returned an overwritten value", tuple(dict.fromkeys(evidence)))
    return None


def _check_empty_read(subject: str, read: Operation, writes: Sequence[_Write]) -> Finding | None:
    """Check a read that found nothing. It is invalid if a put preceded it and no delete can have come between."""
    puts = [write for write in writes if write.value is not None]
    deletes = [write for write in writes if write.value is None]
    visible_puts = [write for write in puts if write.visible_by < read.since and write.visible_by < math.inf]
    if not visible_puts:
        return None

    last = max(visible_puts, key=lambda write: write.operation.start)
    for write in deletes:
        if write.operation.start <= read.until and write.operation.until >= last.operation.start:
            return None
    evidence = dict.fromkeys((last.operation, last.witness, read))
    return Finding("lost-write", subject, "the tag is missing, but no operation deleted it", tuple(evidence))
