"""Writes files as Windows editors save them, and records which inputs of Meridian a test gives such a file."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

COVERED_INPUTS: set[str] = set()


def covers[T](*inputs: str) -> Callable[[T], T]:
    """Declare the options, keys and fields that a test tries. `tests/node/test_user_text.py` requires all of them."""
    COVERED_INPUTS.update(inputs)
    return lambda test: test


def as_windows(text: str) -> str:
    """Return the text with a byte order mark, CRLF and a final line ending."""
    lines = text.removesuffix("\n").split("\n")
    return "\ufeff" + "".join(f"{line}\r\n" for line in lines)


def save(path: Path | str, text: str) -> Path:
    """Write `as_windows(text)` to a file."""
    Path(path).write_bytes(as_windows(text).encode())
    return Path(path)


def save_again(path: Path | str, comment: str = "") -> Path:
    """Rewrite a file as `save` does, with a comment before its content."""
    return save(path, comment + Path(path).read_text())
