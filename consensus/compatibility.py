"""The check that this build can continue from the log and the state of a node.

A log that release 0.10 started begins at cluster version 2, whose entries this build cannot apply. A state at version
10 or later is already past those entries. An empty state is not, so it may only follow a log that starts with a mark:
`LOG_START` on a standalone node, or a `FIRST_MEMBERSHIP` entry in a cluster. Release 0.10 stops at either mark.

This module covers the entries on disk. `consensus.raft.follower` covers those that a leader sends.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from consensus.db import files
from consensus.errors import LogCorrupt, StateRejected, VersionTooOld, VersionUnsupported
from consensus.log import segments
from consensus.log.standalone import LOG_START
from consensus.raft import storage
from consensus.raft.identity import rewrite_identity
from consensus.version import INITIAL_CLUSTER_VERSION, RELEASE


def check_data(state_dir: Path, log_dir: Path) -> None:
    """Check the versions of a state and its log without changing them. Damage is reported when they are opened.

    Raises:
        VersionUnsupported: the data needs another release.
        OSError: a file cannot be read.
    """
    try:
        if not _is_state_empty(state_dir):
            files.check_version(state_dir)
        elif _has_unmarked_start(log_dir):
            raise VersionTooOld(  # noqa: TRY301
                f"the state in {state_dir} is missing or empty, and Meridian {RELEASE} cannot rebuild it from a log "
                f"that starts before cluster version {INITIAL_CLUSTER_VERSION}: start Meridian "
                f"0.{INITIAL_CLUSTER_VERSION} on this node first or, on a cluster member, run `meridian cluster "
                "rejoin`. The data is unchanged. See docs/how-to/upgrade.md"
            )
    except VersionUnsupported:
        raise
    except (StateRejected, LogCorrupt, sqlite3.Error):
        pass


def upgrade_empty_state(state_dir: Path, log_dir: Path, cluster_id: str) -> None:
    """Take over a node on which an earlier release has applied nothing, such as one that was waiting to join.

    The caller must hold the lock of the data directory.

    Raises:
        VersionUnsupported: the data fails `check_data`.
        OSError: a disk operation failed.
    """
    check_data(state_dir, log_dir)
    with suppress(StateRejected, LogCorrupt, sqlite3.Error):
        if not _is_state_empty(state_dir) or not _first_segment(log_dir).exists():
            return

        rewrite_identity(log_dir)
        try:
            files.check_version(state_dir)
        except VersionTooOld:
            files.replace_with_empty(state_dir, cluster_id)


def _is_state_empty(state_dir: Path) -> bool:
    """Return whether the state has applied at most the no-op entry with which a log starts."""
    path = files.current(state_dir)
    if path is None:
        return True
    with closing(files.open_untouched(path)) as connection:
        return connection.execute("SELECT 1 FROM meta WHERE applied <= 1 AND log_time_ms = 0").fetchone() is not None


def _has_unmarked_start(log_dir: Path) -> bool:
    """Return whether the log still has its first entries, and they lack the mark."""
    path = _first_segment(log_dir)
    with suppress(FileNotFoundError, NotADirectoryError), path.open("rb") as file:
        salt = segments.read_salt(file, path, 1)
        for _, index, payload in segments.read_records(file, salt, segments.HEADER_BYTES):
            if index == 1 and payload == storage.INITIAL_ENTRY:
                continue
            return payload != LOG_START and not payload.startswith(storage.FIRST_MEMBERSHIP_PREFIX)
    return False


def _first_segment(log_dir: Path) -> Path:
    return log_dir / segments.segment_name(1)
