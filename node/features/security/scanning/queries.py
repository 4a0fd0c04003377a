"""The queries of jobs, their results and the packages that scans have found."""

from __future__ import annotations

from typing import NamedTuple

from consensus.state.scans.commands import JobKind
from consensus.state.view import ReadTxn


class ResultRow(NamedTuple):
    """The result of a job in msgpack, and the Unix time at which it was stored."""

    body: bytes
    time_ms: int


def job_result(txn: ReadTxn, content: int, kind: JobKind, scanner: str) -> ResultRow | None:
    """Return the result of a job for the manifest with this content id, or None if there is none."""
    query = "SELECT body, time_ms FROM job_results WHERE content = ? AND kind = ? AND scanner = ?"
    rows = txn.query(query, content, kind.value, scanner)
    return ResultRow(*rows[0]) if rows else None
