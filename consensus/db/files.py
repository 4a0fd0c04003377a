"""The files of the state database: `db-<generation>.sqlite`, and a `CURRENT` file that names the one in use.

A new generation becomes current through one atomic rename, so a reader finds either the complete old database or the
complete new one. All other generations are garbage, and are removed at the next start or the next install.
"""

from __future__ import annotations

import errno
import os
import re
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

import apsw

from consensus.errors import StateDamaged, StateRejected, VersionUnsupported
from consensus.system import disk, heartbeats, sqlite
from consensus.version import CONVERT_ADVICE, INITIAL_CLUSTER_VERSION, MAX_CLUSTER_VERSION, RELEASE

# Read on import, so that it matches the code even if the files on disk are upgraded later.
SCHEMA = Path(__file__).with_name("schema.sql").read_text(encoding="utf-8")
MAX_WAL_BYTES = 64 * 1024 * 1024  # The size at which the `-wal` file is checkpointed. A small volume allows 1/128.
INDEX_ROOM_BYTES = 256 * 1024  # Enough for the `-shm` file, which the first connection builds again.

CURRENT = "CURRENT"
DAMAGE_SUFFIX = ".damaged"  # See `consensus.db.damage`.
_NAME = re.compile(r"db-([1-9][0-9]{0,17})\.sqlite")
_META = "SELECT cluster_id, applied, log_time_ms, catalog_mod_index, lease_holders_mod_index, cluster_version FROM meta"
_INSERT_META = (
    "INSERT INTO meta (one, cluster_version, cluster_id, applied, log_time_ms, catalog_mod_index,"
    " lease_holders_mod_index, compacted_index) VALUES (1, ?, ?, 0, 0, 0, 0, 0)"
)


class StateMeta(NamedTuple):
    """The replicated columns of the single row in `meta`."""

    cluster_id: str
    applied: int
    log_time_ms: int
    catalog_mod_index: int
    lease_holders_mod_index: int
    cluster_version: int


def current(directory: Path) -> Path | None:
    """Return the path of the current database, or None if none has been created.

    Raises:
        StateDamaged: the CURRENT file is unusable.
    """
    try:
        name = (directory / CURRENT).read_text(encoding="ascii").strip()
    except FileNotFoundError:
        return None
    except ValueError as error:
        raise StateDamaged(f"{directory / CURRENT} is not an ASCII text file", _current_file_hint(directory)) from error
    if not _NAME.fullmatch(name) or not (directory / name).is_file():
        raise StateDamaged(
            f"{directory / CURRENT} names {name[:80]!r}, which is not an existing database",
            _current_file_hint(directory),
        )
    return directory / name


def database_name(generation: int) -> str:
    """Return the file name of a generation."""
    return f"db-{generation}.sqlite"


def newest_generation(directory: Path) -> int:
    """Return the highest generation number that any file in the directory has, or 0."""
    matches = (_NAME.match(path.name) for path in directory.glob("db-*.sqlite*"))
    return max((int(match[1]) for match in matches if match), default=0)


def generation_number(path: Path) -> int:
    """Return the generation number of a database file. Each new generation in a directory has a higher number."""
    match = _NAME.fullmatch(path.name)
    if match is None:
        raise ValueError(f"{path} is not named like a state database (db-<generation>.sqlite)")
    return int(match[1])


def create(directory: Path, cluster_id: str) -> Path:
    """Create the first, empty generation and make it current. This is safe to repeat after a crash at any point.

    Raises:
        StateRejected: the directory has a database with applied entries, but no CURRENT file.
        OSError, sqlite.Error: a disk operation failed.
    """
    directory.mkdir(parents=True, exist_ok=True)
    disk.sync_directory(directory.parent)
    target = directory / "db-1.sqlite"
    for leftover in sorted(directory.glob("db-*.sqlite")):
        if leftover != target or not _is_empty(leftover):
            raise StateDamaged(f"{leftover} exists, but the {CURRENT} file is missing", _current_file_hint(directory))

    unfinished = _write_empty(directory, cluster_id)
    _sync(unfinished)
    unfinished.rename(target)
    disk.sync_directory(directory)
    _set_current(directory, target.name)
    return target


def install(directory: Path, file: Path) -> Path:
    """Make a database file the current generation, and return its new path.

    The file must be complete, closed, and on the same file system. The previous generation stays until `remove_others`
    is called.

    Raises:
        OSError: a disk operation failed. Either the old or the new generation is current.
    """
    _sync(file)
    # Pick a number that no file here uses, so that a database is never paired with another one's `-wal` file.
    target = directory / database_name(newest_generation(directory) + 1)
    file.rename(target)
    # This also persists the removal of any earlier file with the same name.
    disk.sync_directory(directory)
    _set_current(directory, target.name)
    return target


