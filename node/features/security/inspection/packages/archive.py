"""A streaming reader for layers, which detects their compression and limits their unpacked size."""

import bz2
import io
import itertools
import lzma
import re
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import IO, Any, NamedTuple, cast

import zstandard

from node.features.security.inspection.model import LayerRequest
from node.features.security.inspection.packages import tar
from node.features.security.inspection.packages.filesystem import EntryType, PathEntry, normalize
from node.features.security.inspection.sandbox import InspectionFailed
from node.units import format_size

CHUNK_BYTES = tar.CHUNK_BYTES
FREE_BYTES = 512 * 1024**2  # The ratio applies only beyond this size, because small layers can have preallocated files.
MAX_RATIO = 100
MAX_ENTRIES = 1_000_000
MAX_PATH_CHARACTERS = 4096
MAX_ZSTD_WINDOW_BYTES = 512 * 1024**2  # As in the runtimes.
ZSTD_INPUT_BYTES = 1024  # The library cannot limit the output of a call, which is up to 32,768 times its input.

_GZIP_MAGIC = b"\x1f\x8b"
_ZSTD_MAGIC = re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18")  # A frame, or a skippable frame (RFC 8878).
# With these attributes, overlayfs shows the content of another path. Runtimes copy them from the layer.
_REDIRECT = re.compile(rb"SCHILY\.xattr\.(trusted|user)\.overlay\.(redirect|metacopy)")
_TYPES = {
    tar.FILE: EntryType.FILE,
    tar.DIRECTORY: EntryType.DIRECTORY,
    tar.SYMLINK: EntryType.SYMLINK,
    tar.HARD_LINK: EntryType.HARD_LINK,
    tar.GLOBAL_HEADER: EntryType.GLOBAL_HEADER,
}


class _TrailingData(ValueError):
    """Other data follows the last gzip member. Docker ignores some of it, so it is accepted after the end marker."""


class LayerEntry(NamedTuple):
    """An entry with its tar header. Only a regular file that is not empty has content."""

    entry: PathEntry
    header: tar.TarEntry
    content: IO[bytes] | None


class LayerReader:
    """A layer's tar archive. Damage raises ValueError or EOFError."""

    def __init__(self, request: LayerRequest, stream: IO[bytes]) -> None:
        self._limit = min(request.max_unpacked_bytes, FREE_BYTES + MAX_RATIO * request.size_bytes)
        self._spent = 0
        self._source = _as_file(decompress(stream))

    def entries(self) -> Iterator[LayerEntry]:
        """Yield the entries in order. An entry's content can be read only until the next entry is requested."""
        for number, header in enumerate(tar.read_entries(self._read)):
            if number >= MAX_ENTRIES:
                raise InspectionFailed(f"the layer has more than {MAX_ENTRIES:,} entries")
            if header.is_sparse:
                self.spend(header.size_bytes)

            entry = _entry_of(header)
            has_content = entry.type == EntryType.FILE and header.size_bytes
            yield LayerEntry(entry, header, _as_file(header.chunks) if has_content else None)

        with suppress(_TrailingData):
            while self._read(CHUNK_BYTES):  # The decompressor verifies its checksum at the end.
                pass

    def spend(self, size_bytes: int) -> None:
        """Count unpacked bytes, including those of nested archives, and raise InspectionFailed beyond the limit."""
        self._spent += size_bytes
        if self._spent > self._limit:
            limit = format_size(self._limit)
            raise InspectionFailed(f"the layer may be a decompression bomb: it unpacks to over its limit of {limit}")

    def _read(self, size_bytes: int) -> bytes:
        data = self._source.read(size_bytes)
        self.spend(len(data))
        return data


def _entry_of(header: tar.TarEntry) -> PathEntry:
    path = normalize(decode_path(header.name))
    kind = _TYPES.get(header.type, EntryType.SPECIAL)
    target = decode_path(header.target) if kind in (EntryType.SYMLINK, EntryType.HARD_LINK) else ""
    if max(len(path), len(target)) > MAX_PATH_CHARACTERS:
        raise InspectionFailed(f"the layer has a path of more than {MAX_PATH_CHARACTERS:,} characters")

    is_redirected = any(map(_REDIRECT.fullmatch, header.pax))
    return PathEntry(kind, path, target, is_redirected)


