"""The FUSE server of the lossy file system, built on `chaos.disk.volume` and `chaos.disk.faults`.

`python -m chaos.disk.fuse MOUNTPOINT` serves until its standard input is closed. It reads one JSON command per line and
writes one line in response. `chaos.disk.control` is the client. The commands are:

- `{"command": "crash", "survival_probability": 0.0, "seed": 1}`: unmount, discard unsynced data and mount again.
- `{"command": "faults", "faults": [...]}`: replace the injected faults.
- `{"command": "power", "after": n}`: fail every change after the next n.
- `{"command": "writeback", "probability": p}`: set the probability that a change is durable without a sync.
- `{"command": "free", "bytes": n}`: set the free space that statfs reports.

The kernel may cache pages and attributes indefinitely, because every change goes through the kernel. A crash unmounts
the file system, which drops those caches.
"""

from __future__ import annotations

import errno
import json
import os
import stat
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from itertools import count
from pathlib import PurePosixPath
from random import Random
from typing import Any

import mfusepy

from chaos.disk.faults import Fault, FaultInjector
from chaos.disk.volume import DirectoryInode, FileInode, Inode, Volume
from consensus.system.clock import wall_ms

_BLOCK_BYTES = 4096
_CAPACITY_BYTES = 1 << 40
_UNMOUNT_ATTEMPTS = 50
# libfuse renames an open file to a name with this prefix when its last link is removed.
_HIDDEN_PREFIX = ".fuse_hidden"

_MOUNT_OPTIONS: dict[str, Any] = {
    "kernel_cache": True,
    "attr_timeout": 86400,
    "entry_timeout": 86400,
    "use_ino": True,
    "default_permissions": True,
    "fsname": "lossyfs",
}


