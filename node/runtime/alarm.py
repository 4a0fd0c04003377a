"""The alarm of a member that has halted.

The alarm is a file in the data directory, so it outlasts restarts. Any process of the node may raise it. The metadata
server then leaves the cluster and gives up its read lease, and the gateways refuse clients. No data is changed.
"""

from __future__ import annotations

import fcntl
import logging
import os
from pathlib import Path

import msgspec

from consensus.errors import DECODE_ERRORS, HaltKind
from consensus.system import atomic_file, clock

ALARM_FILE = "alarm"

_REJOIN = "Stop the node, run `meridian cluster rejoin`, and start it again."
_SAVE_WRITES = f"List and replay the writes that only this member has with `meridian cluster salvage`. {_REJOIN}"
_REMEDIES: dict[HaltKind, str] = {
    "copied": f"{_REJOIN} If you moved the latest data of a stopped node, run `meridian cluster clear-alarm` instead.",
    "rolled_back": _REJOIN,
    "diverged": _SAVE_WRITES,
    "state_mismatch": _SAVE_WRITES,
    "removed": "Stop the node. To add it again, use `meridian cluster join`.",
}

log = logging.getLogger(__name__)


class Alarm(msgspec.Struct, frozen=True):
    """The reason why a member has halted, and the Unix time in milliseconds at which it did."""

    kind: HaltKind
    reason: str
    time_ms: int = 0

    @property
    def message(self) -> str:
        """The reason and the remedy, for an operator."""
        return f"this member has halted: {self.reason}. {_REMEDIES[self.kind]} See docs/how-to/recover-a-node.md."


def read_alarm(data_dir: Path) -> Alarm | None:
    """Return the alarm in a data directory, or None if there is none or the disk cannot be read."""
    try:
        return msgspec.json.decode((data_dir / ALARM_FILE).read_bytes(), type=Alarm)
    except OSError:
        return None
    except DECODE_ERRORS:
        return Alarm("diverged", f"{data_dir / ALARM_FILE} exists but is damaged")


def raise_alarm(data_dir: Path, kind: HaltKind, reason: str) -> Alarm:
    """Store an alarm durably, unless there is one already, and return the one in effect. A failure is logged."""
    alarm = Alarm(kind, reason, clock.wall_ms())
    try:
        descriptor = os.open(data_dir, os.O_RDONLY | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)  # Several threads and processes can notice the same cause at once.
            if existing := read_alarm(data_dir):
                return existing
            atomic_file.put(data_dir / ALARM_FILE, msgspec.json.encode(alarm))
        finally:
            os.close(descriptor)
    except OSError as error:
        log.error("alarm_not_stored", extra={"reason": str(error), "alarm": reason})  # noqa: TRY400
    return alarm
