"""Tests each rule of the in-memory disk model. The crash tests prove nothing unless it really loses unsynced data."""

import errno
import os
import re
from collections.abc import Callable
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chaos.disk.volume import SECTOR_BYTES, DirectoryInode, FileInode, Inode, Volume
from tests.support.seeds import examples

pytestmark = pytest.mark.e2e


def _file(volume: Volume, path: str, content: bytes = b"") -> FileInode:
    file = volume.create(path, 0o644)
    file.write(0, content)
    return file


def _read(volume: Volume, path: str) -> bytes | None:
    try:
        node = volume.find(path)
    except FileNotFoundError:
        return None
    assert isinstance(node, FileInode)
    return bytes(node.data)


@pytest.fixture
def volume() -> Volume:
    """A volume with the durable directories /a and /b, and the durable file /a/f, which contains b"old"."""
    result = Volume()
    for directory in ("/a", "/b"):
        result.mkdir(directory, 0o755)
    _file(result, "/a/f", b"old").sync()
    for directory in ("/", "/a"):
        node = result.find(directory)
        assert isinstance(node, DirectoryInode)
        result.sync_directory(node)
    return result


def _sync_directory(volume: Volume, path: str) -> None:
    node = volume.find(path)
    assert isinstance(node, DirectoryInode)
    volume.sync_directory(node)


def _sync_file(volume: Volume, path: str) -> None:
    node = volume.find(path)
    assert isinstance(node, FileInode)
    node.sync()


def test_synced_file_with_synced_name_survives_crash(volume: Volume) -> None:
    volume.crash()
    assert _read(volume, "/a/f") == b"old"


def test_unsynced_overwrite_is_undone(volume: Volume) -> None:
    _file(volume, "/a/f", b"newer")
    volume.crash()
    assert _read(volume, "/a/f") == b"old"


def test_unsynced_append_is_undone(volume: Volume) -> None:
    file = volume.find("/a/f")
    assert isinstance(file, FileInode)
    file.write(3, b"+1")
    file.sync()
    file.write(5, b"+2")
    volume.crash()
    assert _read(volume, "/a/f") == b"old+1"


def test_unsynced_truncation_is_undone(volume: Volume) -> None:
    file = volume.find("/a/f")
    assert isinstance(file, FileInode)
    file.truncate(1)
    file.truncate(4)
    assert _read(volume, "/a/f") == b"o\0\0\0"
    volume.crash()
    assert _read(volume, "/a/f") == b"old"


def test_synced_truncation_survives_and_gap_reads_as_zeros(volume: Volume) -> None:
    file = volume.find("/a/f")
    assert isinstance(file, FileInode)
    file.truncate(1)
    file.write(3, b"!")
    file.sync()
    volume.crash()
    assert _read(volume, "/a/f") == b"o\0\0!"


def test_synced_file_with_unsynced_name_is_lost(volume: Volume) -> None:
    _file(volume, "/a/new", b"x").sync()
    volume.crash()
    assert _read(volume, "/a/new") is None


def test_unsynced_file_with_synced_name_is_empty(volume: Volume) -> None:
    _file(volume, "/a/new", b"x")
    _sync_directory(volume, "/a")
    volume.crash()
    assert _read(volume, "/a/new") == b""


def test_syncing_directory_does_not_persist_its_own_name(volume: Volume) -> None:
    volume.mkdir("/a/sub", 0o755)
    _file(volume, "/a/sub/x", b"x").sync()
    _sync_directory(volume, "/a/sub")
    volume.crash()
    assert _tree(volume.root) == {"a": {"f": b"old"}, "b": {}}


def test_unsynced_unlink_and_rmdir_are_undone(volume: Volume) -> None:
    volume.unlink("/a/f")
    volume.rmdir("/a")
    volume.crash()
    assert _read(volume, "/a/f") == b"old"


def test_synced_unlink_survives_crash(volume: Volume) -> None:
    volume.unlink("/a/f")
    _sync_directory(volume, "/a")
    volume.crash()
    assert _read(volume, "/a/f") is None


def test_unsynced_rename_is_undone(volume: Volume) -> None:
    volume.rename("/a/f", "/b/g")
    volume.crash()
    assert (_read(volume, "/a/f"), _read(volume, "/b/g")) == (b"old", None)


@pytest.mark.parametrize("synced", ["/a", "/b"])
def test_syncing_either_directory_persists_whole_rename(volume: Volume, synced: str) -> None:
    volume.rename("/a/f", "/b/g")
    _sync_directory(volume, synced)
    volume.crash()
    assert (_read(volume, "/a/f"), _read(volume, "/b/g")) == (None, b"old")


def test_synced_rename_also_persists_creation_of_source(volume: Volume) -> None:
    _file(volume, "/a/tmp", b"new").sync()
    volume.rename("/a/tmp", "/b/g")
    _sync_directory(volume, "/b")
    volume.crash()
    assert (_read(volume, "/a/tmp"), _read(volume, "/b/g")) == (None, b"new")


def test_unsynced_replacing_rename_restores_old_content(volume: Volume) -> None:
    _file(volume, "/a/tmp", b"new").sync()
    volume.rename("/a/tmp", "/a/f")
    assert _read(volume, "/a/f") == b"new"
    volume.crash()
    assert (_read(volume, "/a/f"), _read(volume, "/a/tmp")) == (b"old", None)


@pytest.mark.parametrize("seed", range(20))
def test_replacing_open_file_is_atomic(volume: Volume, seed: int) -> None:
    _file(volume, "/a/tmp", b"new").sync()
    volume.unlink("/a/f", is_hiding=True)
    volume.rename("/a/tmp", "/a/f")
    volume.crash(survival_probability=0.5, rng=Random(seed))
    assert _read(volume, "/a/f") in {b"old", b"new"}