@heartbeats.long_job("recovery of the state")
def recover(directory: Path) -> None:
    """Make the choice of the current generation durable, and remove the other generations.

    The writer calls this before it writes, because the previous process may have been killed during an install.

    Raises:
        OSError: a disk operation failed.
    """
    disk.sync_directory(directory)
    remove_others(directory)
    (directory / f"{CURRENT}{DAMAGE_SUFFIX}").unlink(missing_ok=True)


def remove_others(directory: Path) -> None:
    """Remove every generation except the current one. Readers that have one open can keep reading it.

    Raises:
        OSError: a file cannot be removed.
        StateRejected: the CURRENT file is unusable.
    """
    current_path = current(directory)
    if current_path is None:
        return
    for path in directory.glob("db-*.sqlite*"):
        if not path.name.startswith(current_path.name):
            path.unlink(missing_ok=True)


def sync_commits(directory: Path) -> None:
    """Make every commit that is visible to readers durable. Any process may call this, and it needs no free space.

    A commit is either in the `-wal` file, or in the database, which SQLite syncs before it reuses the `-wal` file. The
    database itself must not be opened here, because closing it would release the SQLite locks of this process.

    Raises:
        OSError: a disk operation failed.
        StateRejected: the CURRENT file is unusable.
    """
    if path := current(directory):
        with suppress(FileNotFoundError), Path(f"{path}-wal").open("rb") as wal:
            disk.sync_file(wal.fileno())


def read_meta(connection: sqlite.Connection) -> StateMeta:
    """Read the `meta` row.

    Raises:
        VersionUnsupported: this build does not support the state's cluster version.
        StateDamaged: the file is damaged or not a state database.
    """
    try:
        meta = StateMeta(*connection.execute(_META).fetchone())
    except (apsw.SQLError, apsw.NotADBError, apsw.CorruptError, TypeError) as error:
        path = Path(connection.filename)
        raise StateDamaged(f"{path} is damaged, or not a state database: {error}", _repair_hint(path.parent)) from error
    if meta.cluster_version < INITIAL_CLUSTER_VERSION:
        raise VersionUnsupported(
            f"the state has cluster version {meta.cluster_version}, which is too old for Meridian {RELEASE}. "
            f"It is unchanged. {CONVERT_ADVICE}"
        )
    if meta.cluster_version > MAX_CLUSTER_VERSION:
        raise unsupported_cluster_version(meta.cluster_version)
    return meta


def unsupported_cluster_version(version: int) -> VersionUnsupported:
    """Return the error for a cluster version that is too high for this build."""
    return VersionUnsupported(
        f"the cluster has been upgraded to cluster version {version}, but Meridian {RELEASE} supports versions up to "
        f"{MAX_CLUSTER_VERSION}: install a newer release on this node. Its data is unchanged"
    )


def open_immutable(path: Path) -> sqlite.Connection:
    """Open a read-only connection to a database that has no writer and no `-wal` file. No files are created."""
    return _connect(path, "ro&immutable=1")


def open_untouched(path: Path) -> sqlite.Connection:
    """Open a read-only connection that sees all commits. Unlike `open_reader`, it changes none of the files."""
    if not Path(f"{path}-wal").exists():
        return open_immutable(path)
    if not Path(f"{path}-shm").exists():
        return _connect(path, "ro")  # SQLite has to create this index of the `-wal` file.
    return _connect(path, "ro&readonly_shm=1")


def check_version(directory: Path) -> None:
    """Check the version of the current database, if there is one, and leave its files untouched.

    Damage is reported when the database is opened.

    Raises:
        VersionUnsupported: this build does not support the state's cluster version.
        OSError: a file cannot be read.
    """
    with suppress(StateDamaged, sqlite.Error):
        if path := current(directory):
            with closing(open_untouched(path)) as connection:
                read_meta(connection)


