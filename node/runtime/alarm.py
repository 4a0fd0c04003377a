"""The alarm of a member that has halted.

The alarm is a file in the data directory, so it outlasts restarts. Any process of the node may raise it. The metadata
server then leaves the cluster and gives up its read lease, and the gateways refuse clients. No data is changed.

The kind "damaged" belongs to `node.metadata.repair`. A standalone node can have it too, and its gateways keep serving
what they can read. After "copied" and "rolled_back", a member rejoins by itself. Only an operator clears the others.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from consensus.errors import DECODE_ERRORS, HaltKind
from consensus.system import atomic_file, clock
from consensus.system.directories import remove_file
from consensus.system.locks import flock

ALARM_FILE = "alarm"

_REJOIN = "Stop the node, run `meridian admin rejoin`, and start it again."
_CONDITIONS = "at most once a day, if the others have a quorum"
_SAVE_WRITES = f"List and export the writes that only this member has with `meridian admin salvage`. {_REJOIN}"
_REMEDIES: dict[HaltKind, str] = {
    "copied": (
        f"It rejoins by itself after its original has been silent for ten minutes, {_CONDITIONS}. If you moved the "
        "latest data of a stopped node, run `meridian admin clear-alarm` instead."
    ),
    "rolled_back": f"It rejoins by itself, {_CONDITIONS}.",
    "diverged": _SAVE_WRITES,
    "state_mismatch": _SAVE_WRITES,
    "removed": "Stop the node. To add it again, use `meridian cluster join`.",
    "damaged": "Check the disk.",
}

log = logging.getLogger(__name__)


class Alarm(msgspec.Struct, frozen=True):
    """The reason why a member has halted, and the Unix time in milliseconds at which it did.

    `cure` replaces the usual remedy for the kind. With `allows_reads`, the gateways do not refuse their clients.
    """

    kind: HaltKind
    reason: str
    time_ms: int = 0
    cure: str = ""
    allows_reads: bool = False

    @property
    def message(self) -> str:
        """The reason and the remedy, for an operator."""
        remedy = self.cure or _REMEDIES[self.kind]
        return f"this member has halted: {self.reason}. {remedy} See docs/how-to/recover-a-node.md."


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
        with _locked(data_dir):
            if existing := read_alarm(data_dir):
                return existing
            atomic_file.put(data_dir / ALARM_FILE, msgspec.json.encode(alarm))
    except OSError as error:
        log.error("alarm_not_stored", extra={"reason": str(error), "alarm": reason})  # noqa: TRY400
    return alarm


def set_damage_alarm(data_dir: Path, alarm: Alarm | None) -> None:
    """Raise, change or clear the alarm "damaged". An alarm of another kind stays. A failure is logged."""
    try:
        with _locked(data_dir):
            existing = read_alarm(data_dir)
            if existing and existing.kind != "damaged":
                return
            if alarm is None:
                remove_file(data_dir / ALARM_FILE)
                return

            alarm = msgspec.structs.replace(alarm, time_ms=existing.time_ms if existing else clock.wall_ms())
            if alarm != existing:
                atomic_file.put(data_dir / ALARM_FILE, msgspec.json.encode(alarm))
    except OSError as error:
        log.error("alarm_not_stored", extra={"reason": str(error), "alarm": "damaged"})  # noqa: TRY400


def client_refusal(data_dir: Path) -> str:
    """Return the reason why a member's alarm makes it refuse clients, without any details, or ""."""
    alarm = read_alarm(data_dir)
    if alarm is None or alarm.allows_reads:
        return ""
    cause = " because its metadata is damaged" if alarm.kind == "damaged" else ""
    return f"this member has halted{cause}; use another region"


@contextmanager
def _locked(data_dir: Path) -> Iterator[None]:
    """Lock the alarm, because several threads and processes can notice the same cause at once."""
    descriptor = os.open(data_dir, os.O_RDONLY | os.O_CLOEXEC)
    try:
        flock(descriptor)
        yield
    finally:
        os.close(descriptor)