def test_data_never_becomes_durable_after_failed_sync(volume: Volume) -> None:
    file = volume.find("/a/f")
    assert isinstance(file, FileInode)
    file.write(0, b"NEW")
    file.sync_failed()
    file.sync()
    file.write(3, b"+more")
    file.sync_failed()
    file.write(8, b"!")
    file.sync()
    volume.crash()
    assert _read(volume, "/a/f") == b"old\0\0\0\0\0!"


def test_unsynced_hard_link_is_lost(volume: Volume) -> None:
    volume.link("/a/f", "/b/g")
    volume.crash()
    assert (_read(volume, "/a/f"), _read(volume, "/b/g")) == (b"old", None)


def test_unsynced_sectors_survive_independently() -> None:
    survivors = set()
    for seed in range(30):
        volume = Volume()
        _file(volume, "/f", b"x" * (3 * SECTOR_BYTES))
        _sync_directory(volume, "/")
        volume.crash(survival_probability=0.5, rng=Random(seed))
        content = _read(volume, "/f")
        assert content is not None
        survivors.add(
            tuple(content[at : at + SECTOR_BYTES].strip(b"\0") for at in range(0, len(content), SECTOR_BYTES))
        )
    assert len(survivors) == 8  # Every combination of the three sectors occurs, including those with holes.


def test_unsynced_truncation_can_be_partly_applied() -> None:
    length, end = 10, 3 * SECTOR_BYTES
    contents = set()
    for seed in range(30):
        volume = Volume()
        file = _file(volume, "/f", b"x" * end)
        file.sync()
        _sync_directory(volume, "/")
        file.truncate(length)
        volume.crash(survival_probability=0.5, rng=Random(seed))
        contents.add(_read(volume, "/f"))
    hole = b"x" * length + bytes(SECTOR_BYTES - length) + b"x" * (end - SECTOR_BYTES)
    assert contents == {b"x" * end, b"x" * length, hole}


@pytest.mark.parametrize(
    ("number", "operation"),
    [
        (errno.ENOENT, lambda volume: volume.find("/a/none")),
        (errno.ENOTDIR, lambda volume: volume.find("/a/f/x")),
        (errno.EEXIST, lambda volume: volume.mkdir("/a", 0o755)),
        (errno.EEXIST, lambda volume: volume.link("/a/f", "/b")),
        (errno.EPERM, lambda volume: volume.link("/a", "/c")),
        (errno.ENOTEMPTY, lambda volume: volume.rmdir("/a")),
        (errno.ENOTDIR, lambda volume: volume.rmdir("/a/f")),
        (errno.EISDIR, lambda volume: volume.unlink("/a")),
        (errno.ENOTEMPTY, lambda volume: volume.rename("/b", "/a")),
    ],
)
def test_invalid_operation_raises_matching_errno(
    volume: Volume, number: int, operation: Callable[[Volume], object]
) -> None:
    with pytest.raises(OSError, match=re.escape(os.strerror(number))):
        operation(volume)


def _tree(node: Inode) -> object:
    if isinstance(node, DirectoryInode):
        return {name: _tree(child) for name, child in node.entries.items()}
    assert isinstance(node, FileInode)
    return bytes(node.data)


def _sync_everything(volume: Volume, node: Inode) -> None:
    if isinstance(node, FileInode):
        node.sync()
    elif isinstance(node, DirectoryInode):
        volume.sync_directory(node)
        for child in node.entries.values():
            _sync_everything(volume, child)


_PATHS = st.sampled_from(["/f", "/g", "/a", "/a/f", "/a/b", "/a/b/f", "/c", "/c/f"])
Step = tuple[Any, ...]
_STEPS: st.SearchStrategy[Step] = st.one_of(
    st.tuples(st.just("write"), _PATHS, st.integers(0, 9), st.binary(max_size=6)),
    st.tuples(st.just("truncate"), _PATHS, st.integers(0, 12)),
    st.tuples(st.sampled_from(["create", "mkdir", "unlink", "rmdir"]), _PATHS),
    st.tuples(st.sampled_from(["rename", "link"]), _PATHS, _PATHS),
)


def _step(volume: Volume, step: Step) -> None:
    verb, path, *rest = step
    try:
        if verb in {"write", "truncate"}:
            node = volume.find(path)
            if isinstance(node, FileInode):
                getattr(node, verb)(*rest)
        elif verb in {"create", "mkdir"}:
            getattr(volume, verb)(path, 0o755)
        elif not (verb == "rename" and (rest[0] + "/").startswith(path + "/")):  # The kernel rejects such loops.
            getattr(volume, verb)(path, *rest)
    except OSError:
        pass


@settings(max_examples=examples(100))
@given(st.lists(_STEPS, max_size=25), st.lists(_STEPS, max_size=25))
def test_crash_restores_last_fully_synced_state(before: list[Step], after: list[Step]) -> None:
    volume = Volume()
    for step in before:
        _step(volume, step)
    _sync_everything(volume, volume.root)
    durable = _tree(volume.root)
    for step in after:
        _step(volume, step)
    volume.crash()
    assert _tree(volume.root) == durable


@settings(max_examples=examples(100))
@given(st.lists(_STEPS, max_size=40))
def test_crash_with_survival_probability_one_loses_nothing(steps: list[Step]) -> None:
    volume = Volume()
    for step in steps:
        _step(volume, step)
    before_crash = _tree(volume.root)
    volume.crash(survival_probability=1.0)
    assert _tree(volume.root) == before_crash
