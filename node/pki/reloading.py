"""A value that is built from certificate files, and is built again when they change."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from pathlib import Path

from consensus.system import clock

RETRY_SECONDS = 5.0  # A certificate that was not valid yet becomes usable without any change to its file.


log = logging.getLogger(__name__)


class TlsConfigError(Exception):
    """The certificate or its key is unusable. The message names the files and the problem."""


class Reloading[T]:
    """A callable that returns the result of `load` for the current contents of the files in `paths()`.

    Each call costs one `stat` per file. If `check` or `load` rejects changed files, for example because only one of a
    pair has been replaced so far, the previous value stays in use. The first value is `initial`, or else the unchecked
    result of `load`, whose errors the constructor raises.
    """

    def __init__(
        self,
        paths: Callable[[], Iterable[Path]],
        load: Callable[[], T],
        check: Callable[[T], None] = lambda _: None,
        initial: T | None = None,
    ) -> None:
        self._paths = paths
        self._load = load
        self._check = check
        self._version = self._read_version()
        self._value = load() if initial is None else initial
        self._retry_at = float("inf") if initial is None else 0.0

    def __call__(self) -> T:
        """Return the current value."""
        version = self._read_version()
        if version != self._version or clock.monotonic() >= self._retry_at:
            try:
                value = self._load()
                self._check(value)
            except (TlsConfigError, OSError) as error:
                if version != self._version:
                    log.warning("certificate_not_reloaded", extra={"reason": str(error)})
                self._retry_at = clock.monotonic() + RETRY_SECONDS
            else:
                self._value = value
                self._retry_at = float("inf")
            self._version = version
        return self._value

    def _read_version(self) -> list[tuple[int, int, int]]:
        try:
            return [(stat.st_ino, stat.st_size, stat.st_ctime_ns) for stat in map(Path.stat, self._paths())]
        except OSError:
            return []
