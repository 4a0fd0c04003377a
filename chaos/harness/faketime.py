"""Sets the wall clock of a node with libfaketime, which also affects TLS, gRPC and SQLite."""

from __future__ import annotations

from pathlib import Path

_LIBRARY_PATTERNS = ("lib/*/faketime/libfaketimeMT.so.1", "lib*/faketime/libfaketimeMT.so.1")
_SOURCE_ROOT = Path(__file__).resolve().parents[2]
# In libfaketime 0.9.10, clock_nanosleep fails for a deadline on the monotonic clock, which time.sleep uses.
_SITECUSTOMIZE = """
import select, time
time.sleep = lambda seconds: select.select([], [], [], seconds) and None
"""


class FaketimeMissing(Exception):
    """libfaketime is not installed."""


class FakeClock:
    """A wall clock whose offset is stored in a file, and starts at zero. The monotonic clocks are left alone.

    Raises:
        FaketimeMissing: the library is not installed.
    """

    def __init__(self, file: Path) -> None:
        self._library = _find_library()
        self._file = file.absolute()
        self._hook = self._file.with_suffix(".hook")
        self._hook.mkdir(exist_ok=True)
        (self._hook / "sitecustomize.py").write_text(_SITECUSTOMIZE)
        self.set_offset(0)

    @property
    def prefix(self) -> tuple[str, ...]:
        """A wrapper command that runs its arguments with this clock."""
        return (
            "env",
            f"PYTHONPATH={self._hook}:{_SOURCE_ROOT}",
            f"LD_PRELOAD={self._library}",
            f"FAKETIME_TIMESTAMP_FILE={self._file}",
            "FAKETIME_CACHE_DURATION=1",
            "FAKETIME_DONT_FAKE_MONOTONIC=1",
            "FAKETIME_FORCE_MONOTONIC_FIX=0",
            "FAKETIME_DISABLE_SHM=1",
        )

    def set_offset(self, seconds: int) -> None:
        """Set how far the clock is ahead of the real time. Running processes follow within two seconds."""
        temporary = self._file.with_suffix(".new")
        temporary.write_text(f"{seconds:+d}\n")
        temporary.replace(self._file)


def _find_library() -> Path:
    for pattern in _LIBRARY_PATTERNS:
        for library in Path("/usr").glob(pattern):
            return library
    raise FaketimeMissing("libfaketime is not installed: install the package libfaketime")