def decode_path(name: bytes) -> str:
    """Escape bytes that are not UTF-8. Backslashes are escaped too, so that different names stay different."""
    return name.replace(b"\\", rb"\x5c").decode(errors="backslashreplace")


def decompress(stream: IO[bytes]) -> Iterator[bytes]:
    """Yield the tar archive in chunks. The compression is detected from the first bytes, as in Docker and Podman."""
    start = stream.read(tar.BLOCK_BYTES)
    chunks = itertools.chain([start], iter(partial(stream.read, CHUNK_BYTES), b""))
    decompressor = _decompressor_for(start)
    if decompressor is None:
        yield from chunks
        return
    if len(start) == tar.BLOCK_BYTES and tar.is_header(start):  # containerd would go by the media type.
        raise ValueError("it starts both as a tar archive and as compressed data")

    try:
        yield from decompressor(_as_file(chunks))
    except (OSError, zlib.error, lzma.LZMAError, zstandard.ZstdError) as error:
        if isinstance(error, OSError) and error.errno:  # bz2 reports damage without an error number.
            raise
        raise ValueError(str(error)) from None


def _decompressor_for(start: bytes) -> Callable[[IO[bytes]], Iterator[bytes]] | None:
    if start.startswith(_GZIP_MAGIC):
        return _read_gzip
    if start.startswith(b"BZh"):
        return _read_bzip2
    if start.startswith(b"\xfd7zXZ\0"):
        return _read_xz
    return _read_zstd if _ZSTD_MAGIC.match(start) else None


def _read_gzip(source: IO[bytes]) -> Iterator[bytes]:
    """Read all members. GzipFile would also read those that follow zeros, which no runtime does."""
    data = b""
    while data := data + source.read(len(_GZIP_MAGIC)):
        if not data.startswith(_GZIP_MAGIC):
            raise _TrailingData("other data follows the compressed data")

        member = zlib.decompressobj(wbits=16 + zlib.MAX_WBITS)
        yield member.decompress(data, CHUNK_BYTES)
        while not member.eof:
            yield member.decompress(member.unconsumed_tail or _read_more(source, CHUNK_BYTES), CHUNK_BYTES)
        data = member.unused_data


def _read_bzip2(source: IO[bytes]) -> Iterator[bytes]:
    with bz2.BZ2File(source) as file:
        yield from iter(partial(file.read1, CHUNK_BYTES), b"")


def _read_xz(source: IO[bytes]) -> Iterator[bytes]:
    """Read all streams. LZMAFile would silently stop at the zeros that may separate them."""
    data = b""
    while data := data or source.read(CHUNK_BYTES):
        data = data.lstrip(b"\0")
        if not data:
            continue

        stream = lzma.LZMADecompressor(lzma.FORMAT_XZ)
        yield stream.decompress(data, CHUNK_BYTES)
        while not stream.eof:
            data = _read_more(source, CHUNK_BYTES) if stream.needs_input else b""
            yield stream.decompress(data, CHUNK_BYTES)
        data = stream.unused_data


def _read_zstd(source: IO[bytes]) -> Iterator[bytes]:
    """Read all frames. The library's stream reader would not notice that the last one is truncated."""
    decompressor = zstandard.ZstdDecompressor(max_window_size=MAX_ZSTD_WINDOW_BYTES)
    data = b""
    while data := data or source.read(ZSTD_INPUT_BYTES):
        frame = decompressor.decompressobj()
        yield frame.decompress(data)
        while not frame.eof:
            yield frame.decompress(_read_more(source, ZSTD_INPUT_BYTES))
        data = frame.unused_data


def _read_more(source: IO[bytes], size_bytes: int) -> bytes:
    data = source.read(size_bytes)
    if not data:
        raise EOFError("the data ends too early")
    return data


def _as_file(chunks: Iterator[bytes]) -> IO[bytes]:
    return cast("IO[bytes]", io.BufferedReader(_ChunkReader(chunks)))


class _ChunkReader(io.RawIOBase):
    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = filter(None, chunks)
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        chunk = self._rest or memoryview(next(self._chunks, b""))
        size = min(len(buffer), len(chunk))
        buffer[:size] = chunk[:size]
        self._rest = chunk[size:]
        return size
