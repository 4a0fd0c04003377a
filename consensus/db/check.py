"""Background hashing of the state at one exact log index, so that members can compare their states under load.

The database is first searched for damage. The result is a small file in the state directory, which the node's
other processes read. It is not synced, and it is removed whenever the state is opened or replaced.
"""

from __future__ import annotations

import logging
import threading
from contextlib import closing, suppress
from pathlib import Path

import msgspec

from consensus.db.damage import damage_of, find_damage, report_damage
from consensus.db.hash import state_hash
from consensus.db.integrity import PAUSE_SECONDS, STEPS_PER_PAUSE
from consensus.db.reader import open_reader
from consensus.errors import DECODE_ERRORS, StateRejected
from consensus.system import clock, entropy, sqlite

CHECK_FILE = "check"
DAMAGED_PREFIX = "corrupt-"  # The start of the random hash that stands for a damaged database.

log = logging.getLogger(__name__)


class StateCheck(msgspec.Struct, frozen=True):
    """The state hash at a log index, and the Unix time at which hashing began. `hash` is empty until it has ended."""

    index: int = 0
    hash: str = ""
    time_ms: int = 0


def read_check(directory: Path) -> StateCheck:
    """Return the latest check of the state in `directory`. Its index is 0 if there is none."""
    try:
        return msgspec.json.decode((directory / CHECK_FILE).read_bytes(), type=StateCheck)
    except (OSError, *DECODE_ERRORS):
        return StateCheck()


class StateChecker:
    """Runs one check at a time for the writer of a state. Use it only from the writer's thread. It never raises."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self, index: int) -> None:
        """Start hashing the state, which must be committed at `index`. An unfinished check is abandoned."""
        self.reset()
        try:
            connection = open_reader(self._directory)
            connection.execute("BEGIN")
            connection.execute("SELECT applied FROM meta").fetchall()  # The first read fixes what the transaction sees.
        except (StateRejected, sqlite.Error, OSError) as error:
            log.warning("state_check_failed", extra={"reason": str(error)})
            return

        check = StateCheck(index, "", clock.cluster_ms())
        self._store(check)
        self._thread = threading.Thread(target=self._run, args=(connection, check), name="state-check", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Abandon an unfinished check. This waits for a few milliseconds at most."""
        if self._thread:
            self._stopping.set()
            self._thread.join()
            self._stopping.clear()

    def reset(self) -> None:
        """Abandon an unfinished check, and forget the latest result."""
        self.stop()
        self._store(None)

    def _run(self, connection: sqlite.Connection, check: StateCheck) -> None:
        # The pauses leave the GIL to the threads that serve clients. A true result interrupts the query.
        connection.set_progress_handler(lambda: self._stopping.wait(PAUSE_SECONDS), STEPS_PER_PAUSE)
        try:
            with closing(connection):
                damage = find_damage(connection)
                digest = "" if damage else state_hash(connection)
        except sqlite.Error as error:
            if not self._stopping.is_set():
                log.warning("state_check_failed", extra={"reason": str(error)})
            damage = damage_of(error)
            if damage is None:  # The error may be temporary.
                self._store(None)
                return

        if damage:  # A damaged database counts as a state that no other member has.
            report_damage(self._directory, damage)
            digest = f"{DAMAGED_PREFIX}{entropy.token_bytes(8).hex()}"
        self._store(msgspec.structs.replace(check, hash=digest))

    def _store(self, check: StateCheck | None) -> None:
        path = self._directory / CHECK_FILE
        with suppress(OSError):  # The member then takes no part in the check.
            if check is None:
                path.unlink()
            else:
                path.with_suffix(".new").write_bytes(msgspec.json.encode(check))
                path.with_suffix(".new").replace(path)
