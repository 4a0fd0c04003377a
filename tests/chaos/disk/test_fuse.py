"""Tests the lossy file system through the kernel, with real system calls and SQLite."""

import errno
import fcntl
import mmap
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from chaos.disk.control import LossyMount, fuse_unavailable_reason
from chaos.disk.faults import Fault
from consensus.system import sqlite
from consensus.system.clock import monotonic
from consensus.system.disk import file_identity, sync_data, sync_directory

pytestmark = pytest.mark.skipif(bool(fuse_unavailable_reason()), reason=f"FUSE: {fuse_unavailable_reason()}")


@pytest.fixture(scope="module")
def mount(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LossyMount]:
    with LossyMount(tmp_path_factory.mktemp("lossy")) as mounted:
        yield mounted


@pytest.fixture
def directory(mount: LossyMount, request: pytest.FixtureRequest) -> Iterator[Path]:
    """An empty, durable directory for this test."""
    path = mount.directory / request.node.name.replace("[", "-").replace("]", "")
    path.mkdir()
    sync_directory(mount.directory)
    yield path
    mount.set_faults([])


def _write(path: Path, content: bytes, *, sync: bool) -> None:
    with path.open("wb") as file:
        file.write(content)
        file.flush()
        if sync:
            sync_data(file.fileno())


def test_file_data_and_directory_entry_are_synced_separately(mount: LossyMount, directory: Path) -> None:
    _write(directory / "both", b"kept", sync=True)
    _write(directory / "name", b"lost", sync=False)
    sync_directory(directory)
    _write(directory / "data", b"lost", sync=True)
    mount.crash()
    assert {path.name: path.read_bytes() for path in directory.iterdir()} == {"both": b"kept", "name": b""}


def test_file_keeps_its_identity_across_a_rename_and_a_crash(mount: LossyMount, directory: Path) -> None:
    for name in ("new", "other"):
        _write(directory / name, b"kept", sync=True)
    identity = file_identity(directory / "new")
    (directory / "new").rename(directory / "file")
    sync_directory(directory)
    mount.crash()
    assert file_identity(directory / "other") != identity == file_identity(directory / "file")


def test_crash_discards_page_cache(mount: LossyMount, directory: Path) -> None:
    path = directory / "f"
    _write(path, b"a" * 100_000, sync=True)
    sync_directory(directory)
    with path.open("r+b") as file:
        file.write(b"b" * 50_000)
    assert path.read_bytes()[:1] == b"b"
    mount.crash()
    assert path.read_bytes() == b"a" * 100_000


def test_rename_is_durable_only_after_directory_sync(mount: LossyMount, directory: Path) -> None:
    for name in ("one", "two"):
        _write(directory / name, name.encode(), sync=True)
    sync_directory(directory)
    (directory / "one").rename(directory / "one-moved")
    sync_directory(directory)
    (directory / "two").rename(directory / "two-moved")
    mount.crash()
    assert {path.name for path in directory.iterdir()} == {"one-moved", "two"}


def test_open_file_stays_readable_after_replace_and_unlink(directory: Path) -> None:
    path = directory / "f"
    _write(path, b"old", sync=True)
    with path.open("rb") as old_file:
        _write(directory / "new", b"newer", sync=True)
        (directory / "new").replace(path)
        assert old_file.read() == b"old"
        assert path.read_bytes() == b"newer"
        assert [entry.name for entry in directory.iterdir()] == ["f"]
        path.unlink()
        assert os.fstat(old_file.fileno()).st_size == 3
    directory.rmdir()


