"""The metadata server's reaction to damage in its database (see `consensus.db.damage`).

The server stops using a damaged database, and raises the alarm "damaged". A member then replaces the database
(`node.metadata.state_replacement`) once a majority of the voters is healthy. A standalone node waits for its operator.

Damage that is contained in the bytes of manifests stops the server only for the repair itself. Otherwise the same bad
manifest on several members would cost the cluster its quorum.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from consensus.db.damage import Damage, read_damage
from consensus.errors import SnapshotDamaged, SnapshotError, SnapshotFull, SnapshotUnavailable, VersionUnsupported
from consensus.system import clock
from consensus.system.backoff import Backoff
from node.metadata.state_health import describe_damage
from node.runtime.alarm import Alarm, set_damage_alarm
from node.runtime.damaged_copies import DAMAGED_DIRECTORY, MAX_COPIES, copy_directory, recent_copies
from node.runtime.launch import ProcessSpec

if TYPE_CHECKING:
    from consensus.model.members import Membership
    from node.metadata.state_replacement import StateReplacement

POLL_SECONDS = 1.0  # The pause between two checks of whether a repair has become possible.
MIN_RETRY_SECONDS = 5.0  # The first pause after a repair that failed.
MAX_RETRY_SECONDS = 600.0
MAX_DAMAGED_DOWNLOADS = 5

_QUORUM_CURE = "Start or reconnect the voters that are down, and the member then repairs itself."
_FAILURE_CURE = "Remove that cause. The member keeps trying to repair itself."

log = logging.getLogger(__name__)


class _RepairDelayed(Exception):
    """A repair is not possible now, for the reason in the message."""

    def __init__(self, reason: str, cure: str) -> None:
        super().__init__(reason)
        self.cure = cure


class StateRepair:
    """The repairs of one run of the metadata server. Use it from one event loop."""

    def __init__(self, spec: ProcessSpec) -> None:
        self._config = spec.config
        self._replacement: StateReplacement | None = None
        if spec.config.is_member:
            from node.metadata import state_replacement  # Standalone nodes do not load gRPC.

            self._replacement = state_replacement.StateReplacement(spec)
        self._backoff = Backoff(MIN_RETRY_SECONDS, MAX_RETRY_SECONDS)
        self._next_attempt_at = 0.0
        self._damaged_downloads = 0
        self._logged_delay = ""

    def damage(self) -> Damage | None:
        """Return the damage that any process has reported. This reads two small files."""
        return read_damage(self._config.data / "state")

    async def must_stop(self, damage: Damage) -> bool:
        """Return whether the running server has to close its log and its state, and call `run`."""
        if not damage.is_contained:
            return True
        if self._replacement is None or clock.monotonic() < self._next_attempt_at:
            return False

        position = await asyncio.to_thread(self._replacement.position_in_state)
        try:
            await self._find_senders(self._replacement, position.membership)
        except _RepairDelayed as delay:
            self._delay(delay)
            return False
        return True

    async def run(self) -> None:
        """Keep the alarm raised until the damage is gone, or until contained damage cannot be repaired for now.

        The log and the state must be closed. The caller clears the alarm afterwards.

        Raises:
            LogError: the log is corrupt too, or cannot be opened.
        """
        delay = None
        while damage := await asyncio.to_thread(self.damage):
            if delay and damage.is_contained:
                self._next_attempt_at = max(self._next_attempt_at, clock.monotonic() + MIN_RETRY_SECONDS)
                return
            await asyncio.to_thread(set_damage_alarm, self._config.data, self.alarm_for(damage, delay))
            if self._replacement and clock.monotonic() >= self._next_attempt_at:
                delay = await self._attempt(self._replacement)
            elif damage.is_contained:
                return
            else:
                await asyncio.sleep(POLL_SECONDS)

    def alarm_for(self, damage: Damage, delay: _RepairDelayed | None = None) -> Alarm:
        """Return the alarm for damage, with the reason why it has not been repaired yet, if there is one."""
        outcome = describe_damage(self._config, damage)
        reason = f"{outcome.cause}; it is not repaired because {delay}" if delay else outcome.cause
        cure = delay.cure if delay else outcome.cure
        return Alarm("damaged", reason, cure=cure, allows_reads=damage.is_contained)

    async def _attempt(self, replacement: StateReplacement) -> _RepairDelayed | None:
        try:
            await self._repair(replacement)
        except _RepairDelayed as delay:
            self._delay(delay)
            return delay

        self._backoff.reset()
        self._logged_delay = ""
        return None

    async def _repair(self, replacement: StateReplacement) -> None:
        position = await asyncio.to_thread(replacement.position)
        senders = await self._find_senders(replacement, position.membership)
        try:
            applied, copy = await replacement.replace(senders, position.min_index, self._backoff.failures)
        except (SnapshotError, VersionUnsupported, OSError) as error:
            self._damaged_downloads += isinstance(error, SnapshotDamaged)
            self._next_attempt_at = clock.monotonic() + self._backoff.next_delay()
            cure = "Free some disk space." if isinstance(error, SnapshotFull) else _FAILURE_CURE
            raise _RepairDelayed(f"no snapshot could be installed: {error}", cure) from error
        log.warning("state_repaired", extra={"applied": applied, "copy": str(copy)})

    async def _find_senders(self, replacement: StateReplacement, membership: Membership | None) -> list[str]:
        """Return the members to get a snapshot from. Raises _RepairDelayed if a limit or the quorum forbids that."""
        data_dir = self._config.data
        if self._damaged_downloads >= MAX_DAMAGED_DOWNLOADS:
            reason = f"{MAX_DAMAGED_DOWNLOADS} downloaded snapshots were damaged too"
            raise _RepairDelayed(reason, "Check this disk, and run `meridian admin check`. Then restart the node.")

        try:
            copies = await asyncio.to_thread(recent_copies, data_dir)
            if len({*copies} - {copy_directory(data_dir)}) >= MAX_COPIES:
                reason = f"it has needed {MAX_COPIES} repairs within a day"
                cure = f"Replace the disk or the machine. To allow more repairs, delete {data_dir / DAMAGED_DIRECTORY}."
                raise _RepairDelayed(reason, cure)
            return await replacement.find_senders(membership)
        except SnapshotUnavailable as error:
            raise _RepairDelayed(str(error), _QUORUM_CURE) from error
        except OSError as error:
            raise _RepairDelayed(f"a file cannot be read: {error}", _FAILURE_CURE) from error

    def _delay(self, delay: _RepairDelayed) -> None:
        self._next_attempt_at = max(self._next_attempt_at, clock.monotonic() + POLL_SECONDS)
        if str(delay) != self._logged_delay:
            self._logged_delay = str(delay)
            log.error("state_repair_delayed", extra={"reason": f"{delay}. {delay.cure}"})
