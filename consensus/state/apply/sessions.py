"""Client sessions, which make each command apply exactly once (Raft thesis, section 6.3).

A proposer's id is the index of its `RegisterProposer` entry. Its session holds a watermark of acknowledged sequence
numbers and the results above that watermark. A command at or below the watermark is never applied again. A duplicate
above the watermark gets the stored result of its first application.
"""

from __future__ import annotations

from consensus.state.commands.base import Command, CommandResult, Envelope, ResultReason, ResultStatus
from consensus.state.commands.codec import decode_result, encode_result
from consensus.system import sqlite

MAX_PROPOSERS = 4096
PROPOSER_IDLE_MS = 24 * 3600 * 1000
MAX_SEQUENCE_WINDOW = 65_536  # How far a sequence may exceed the watermark. This bounds a session's stored results.


def register(connection: sqlite.Connection, index: int, now_ms: int, name: str) -> CommandResult:
    """Create a session with id `index`.

    This also deletes sessions that have been idle for a day, and the least recently used beyond `MAX_PROPOSERS`.
    """
    connection.execute(
        "INSERT INTO proposers (id, name, acknowledged, used_ms) VALUES (?, ?, 0, ?)", (index, name, now_ms)
    )
    idle = connection.execute("SELECT id FROM proposers WHERE used_ms < ?", (now_ms - PROPOSER_IDLE_MS,)).fetchall()
    excess = connection.execute(
        "SELECT id FROM proposers ORDER BY used_ms, id LIMIT max(0, (SELECT count(*) FROM proposers) - ?)",
        (MAX_PROPOSERS,),
    ).fetchall()
    connection.executemany("DELETE FROM results WHERE proposer = ?", {*idle, *excess})
    connection.executemany("DELETE FROM proposers WHERE id = ?", {*idle, *excess})
    return CommandResult(ResultStatus.DONE, index, mod_index=index, created=True)


def check_request(
    connection: sqlite.Connection, index: int, now_ms: int, envelope: Envelope[Command]
) -> CommandResult | None:
    """Check a command against its session, and advance the session's watermark.

    Returns None if the command should be applied now. Otherwise returns its stored result or a rejection.
    """
    proposer = envelope.proposer
    sequence = envelope.sequence
    row = connection.execute(
        "SELECT acknowledged, result FROM proposers LEFT JOIN results ON proposer = id AND sequence = ? WHERE id = ?",
        (sequence, proposer),
    ).fetchone()
    if row is None:
        return CommandResult(ResultStatus.REJECTED, index, reason=ResultReason.PROPOSER_UNKNOWN)

    previous_watermark, stored_result = row
    acknowledged = max(previous_watermark, envelope.acknowledged)
    connection.execute(
        "UPDATE proposers SET acknowledged = ?, used_ms = ? WHERE id = ?", (acknowledged, now_ms, proposer)
    )
    if acknowledged > previous_watermark:
        connection.execute("DELETE FROM results WHERE proposer = ? AND sequence <= ?", (proposer, acknowledged))
    if sequence <= acknowledged:
        return CommandResult(ResultStatus.REJECTED, index, reason=ResultReason.ALREADY_ACKNOWLEDGED)
    if stored_result is not None:
        return decode_result(stored_result)
    if sequence > acknowledged + MAX_SEQUENCE_WINDOW:
        return CommandResult(ResultStatus.REJECTED, index, reason=ResultReason.MALFORMED)
    return None


def store_result(connection: sqlite.Connection, envelope: Envelope[Command], result: CommandResult) -> None:
    """Store a result until the proposer acknowledges it."""
    connection.execute(
        "INSERT INTO results (proposer, sequence, result) VALUES (?, ?, ?)",
        (envelope.proposer, envelope.sequence, encode_result(result)),
    )