@heartbeats.long_job("recovery of the state")
def open_writer(path: Path, cluster_id: str) -> sqlite.Connection:
    """Open a read-write connection, for the writer or its `Checkpointer`.

    Commits become durable only at checkpoints. Commits lost in a crash are replayed from the replicated log.

    Raises:
        StateRejected: the state has an unsupported version or belongs to another cluster.
    """
    wal_bytes = min(MAX_WAL_BYTES, _volume_bytes(path) // 128 or MAX_WAL_BYTES)
    connection = _connect(path, "rw")
    try:
        _check_owner(path, read_meta(connection).cluster_id, cluster_id)
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("PRAGMA synchronous = NORMAL")
        # The unit is pages. This is a fallback for when the background checkpointer cannot keep up.
        connection.execute(f"PRAGMA wal_autocheckpoint = {wal_bytes // 4096}")
        connection.execute(f"PRAGMA journal_size_limit = {wal_bytes}")
        connection.execute(f"PRAGMA cache_size = -{64 * 1024}")
    except BaseException:
        connection.close()
        raise
    return connection


def open_reader(path: Path) -> sqlite.Connection:
    """Open a read-only connection for one thread at a time. It keeps working if the writer dies.

    If the disk has no room for the `-shm` file, the connection keeps that index in memory until a writer has built it.

    Raises:
        StateRejected: the state has an unsupported version.
    """
    connection = _connect(path, "ro" if _can_build_index(path) else "ro&readonly_shm=1")
    try:
        read_meta(connection)
        connection.execute(f"PRAGMA cache_size = -{16 * 1024}")
    except BaseException:
        connection.close()
        raise
    return connection


def require_room(directory: Path) -> None:
    """Check that a writer could build the `-shm` file. A half-built one would break the readers that do without it.

    Raises:
        OSError: the volume is full or read-only.
    """
    if not disk.has_room(directory, INDEX_ROOM_BYTES):
        code = errno.EROFS if disk.space(directory).is_read_only else errno.ENOSPC
        raise OSError(code, os.strerror(code), str(directory))


def keep_wal_files(directory: Path) -> None:
    """Create the `-wal` and `-shm` files again after the writer has closed, and with that deleted them.

    Readers need both, and could not create them once the volume is read-only or has no free inodes.
    """
    with suppress(StateRejected, sqlite.Error, OSError):
        if path := current(directory):
            open_reader(path).close()


def _can_build_index(path: Path) -> bool:
    """Return whether there is room for the `-shm` file. If not, create it empty, which a read-only index requires."""
    try:
        if disk.has_room(path.parent, INDEX_ROOM_BYTES):
            return True
        # An existing file is not opened, because closing it would release the SQLite locks of this process.
        with suppress(FileExistsError):
            Path(f"{path}-shm").touch(0o600, exist_ok=False)
    except OSError:
        return True  # SQLite reports the cause.
    return False


def _volume_bytes(path: Path) -> int:
    with suppress(OSError):
        return disk.space(path.parent).total_bytes
    return 0


def _connect(path: Path, mode: str) -> sqlite.Connection:
    connection = sqlite.connect(path, mode)
    # Deleted rows must not stay in the file.
    connection.execute("PRAGMA secure_delete = ON")
    return connection


def _check_owner(path: Path, owner: str, cluster_id: str) -> None:
    if owner != cluster_id:
        raise StateRejected(
            f"{path} belongs to cluster {owner}, but this node belongs to cluster {cluster_id}: "
            "give each node its own data directory (node.data_dir)"
        )


def _write_empty(directory: Path, cluster_id: str) -> Path:
    """Create an empty database without fsync. One fsync of the whole file is cheaper than several per table."""
    for leftover in directory.glob("new.sqlite*"):
        leftover.unlink()

    path = directory / "new.sqlite"
    with closing(sqlite.connect(path)) as connection:
        connection.execute("PRAGMA synchronous = OFF")
        sqlite.run_script(connection, f"BEGIN; {SCHEMA}")
        connection.execute(_INSERT_META, (INITIAL_CLUSTER_VERSION, cluster_id))
        connection.execute("COMMIT")
    return path


def _is_empty(path: Path) -> bool:
    try:
        connection = open_reader(path)
    except StateRejected:
        return False
    try:
        return read_meta(connection).applied == 0
    finally:
        connection.close()


def _set_current(directory: Path, name: str) -> None:
    unfinished = directory / f"{CURRENT}.new"
    unfinished.write_text(f"{name}\n", encoding="ascii")
    _sync(unfinished)
    unfinished.rename(directory / CURRENT)
    disk.sync_directory(directory)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        disk.sync_file(descriptor)
    finally:
        os.close(descriptor)


def _current_file_hint(directory: Path) -> str:
    return (
        f"To recover, write the name of the newest database in {directory} that you trust into {CURRENT} or, "
        "if the log is still complete, move the directory away so that the state is rebuilt from the log"
    )


def _repair_hint(directory: Path) -> str:
    return (
        f"Check the disk and stop the node. If the log is complete (it has the segment 00000000000000000001.log), "
        f"move {directory} away so that the state is rebuilt; "
        "otherwise restore a standalone node with `meridian backup restore`. A cluster member repairs itself while "
        "a majority of the voters is healthy. See docs/how-to/recover-a-node.md"
    )
