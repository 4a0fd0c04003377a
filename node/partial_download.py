"""The file of an interrupted download, and the requests that continue it (RFC 9110, sections 13.1.5 and 14)."""

from collections.abc import Mapping
from pathlib import Path
from typing import BinaryIO

_CONDITIONS = {"If-None-Match": "ETag", "If-Modified-Since": "Last-Modified"}


def conditions_for(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the headers with which a request gets status 304 while the file of this response is unchanged."""
    values = {name: headers.get(source, "") for name, source in _CONDITIONS.items()}
    return {name: value for name, value in values.items() if value and value.isascii()}


class PartialDownload:
    """The target of a download. While it is incomplete, a file beside it has the ETag or the date of its version."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._version_path = path.with_name(f"{path.name}.version")

    @property
    def size_bytes(self) -> int:
        """The offset from which the download can continue, or 0."""
        return self._path.stat().st_size if self._path.exists() and self._version_path.exists() else 0

    def range_headers(self) -> dict[str, str]:
        """Return the headers that ask for the rest of the same version, or else for a whole new one."""
        if not self.size_bytes:
            return {}
        return {"Range": f"bytes={self.size_bytes}-", "If-Range": self._version_path.read_text()}

    def is_continued_by(self, headers: Mapping[str, str]) -> bool:
        """Return whether a response with status 206 has the whole rest. Some servers ignore If-Range."""
        span, _, total = headers.get("Content-Range", "").partition("/")
        if not (self.size_bytes and total.isascii() and total.isdigit()):
            return False
        is_rest = span == f"bytes {self.size_bytes}-{int(total) - 1}"
        return is_rest and _version_of(headers) == self._version_path.read_text()

    def open(self, status: int, headers: Mapping[str, str]) -> BinaryIO:
        """Open the file for the body of a response with status 200, or of one that continues it."""
        if status == 206:
            return self._path.open("ab")

        self.end()
        self._path.write_bytes(b"")
        if version := _version_of(headers):
            self._version_path.write_text(version)
        return self._path.open("ab")

    def end(self) -> None:
        """Make the next download start at the beginning."""
        self._version_path.unlink(missing_ok=True)


def _version_of(headers: Mapping[str, str]) -> str:
    """A weak ETag does not promise the same bytes."""
    version = headers.get("ETag") or headers.get("Last-Modified", "")
    return version if version.isascii() and not version.startswith("W/") else ""
