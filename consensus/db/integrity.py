"""The search for damage that no read has touched, in a state that is in use."""

from __future__ import annotations

import logging
import threading
from contextlib import closing
from pathlib import Path

from consensus.db.damage import Damage, find_damage, read_damage, report_damage, withdraw_damage
from consensus.db.reader import DatabaseReader

STEPS_PER_PAUSE = 10_000  # SQLite instructions, which amount to a few milliseconds.
PAUSE_SECONDS = 0.001

log = logging.getLogger(__name__)


def check_integrity(directory: Path, stopping: threading.Event) -> Damage | None:
    """Search the current generation for damage, and report it. If there is none, an earlier report is withdrawn.

    The call blocks for a time proportional to the size of the state. Setting `stopping` interrupts it.

    Raises:
        StateRejected: the state does not exist or cannot be opened. If the cause is damage, it has been reported.
        sqlite.Error, OSError: the search was interrupted, or a disk operation failed.
    """
    known = read_damage(directory)
    with closing(DatabaseReader(directory)) as reader:  # A new connection has no pages in its cache.
        connection = reader.connection()
        connection.set_progress_handler(lambda: stopping.wait(PAUSE_SECONDS), STEPS_PER_PAUSE)
        damage = find_damage(connection)
        if damage:
            report_damage(directory, damage, reader.generation)
        elif known and known == read_damage(directory):
            withdraw_damage(directory)
            log.warning("state_damage_gone", extra={"reason": known.reason})
    return damage
