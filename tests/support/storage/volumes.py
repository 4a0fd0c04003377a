"""Small real file systems that a test can fill. Mounting them requires root."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import pytest

from consensus.system import disk


class Volume:
    """A mounted tmpfs. The files that fill it are in a directory of their own."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._ballast = directory / "ballast"
        self._ballast.mkdir()
        (self._ballast / "bytes").touch()

    def fill(self, leave_bytes: int = 0) -> None:
        """Use all free space except `leave_bytes`."""
        with (self._ballast / "bytes").open("ab") as file, _until_full():
            while (size_bytes := disk.space(self.directory).free_bytes - leave_bytes) > 0:
                os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, (size_bytes + 1) // 2)

    def fill_inodes(self) -> None:
        """Use all free inodes."""
        with _until_full():
            for number in count():
                (self._ballast / str(number)).touch()

    def free(self) -> None:
        """Undo `fill` and `fill_inodes`."""
        for file in self._ballast.iterdir():
            file.unlink()
        (self._ballast / "bytes").touch()

    def remount(self, options: str) -> None:
        """Change the mount options, for example to "ro"."""
        subprocess.run(["mount", "-o", f"remount,{options}", str(self.directory)], check=True)


@contextmanager
def small_volume(directory: Path, size_bytes: int, inodes: int = 4096) -> Iterator[Volume]:
    """Mount a volume on `directory`, which is created if necessary. Skips the test if that is not permitted."""
    directory.mkdir(parents=True, exist_ok=True)
    options = f"size={size_bytes},nr_inodes={inodes},mode=700"
    command = ["mount", "-t", "tmpfs", "-o", options, "meridian-test", str(directory)]
    if shutil.which("mount") is None or subprocess.run(command, check=False, capture_output=True).returncode:
        pytest.skip("mounting a tmpfs requires root")
    try:
        yield Volume(directory)
    finally:
        subprocess.run(["umount", "--lazy", str(directory)], check=True)


@contextmanager
def _until_full() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
