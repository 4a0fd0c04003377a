"""The record that keeps a restored cluster from writing elsewhere.

The cluster of which the backup was taken may still be running. Its copy would move the tags of its mirrors back, repeat
its webhooks, and prune its backups.
"""

import msgspec

from consensus.state.read.internal_kinds import InternalKind
from consensus.state.read.view import ReadTxn

PAUSE_NAME = "restore"
PAUSED_WORK = "mirrors, webhooks, audit exports, scheduled backups and scheduled drills"
RESUME_ADVICE = "If this cluster replaces the one that was backed up, run `meridian admin resume-outbound`."


class OutboundPause(msgspec.Struct, frozen=True):
    """`backup` is the id of the restored backup."""

    backup: str


OUTBOUND_PAUSES = InternalKind("OutboundPause", OutboundPause)


def pausing_backup(txn: ReadTxn) -> str:
    """Return the id of the backup whose restore has paused all writes to other systems, or "" if they may go on."""
    pause = OUTBOUND_PAUSES.get(txn, PAUSE_NAME)
    return pause.backup if pause else ""
