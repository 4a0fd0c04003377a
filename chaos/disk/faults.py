"""The I/O errors and delays that can be injected into the lossy file system."""

from __future__ import annotations

import errno
import os
from dataclasses import asdict, dataclass
from random import Random

OPERATIONS = frozenset(
    {"create", "open", "read", "write", "truncate", "fsync", "fsyncdir", "mkdir", "rename", "unlink"}
)


@dataclass(frozen=True, slots=True)
class Fault:
    """A rule that delays `operation` by `delay_seconds` and then fails it with `error`.

    The rule applies to paths that contain `match`. `error` is an errno name, or "" for a delay without an error. The
    fault triggers on each matching operation with `probability`, at most `times` times (0 means no limit).

    Raises:
        ValueError: the operation or the errno name is unknown.
    """

    operation: str
    error: str = ""
    match: str = ""
    probability: float = 1.0
    delay_seconds: float = 0.0
    times: int = 0

    def __post_init__(self) -> None:
        if self.operation not in OPERATIONS or not (self.error == "" or hasattr(errno, self.error)):
            raise ValueError(f"unknown operation or errno name in {self}")

    def to_json(self) -> dict[str, object]:
        """Return the fault as a JSON-serializable dict for the file system's control pipe."""
        return asdict(self)


class FaultInjector:
    """The set of active faults. The file system calls `trigger` before each operation."""

    def __init__(self, seed: int = 0) -> None:
        self._rng = Random(seed)
        self._faults: list[tuple[Fault, int]] = []

    def replace(self, faults: list[Fault]) -> None:
        """Replace all active faults and reset their trigger counts."""
        self._faults = [(fault, 0) for fault in faults]

    def trigger(self, operation: str, path: str) -> tuple[float, OSError | None]:
        """Return the delay in seconds for this operation, and the error to raise after it, if any."""
        for position, (fault, count) in enumerate(self._faults):
            is_exhausted = fault.times and count >= fault.times
            if fault.operation != operation or fault.match not in path or is_exhausted:
                continue
            if self._rng.random() < fault.probability:
                self._faults[position] = (fault, count + 1)
                code = getattr(errno, fault.error, 0)
                return fault.delay_seconds, OSError(code, os.strerror(code), path) if code else None
        return 0.0, None
