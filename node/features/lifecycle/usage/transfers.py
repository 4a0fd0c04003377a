"""The bytes between regions by repository and by cause."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from consensus.state.commands.usage import TRANSFER_KINDS, UsageKind
from consensus.state.read.view import ReadTxn
from node.features.lifecycle.usage import queries
from node.features.lifecycle.usage.queries import Days
from node.schemas.base import Schema
from replication.peers.messages import CAUSES_FOR_PULLS, TransferCause


class TransferDetail(NamedTuple):
    """The `detail` of the counts of transfers."""

    destination: str
    cause: TransferCause
    rule: str

    @classmethod
    def decode(cls, detail: str) -> TransferDetail:
        """Parse the result of `encode`."""
        destination, cause, rule = detail.split(" ", 2)
        return cls(destination, TransferCause(cause), rule)

    def encode(self) -> str:
        """Return the text that is stored."""
        return " ".join(self)


class TransferUsage(Schema, frozen=True):
    """The blob data that other regions sent to `destination` for one cause.

    Attributes:
        repository: Empty in a sum of several repositories.
        rule: The name of the replication rule. It is empty for other causes, and if the caller may not read the rule.
        never_pulled_bytes: The part of `moved_bytes` that no client has pulled in the destination so far. It is null
            for a cause that needs no pull, such as a second copy.
        saved_bytes: The bytes that were not moved because only the changed chunks of a blob were sent.
    """

    repository: str
    cause: TransferCause
    rule: str
    destination: str
    moved_bytes: int
    never_pulled_bytes: int | None
    saved_bytes: int

    @property
    def label(self) -> str:
        """The cause in words."""
        if self.cause is TransferCause.SECOND_COPY:
            return "second copy (for durability)"
        if self.cause is TransferCause.RULE:
            return f"rule {self.rule or '(hidden)'}"
        return self.cause.replace("_", " ")


def read_transfers(txn: ReadTxn, days: Days, project: str, repository: str = "") -> list[TransferUsage]:
    """Return the transfers of a project, or of one of its repositories.

    Those of a project add up to its figures by link. The bytes that were counted without a cause, before the cluster
    had version 20, have the cause `unknown`.
    """
    amounts = defaultdict[tuple[str, str], Counter[UsageKind]](Counter)
    for kind in TRANSFER_KINDS:
        for subject, detail, amount in queries.total_amounts(txn, days, kind, project, subject=repository):
            amounts[subject, detail][kind] = amount
    rows = [_row(subject, TransferDetail.decode(detail), sums) for (subject, detail), sums in amounts.items()]
    if repository:
        return rows

    unknown = Counter[str]()
    for _, destination, amount in queries.total_amounts(txn, days, UsageKind.MOVED_BYTES, project):
        unknown[destination] += amount
    for row in rows:
        unknown[row.destination] -= row.moved_bytes
    return rows + [
        TransferUsage("", TransferCause.UNKNOWN, "", destination, size_bytes, None, 0)
        for destination, size_bytes in unknown.items()
        if size_bytes > 0
    ]


def _row(repository: str, detail: TransferDetail, sums: Counter[UsageKind]) -> TransferUsage:
    moved_bytes = sums[UsageKind.TRANSFERRED_BYTES]
    never_pulled_bytes = None
    if detail.cause in CAUSES_FOR_PULLS:  # The destination's counts can reach the log before those of the source.
        waiting_bytes = sums[UsageKind.EARLY_BYTES] - sums[UsageKind.EARLY_PULLED_BYTES]
        never_pulled_bytes = max(0, min(waiting_bytes, moved_bytes))
    saved_bytes = sums[UsageKind.SAVED_BYTES]
    return TransferUsage(
        repository, detail.cause, detail.rule, detail.destination, moved_bytes, never_pulled_bytes, saved_bytes
    )


def add_up(rows: Iterable[TransferUsage]) -> list[TransferUsage]:
    """Add up the rows that have the same names. The most bytes that were never pulled come first."""
    sums: dict[tuple[str, ...], TransferUsage] = {}
    for row in rows:
        key = (row.repository, row.cause, row.rule, row.destination)
        sums[key] = _add(sums[key], row) if key in sums else row
    by_name = [sums[key] for key in sorted(sums)]
    return sorted(by_name, key=lambda row: (-(row.never_pulled_bytes or 0), -row.moved_bytes))


def by_cause(rows: Iterable[TransferUsage]) -> list[TransferUsage]:
    """Add up the rows of all repositories."""
    return add_up(replace(row, repository="") for row in rows)


def _add(first: TransferUsage, second: TransferUsage) -> TransferUsage:
    never_pulled_bytes = first.never_pulled_bytes
    if never_pulled_bytes is not None:
        never_pulled_bytes += second.never_pulled_bytes or 0
    return replace(
        first,
        moved_bytes=first.moved_bytes + second.moved_bytes,
        never_pulled_bytes=never_pulled_bytes,
        saved_bytes=first.saved_bytes + second.saved_bytes,
    )
