"""Finds the warnings that real nodes logged during a test. In CI, the report is all that remains of a failure."""

from __future__ import annotations

import re
from datetime import datetime
from pathlib import Path

MAX_LINES = 20
MAX_LINE_LENGTH = 400
TAIL_BYTES = 1024 * 1024

_LOG_PATTERNS = ("*/node.log", "*/*/node.log", "*/*/*/node.log")
_WARNING = re.compile(r'^\{"time": ?"(?P<time>[^"]+)", ?"level": ?"(warning|error|critical)".*', re.MULTILINE)


def warnings_since(directory: Path, unix_seconds: float) -> list[str]:
    """Return the last warnings and errors of the nodes below `directory`, oldest first, each with its node's name."""
    found = []
    for pattern in _LOG_PATTERNS:
        for log_file in {path.resolve() for path in directory.glob(pattern)}:
            for match in _WARNING.finditer(_tail(log_file)):
                logged_at = datetime.fromisoformat(match["time"]).timestamp()
                if logged_at >= unix_seconds:
                    found.append((logged_at, f"{log_file.parent.name}: {match[0][:MAX_LINE_LENGTH]}"))
    return [line for _, line in sorted(found)[-MAX_LINES:]]


def _tail(log_file: Path) -> str:
    with log_file.open("rb") as log:
        log.seek(max(0, log_file.stat().st_size - TAIL_BYTES))
        return log.read().decode(errors="replace")
