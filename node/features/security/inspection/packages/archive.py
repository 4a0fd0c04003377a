"""A streaming reader for layers, which checks every entry and limits the unpacked size."""

import gzip
import io
import posixpath
import re
import tarfile
from collections.abc import Iterator
from typing import IO, Any, NamedTuple, cast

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
MAX_GLOBAL_HEADERS = 16
MAX_PATH_CHARACTERS = 4096

_GZIP_MAGIC = b"\x1f\x8b"
_ZSTD_MAGIC = re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18")  # A frame, or a skippable frame (RFC 8878).


class LayerEntry(NamedTuple):
    """An entry with its path relative to the root. Only a regular file has content."""

    path: str
    header: tarfile.TarInfo
    content: IO[bytes] | None


class LayerReader:
    """A layer's tar archive. tarfile uses it as a file, which lets it detect oversized and damaged headers."""

    def __init__(self, request: LayerRequest, stream: IO[bytes]) -> None:
        self._limit = min(request.max_unpacked_bytes, FREE_BYTES + MAX_RATIO * request.size_bytes)
        self._spent = 0
        self._position = 0
        self._last_read = b""
        self._header_end: int | None = MAX_HEADER_BYTES  # It is None while the content of an entry is being read.

        raw = io.BufferedReader(cast("io.RawIOBase", stream))
        magic = raw.peek(4)
        self._is_zstd = bool(_ZSTD_MAGIC.match(magic))
        self._source: Any = raw
        if self._is_zstd:
            self._source = zstandard.ZstdDecompressor().stream_reader(raw, read_across_frames=True)
        elif magic.startswith(_GZIP_MAGIC):
            self._source = gzip.GzipFile(fileobj=raw)

    def entries(self) -> Iterator[LayerEntry]:
        """Yield the entries in order. An entry's content can be read only until the next entry is requested."""
        archive: Any = tarfile.TarFile(fileobj=cast("IO[bytes]", self), encoding="utf-8", errors="backslashreplace")
        symlinks: set[int] = set()  # Hashes of paths, which need less memory than the paths.
        for number, entry in enumerate(iter(archive.next, None)):
            archive.members = []  # tarfile would keep every header in memory.
            self._header_end = None

            path = normalize(entry.name)
            if number >= MAX_ENTRIES:
                raise InspectionFailed(f"the layer has more than {MAX_ENTRIES:,} entries")
            is_oversized = len(archive.pax_headers) > MAX_GLOBAL_HEADERS or len(path) > MAX_PATH_CHARACTERS
            leads_backward = entry.size < 0 or archive.offset < self._position
            if is_oversized or leads_backward:
                raise ValueError("invalid header")
            _check_links(path, entry, symlinks)

            if entry.issparse():
                self.spend(entry.size)
            yield LayerEntry(path, entry, archive.extractfile(entry) if entry.isreg() else None)
            self._skip_to_next_header(entry, archive.offset)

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
        exceeds_header_limit = self._header_end is not None and self._position + size > self._header_end
        if size < 0 or exceeds_header_limit:
            raise InspectionFailed(f"the layer has a tar header of more than {format_size(MAX_HEADER_BYTES)}")

        self.spend(size)
        data = self._source.read(size)

        # Some tools omit the last padding and the end marker. For zstd, only the marker rules out a truncation.
        may_end_here = not data and self._header_end is not None and not self._is_zstd
        if len(data) < size and not may_end_here:
            raise EOFError("the data ends too early")

        self._position += size
        self._last_read = data or bytes(size)
        return self._last_read

    def seek(self, position: int) -> None:
        """Skip forward to a position."""
        while self._position < position:
            self.read(min(CHUNK_BYTES, position - self._position))

    def tell(self) -> int:
        """Return the position."""
        return self._position

    def _skip_to_next_header(self, entry: tarfile.TarInfo, header_offset: int) -> None:
        """Skip the rest of the content, which must be complete, and then its padding, which may be missing."""
        is_plain_file = entry.isreg() and not entry.issparse()
        content_end = entry.offset_data + entry.size if is_plain_file else header_offset
        self.seek(content_end)

        self._header_end = header_offset + MAX_HEADER_BYTES
        self.seek(header_offset)


def _check_links(path: str, entry: tarfile.TarInfo, symlinks: set[int]) -> None:
    """Raise InspectionFailed if an entry is below a symbolic link or links outside the root. Update `symlinks`."""
    if any(hash(directory) in symlinks for directory in parents(path)):
        raise InspectionFailed(f"the layer writes /{printable(path)} through one of its symbolic links")

    if entry.issym():
        symlinks.add(hash(path))
    else:
        symlinks.discard(hash(path))

    if entry.islnk():
        normalize(entry.linkname)
    elif entry.issym() and not entry.linkname.startswith("/"):
        normalize(posixpath.join(posixpath.dirname(path), entry.linkname))


def normalize(name: str) -> str:
    """Return a path relative to the root, which is itself "". Raise InspectionFailed if it leads outside."""
    path = posixpath.normpath(name.lstrip("/"))
    if path.partition("/")[0] == "..":
        raise InspectionFailed(f"the layer has a path or link that leads outside its root: {printable(name)}")
    return "" if path == "." else path


def parents(path: str) -> Iterator[str]:
    """Yield the directories above a path, up to and including the root."""
    while path:
        path = path.rpartition("/")[0]
        yield path
