"""The file systems that a lab mounts: a volume for the data of each node, and a broken one that hides a blob store.

A volume is an ext4 file system in a sparse file. Filling it allocates its blocks without writing them, so that takes
neither time nor space on the host.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from chaos.lab.errors import FaultUnavailable

VOLUME_BYTES = 16 << 30
FUSE_DEVICE = Path("/dev/fuse")

_MKFS_OPTIONS = ("-q", "-m", "0", "-J", "size=32", "-E", "nodiscard,lazy_itable_init=1,lazy_journal_init=1")
_BLOCK_BYTES = 4096
_TOOL_TIMEOUT_SECONDS = 30.0


def find_tool(name: str, package: str) -> str:
    """Return the path of a system program. Raises FaultUnavailable, which names its `package`, if it is missing."""
    path = shutil.which(name) or shutil.which(name, path="/usr/sbin:/sbin")
    if path is None:
        raise FaultUnavailable(f"{name} is not installed: install the package {package}")
    return path


def run_tool(command: Sequence[str | Path], *, text: str = "", descriptors: Sequence[int] = ()) -> None:
    """Run a program with `text` as its input. Raises FaultUnavailable, with the program's output, if it fails."""
    result = subprocess.run(
        command,
        input=text,
        pass_fds=descriptors,
        check=False,
        capture_output=True,
        text=True,
        timeout=_TOOL_TIMEOUT_SECONDS,
    )
    if result.returncode != 0:
        raise FaultUnavailable(f"`{' '.join(map(str, command))}` failed: {result.stderr.strip()}")


def mount_volume(directory: Path) -> None:
    """Create an empty volume of VOLUME_BYTES in the file `<directory>.img`, and mount it on a new `directory`.

    Raises:
        FaultUnavailable: a tool is missing, or this user cannot mount a file.
        OSError: the directory or the file could not be created.
    """
    mkfs = find_tool("mkfs.ext4", "e2fsprogs")
    mount = find_tool("mount", "mount")
    directory.mkdir(parents=True)
    image = directory.with_suffix(".img")
    with image.open("wb") as file:
        file.truncate(VOLUME_BYTES)

    try:
        run_tool([mkfs, *_MKFS_OPTIONS, image])
        run_tool([mount, "-o", "loop,noinit_itable", image, directory])
    except FaultUnavailable:
        image.unlink()
        raise


def fill(descriptor: int) -> None:
    """Grow an open file until its file system has no free block. Raises OSError on any other failure."""
    step_bytes = VOLUME_BYTES
    while step_bytes >= _BLOCK_BYTES:
        try:
            os.posix_fallocate(descriptor, os.fstat(descriptor).st_size, step_bytes)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            step_bytes //= 2


def mount_broken(directory: Path) -> None:
    """Hide a directory under a FUSE file system whose server has gone, so that every access fails with ENOTCONN.

    Raises:
        FaultUnavailable: the file system could not be mounted.
        OSError: FUSE_DEVICE could not be opened.
    """
    with FUSE_DEVICE.open("r+b", buffering=0) as device:
        options = f"fd={device.fileno()},rootmode=40000,user_id=0,group_id=0,allow_other"
        command = [find_tool("mount", "mount"), "--internal-only", "-t", "fuse", "-o", options, "meridian-lab"]
        run_tool([*command, directory], descriptors=[device.fileno()])


def mount_points(directory: Path) -> list[Path]:
    """Return the mount points below `directory`, the innermost first."""
    root = directory.resolve()
    found = []
    for line in Path("/proc/self/mounts").read_bytes().splitlines():
        unescaped = re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], 8)]), line.split(b" ")[1])
        path = Path(os.fsdecode(unescaped))
        if root in path.parents:
            found.append(path)
    return found[::-1]


def unmount_below(directory: Path) -> None:
    """Detach every file system that is mounted below `directory`. Raises FaultUnavailable on failure."""
    for path in mount_points(directory):
        run_tool([find_tool("umount", "mount"), "--lazy", "--internal-only", "--no-canonicalize", path])