class _LossyFs:
    """The FUSE operations on one volume. A single lock protects all state."""

    use_ns = True

    def __init__(self, volume: Volume, on_mounted: Callable[[], None]) -> None:
        self.volume = volume
        self.faults = FaultInjector()
        self.free_bytes = _CAPACITY_BYTES // 2
        # The number of changes still allowed before all fail. None means no limit.
        self.changes_left: int | None = None
        self.changes = 0  # The number of changes attempted so far.
        self.writeback_probability = 0.0  # The probability that a change becomes durable immediately, without a sync.
        self._rng = Random(0)
        self._on_mounted = on_mounted
        self._lock = threading.Lock()
        self._handles: dict[int, FileInode] = {}
        self._handle_numbers = count(1)
        self._hidden: dict[str, Inode] = {}
        self._partial_writes: set[int] = set()  # File handles whose last write was partial.

    def init_with_config(self, connection: Any, _config: object) -> None:
        """Make the kernel call `truncate` for O_TRUNC, and keep its cached pages although a file's time changes."""
        connection.disable_capability(mfusepy.FuseCapability.ATOMIC_O_TRUNC)
        connection.disable_capability(mfusepy.FuseCapability.AUTO_INVAL_DATA)
        self._on_mounted()

    def crash(self, survival_probability: float, seed: int) -> None:
        """Discard unsynced data and restore power. The file system must be unmounted."""
        with self._lock:
            self._handles.clear()
            self._hidden.clear()
            self._rng = Random(seed)
            self.changes_left = None
            self.volume.crash(survival_probability, Random(seed))

    def getattr(self, path: str, fh: int | None = None) -> dict[str, int]:
        with self._lock:
            node = self._handles[fh] if fh else self._find(path)
            length = len(node.data) if isinstance(node, FileInode) else 0
            times = {"st_atime": node.accessed, "st_mtime": node.modified, "st_ctime": node.modified}
            return times | {
                "st_ino": node.number,
                "st_mode": node.mode,
                "st_nlink": 2 if isinstance(node, DirectoryInode) else 1,
                "st_uid": node.owner,
                "st_gid": node.group,
                "st_size": length,
                "st_blocks": -(-length // 512),
                "st_blksize": _BLOCK_BYTES,
            }

    def readdir(self, path: str, fh: int) -> list[tuple[str, dict[str, int], int]]:
        with self._lock:
            directory = self._directory(path)
            entries = [(".", directory), ("..", directory), *directory.entries.items()]
            return [(name, {"st_ino": node.number, "st_mode": node.mode}, 0) for name, node in entries]

    def create(self, path: str, mode: int, flags: int) -> int:
        self._before_change("create", path)
        with self._lock:
            file = self.volume.create(path, mode)
            self._write_back_entry(path)
            file.owner, file.group, _ = mfusepy.fuse_get_context()
            return self._new_handle(_touch(file))

    def open(self, path: str, flags: int) -> int:
        self._inject_fault("open", path)
        with self._lock:
            return self._new_handle(self._file(path))

    def read(self, path: str, size: int, offset: int, fh: int) -> bytes:
        self._inject_fault("read", path)
        with self._lock:
            return bytes(memoryview(self._handles[fh].data)[offset : offset + size])

    def write(self, path: str, content: bytes, offset: int, fh: int) -> int:
        self._count_change(path)
        with self._lock:
            was_partial = fh in self._partial_writes
            self._partial_writes.discard(fh)

        if was_partial:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)
        try:
            self._inject_fault("write", path)
        except OSError as error:
            content = content[: len(content) // 2]
            if error.errno != errno.ENOSPC or not content:
                raise
            # A full disk accepts the bytes that still fit, and returns the error on the next write.
            self._partial_writes.add(fh)

        with self._lock:
            file = _touch(self._handles[fh])
            file.write(offset, content)
            if self._rng.random() < self.writeback_probability:
                file.sync()
            return len(content)

    def truncate(self, path: str, length: int, fh: int | None = None) -> None:
        self._before_change("truncate", path)
        with self._lock:
            _touch(self._handles[fh] if fh else self._file(path)).truncate(length)

    def fsync(self, path: str, datasync: int, fh: int) -> None:
        self._count_change(path)
        try:
            self._inject_fault("fsync", path)
        except OSError:
            with self._lock:
                self._handles[fh].sync_failed()
            raise
        with self._lock:
            self._handles[fh].sync()

    def fsyncdir(self, path: str, datasync: int, fh: int) -> None:
        self._before_change("fsyncdir", path)
        with self._lock:
            self.volume.sync_directory(self._directory(path))

    def release(self, path: str, fh: int) -> None:
        with self._lock:
            del self._handles[fh]
            self._partial_writes.discard(fh)

    def mkdir(self, path: str, mode: int) -> None:
        self._before_change("mkdir", path)
        with self._lock:
            directory = _touch(self.volume.mkdir(path, mode))
            directory.owner, directory.group, _ = mfusepy.fuse_get_context()

    def rmdir(self, path: str) -> None:
        self._before_change("rmdir", path)
        with self._lock:
            self.volume.rmdir(path)

    def unlink(self, path: str) -> None:
        self._before_change("unlink", path)
        with self._lock:
            if not self._hidden.pop(path, None):
                self.volume.unlink(path)
                self._write_back_entry(path)

    def rename(self, old: str, new: str) -> None:
        if PurePosixPath(new).name.startswith(_HIDDEN_PREFIX):
            with self._lock:
                self._hidden[new] = self.volume.unlink(old, is_hiding=True)
            return
        self._before_change("rename", new)
        with self._lock:
            self.volume.rename(old, new)
            self._write_back_entry(new)

    def link(self, path: str, existing: str) -> None:
        self._before_change("link", path)
        with self._lock:
            self.volume.link(existing, path)

    def chmod(self, path: str, mode: int) -> None:
        with self._lock:
            node = self._find(path)
            node.mode = stat.S_IFMT(node.mode) | stat.S_IMODE(mode)

    def chown(self, path: str, owner: int, group: int) -> None:
        with self._lock:
            node = self._find(path)
            node.owner = node.owner if owner == -1 else owner
            node.group = node.group if group == -1 else group

    def utimens(self, path: str, times: tuple[int, int] | None = None) -> None:
        with self._lock:
            node = self._find(path)
            node.accessed, node.modified = times or (_now(), _now())

    def statfs(self, path: str) -> dict[str, int]:
        free = self.free_bytes // _BLOCK_BYTES
        sizes = {"f_bsize": _BLOCK_BYTES, "f_frsize": _BLOCK_BYTES, "f_blocks": _CAPACITY_BYTES // _BLOCK_BYTES}
        return sizes | {"f_bfree": free, "f_bavail": free, "f_files": 1 << 30, "f_ffree": 1 << 29, "f_namemax": 255}

    def _before_change(self, operation: str, path: str) -> None:
        self._count_change(path)
        self._inject_fault(operation, path)

    def _count_change(self, path: str) -> None:
        with self._lock:
            self.changes += 1
            if self.changes_left is not None:
                self.changes_left -= 1
                if self.changes_left < 0:
                    raise OSError(errno.EIO, "simulated power failure", path)

    def _inject_fault(self, operation: str, path: str) -> None:
        with self._lock:
            delay, error = self.faults.trigger(operation, path)
        if delay:
            time.sleep(delay)
        if error:
            raise error

    def _write_back_entry(self, path: str) -> None:
        if self._rng.random() < self.writeback_probability:
            self.volume.sync_directory(self._directory(str(PurePosixPath(path).parent)))

    def _find(self, path: str) -> Inode:
        return self._hidden.get(path) or self.volume.find(path)

    def _file(self, path: str) -> FileInode:
        node = self._find(path)
        if not isinstance(node, FileInode):
            raise OSError(errno.EISDIR, os.strerror(errno.EISDIR), path)
        return node

    def _directory(self, path: str) -> DirectoryInode:
        node = self._find(path)
        if not isinstance(node, DirectoryInode):
            raise OSError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        return node

    def _new_handle(self, file: FileInode) -> int:
        handle = next(self._handle_numbers)
        self._handles[handle] = file
        return handle


def _now() -> int:
    return wall_ms() * 1_000_000


def _touch[N: Inode](node: N) -> N:
    node.modified = _now()
    return node


class FuseServer:
    """Mounts the file system, executes commands from the control pipe, and remounts after each crash."""

    def __init__(self, mountpoint: str) -> None:
        self.mountpoint = mountpoint
        self.file_system = _LossyFs(Volume(), lambda: _respond({"mounted": mountpoint}))
        self._pending_crash: tuple[float, int] | None = None

    def run(self) -> None:
        """Serve until the control pipe is closed and the file system is unmounted."""
        threading.Thread(target=self._handle_commands, daemon=True).start()
        while True:
            self._pending_crash = None
            mfusepy.FUSE(self.file_system, self.mountpoint, foreground=True, **_MOUNT_OPTIONS)
            if self._pending_crash is None:
                return
            self.file_system.crash(*self._pending_crash)

    def _handle_commands(self) -> None:
        for line in sys.stdin:
            command: dict[str, Any] = json.loads(line)
            if command["command"] == "crash":
                self._pending_crash = (command["survival_probability"], command["seed"])
                self._unmount()
                continue
            if command["command"] == "faults":
                self.file_system.faults.replace([Fault(**fault) for fault in command["faults"]])
            elif command["command"] == "power":
                self.file_system.changes_left = command["after"]
            elif command["command"] == "writeback":
                self.file_system.writeback_probability = command["probability"]
            elif command["command"] == "erase":
                self.file_system.volume = Volume()
            elif command["command"] == "free":
                self.file_system.free_bytes = command["bytes"]
            _respond({"done": command["command"], "changes": self.file_system.changes})
        self._unmount()

    def _unmount(self) -> None:
        # A process that was just killed may still have files open. Retry, and fall back to a lazy unmount.
        for _ in range(_UNMOUNT_ATTEMPTS):
            result = subprocess.run(["fusermount", "-u", self.mountpoint], capture_output=True, check=False)
            if result.returncode == 0:
                return
            time.sleep(0.1)
        subprocess.run(["fusermount", "-u", "-z", self.mountpoint], check=False)


def _respond(response: dict[str, object]) -> None:
    print(json.dumps(response), flush=True)


if __name__ == "__main__":
    FuseServer(sys.argv[1]).run()
