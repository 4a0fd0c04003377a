"""A streaming reader for layers, which checks every entry and limits the unpacked size."""

import gzip
import io
import posixpath
import re
import tarfile
from collections.abc import Iterator
from typing import IO, Any, cast

import zstandard

from node.features.security.inspection.model import LayerRequest
from node.features.security.inspection.packages.package import printable
from node.features.security.inspection.sandbox import InspectionFailed
from node.units import format_size

CHUNK_BYTES = 256 * 1024
FREE_BYTES = 512 * 1024**2  # The ratio applies only beyond this size, because small layers can have preallocated files.
MAX_RATIO = 100
MAX_ENTRIES = 1_000_000
MAX_HEADER_BYTES = 1024**2


class LayerReader:
    """A layer's tar archive. tarfile uses it as a file, which lets it detect oversized and damaged headers."""

    def __init__(self, request: LayerRequest, stream: IO[bytes]) -> None:
        self._limit = min(request.max_unpacked_bytes, FREE_BYTES + MAX_RATIO * request.size_bytes)
        self._spent = 0
        self._position = 0
        self._last_read = b""
        self._header_end: int | None = MAX_HEADER_BYTES  # It is None while the content of an entry is being read.
        raw = io.BufferedReader(cast("io.RawIOBase", stream))
        self._source: Any = gzip.GzipFile(fileobj=raw) if raw.peek(2).startswith(b"\x1f\x8b") else raw
        self._is_zstd = bool(re.match(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18", raw.peek(4)))
        if self._is_zstd:
            self._source = zstandard.ZstdDecompressor().stream_reader(raw, read_across_frames=True)

    def entries(self) -> Iterator[tuple[str, tarfile.TarInfo, IO[bytes] | None]]:
        """Yield each entry with its path relative to the root and, for a regular file, its content."""
        archive: Any = tarfile.TarFile(fileobj=cast("IO[bytes]", self), encoding="utf-8", errors="backslashreplace")
        symlinks: set[int] = set()  # Hashes of paths, which need less memory than the paths.
        for number, entry in enumerate(iter(archive.next, None)):
            archive.members, self._header_end, path = [], None, normalize(entry.name)
            if number >= MAX_ENTRIES:
                raise InspectionFailed(f"the layer has more than {MAX_ENTRIES:,} entries")
            if entry.size < 0 or len(archive.pax_headers) > 16 or len(path) > 4096 or archive.offset < self._position:
                raise ValueError("invalid header")
            if any(hash(each) in symlinks for each in parents(path)):
                raise InspectionFailed(f"the layer writes /{printable(path)} through one of its symbolic links")
            (symlinks.add if entry.issym() else symlinks.discard)(hash(path))
            if entry.islnk() or (entry.issym() and not entry.linkname.startswith("/")):
                normalize(posixpath.join(posixpath.dirname(path) if entry.issym() else "", entry.linkname))
            self.spend(entry.size if entry.issparse() else 0)
            yield path, entry, archive.extractfile(entry) if entry.isreg() else None
            self.seek(entry.offset_data + entry.size if entry.isreg() and not entry.issparse() else archive.offset)
            self._header_end = archive.offset + MAX_HEADER_BYTES
            self.seek(archive.offset)
        if any(self._last_read):  # tarfile takes a damaged header for the end marker.
            raise ValueError("invalid header")
        while chunk := self._source.read(CHUNK_BYTES):  # The decompressor verifies its checksum at the end.
            self.spend(len(chunk))

    def spend(self, size_bytes: int) -> None:
        """Count unpacked bytes, including those of nested archives, and raise InspectionFailed beyond the limit."""
        self._spent += size_bytes
        if self._spent > self._limit:
            limit = format_size(self._limit)
            raise InspectionFailed(f"the layer may be a decompression bomb: it unpacks to over its limit of {limit}")

    def read(self, size: int) -> bytes:
        """Read exactly `size` bytes."""
        if size < 0 or (self._header_end is not None and self._position + size > self._header_end):
            raise InspectionFailed(f"the layer has a tar header of more than {format_size(MAX_HEADER_BYTES)}")
        self.spend(size)
        data = self._source.read(size)
        # Some tools omit the last padding and the end marker. For zstd, only the marker rules out a truncation.
        if len(data) < size and (data or self._header_end is None or self._is_zstd):
            raise EOFError("the data ends too early")
        self._position, self._last_read = self._position + size, data or bytes(size)
        return self._last_read

    def seek(self, position: int) -> None:
        """Skip forward to a position."""
        while self._position < position:
            self.read(min(CHUNK_BYTES, position - self._position))

    def tell(self) -> int:
        """Return the position."""
        return self._position


def normalize(name: str) -> str:
    """Return a path relative to the root, which is itself "". Raise InspectionFailed if it leads outside."""
    if (path := posixpath.normpath(name.lstrip("/"))).partition("/")[0] == "..":
        raise InspectionFailed(f"the layer has a path or link that leads outside its root: {printable(name)}")
    return "" if path == "." else path


def parents(path: str) -> Iterator[str]:
    """Yield the directories above a path, up to and including the root."""
    while path:
        yield (path := path.rpartition("/")[0])