def test_flock_excludes_other_descriptors(directory: Path) -> None:
    with (directory / "lock").open("wb") as first, (directory / "lock").open("wb") as second:
        fcntl.flock(first, fcntl.LOCK_EX | fcntl.LOCK_NB)
        with pytest.raises(BlockingIOError):
            fcntl.flock(second, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_shared_memory_maps_are_coherent_and_msync_is_durable(mount: LossyMount, directory: Path) -> None:
    path = directory / "shared"
    _write(path, bytes(4096), sync=True)
    sync_directory(directory)
    with (
        path.open("r+b") as one,
        path.open("r+b") as two,
        mmap.mmap(one.fileno(), 4096) as writer,
        mmap.mmap(two.fileno(), 4096) as reader,
    ):
        writer[:5] = b"hello"
        assert reader[:5] == b"hello"
        writer.flush()
    mount.crash()
    assert path.read_bytes()[:5] == b"hello"  # msync(MS_SYNC) makes the data durable.


_INSERT_AND_DIE = """
import apsw, os, sys
database = apsw.Connection(sys.argv[1])
database.execute("PRAGMA synchronous=NORMAL")
with database:
    database.executemany("INSERT INTO items VALUES (?)", [(value,) for value in range(1000)])
assert database.execute("SELECT count(*) FROM items").fetchone() == (2000,)
os._exit(0)
"""


def test_sqlite_recovers_to_last_checkpoint_after_crash(mount: LossyMount, directory: Path) -> None:
    with closing(sqlite.connect(directory / "db")) as database:
        database.execute("PRAGMA journal_mode=WAL")
        database.execute("CREATE TABLE items (value INTEGER)")
        with sqlite.transaction(database):
            database.executemany("INSERT INTO items VALUES (?)", [(value,) for value in range(1000)])
    sync_directory(directory)
    subprocess.run([sys.executable, "-c", _INSERT_AND_DIE, str(directory / "db")], check=True)
    mount.crash()
    with closing(sqlite.connect(directory / "db")) as database:
        assert database.execute("SELECT count(*) FROM items").fetchone() == (1000,)
        assert database.execute("PRAGMA integrity_check").fetchone() == ("ok",)


@pytest.mark.parametrize("error", ["EIO", "ENOSPC"])
@pytest.mark.parametrize("operation", ["write", "fsync", "create", "fsyncdir", "rename"])
def test_fault_fails_matching_operation(mount: LossyMount, directory: Path, operation: str, error: str) -> None:
    mount.set_faults([Fault(operation, error, match=directory.name)])
    with pytest.raises(OSError, match=re.escape(os.strerror(getattr(errno, error)))):
        _write_atomically(directory)
    mount.set_faults([])
    _write_atomically(directory)
    assert (directory / "f").read_bytes() == b"content"


def _write_atomically(directory: Path) -> None:
    descriptor = os.open(directory / "tmp", os.O_CREAT | os.O_WRONLY)
    try:
        rest = b"content"
        while rest:
            rest = rest[os.write(descriptor, rest) :]
        sync_data(descriptor)
    finally:
        os.close(descriptor)
    (directory / "tmp").rename(directory / "f")
    sync_directory(directory)


def test_failed_fsync_loses_data_once_page_cache_is_dropped(mount: LossyMount, directory: Path) -> None:
    path = directory / "f"
    _write(path, b"old", sync=True)
    assert path.read_bytes() == b"old"  # This read fills the page cache.
    mount.set_faults([Fault("fsync", "EIO", match=directory.name, times=1)])
    with path.open("r+b", buffering=0) as file:
        file.write(b"new")
        with pytest.raises(OSError, match="Input/output error"):
            sync_data(file.fileno())
        sync_data(file.fileno())
        assert path.read_bytes() == b"new"
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert path.read_bytes() == b"old"


def test_full_disk_causes_short_write_then_enospc(mount: LossyMount, directory: Path) -> None:
    mount.set_faults([Fault("write", "ENOSPC", match=directory.name)])
    with (directory / "f").open("wb", buffering=0) as file:
        assert file.write(b"1234") == 2
        mount.set_faults([])  # The write after a short write fails even if the fault has been cleared.
        with pytest.raises(OSError, match="No space left"):
            file.write(b"3")
    assert (directory / "f").read_bytes() == b"12"


def test_power_is_cut_after_given_number_of_changes(mount: LossyMount, directory: Path) -> None:
    before = mount.cut_power(5)  # The changes are create, write, fsync, rename and the directory sync.
    _write_atomically(directory)
    assert mount.cut_power(0) - before == 5
    with pytest.raises(OSError, match="Input/output error"):
        (directory / "more").mkdir()
    assert (directory / "f").read_bytes() == b"content"
    mount.crash()
    assert (directory / "f").read_bytes() == b"content"
    (directory / "more").mkdir()


def test_writeback_persists_unsynced_data(mount: LossyMount, directory: Path) -> None:
    mount.set_writeback(1.0)
    _write(directory / "f", b"unsynced", sync=False)
    mount.set_writeback(0.0)
    mount.crash()
    assert (directory / "f").read_bytes() == b"unsynced"


def test_delay_fault_slows_fsync(mount: LossyMount, directory: Path) -> None:
    mount.set_faults([Fault("fsync", delay_seconds=0.3, match=directory.name)])
    started = monotonic()
    _write(directory / "f", b"x", sync=True)
    assert monotonic() - started >= 0.3


def test_statvfs_reports_configured_free_space(mount: LossyMount) -> None:
    mount.set_free_bytes(10 * 4096)
    assert os.statvfs(mount.directory).f_bavail == 10
    mount.set_free_bytes(1 << 40)


def test_opening_for_writing_truncates(directory: Path) -> None:
    (directory / "f").write_bytes(b"longer")
    (directory / "f").write_bytes(b"new")
    assert (directory / "f").read_bytes() == b"new"
