"""The catalog of one layer. It does not depend on other layers, so all images that have the layer share it."""

import io
import re
import shutil
import sqlite3
import tempfile
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO

import msgspec

from consensus.state.commands.scans import MAX_BODY_BYTES
from node.features.security.inspection.model import Cataloger, LayerRequest
from node.features.security.inspection.packages import checksums, formats, links
from node.features.security.inspection.packages.archive import LayerEntry, LayerReader
from node.features.security.inspection.packages.filesystem import (
    WHITEOUT_PREFIX,
    EntryType,
    FileSystem,
    PathEntry,
    normalize,
)
from node.features.security.inspection.packages.ownership import DPKG_FILE_LIST, FileListCollector, both_spellings
from node.features.security.inspection.packages.package import CatalogedPackage, FileList, Results, printable
from node.features.security.inspection.packages.syft import Syft
from node.features.security.inspection.sandbox import InspectionFailed

MAX_CATALOG_BYTES = 16 * 1024**2  # Before compression.
MAX_PATHS_BYTES = 128 * 1024**2  # Of all entries.
MAX_COPIES_BYTES = 256 * 1024**2  # Of the files that a link may turn into package files.

_NESTED_ROOT = "OS packages of a nested root file system"
# The first pattern that matches a path decides. The kinds that have no parser are reported as not covered.
_KINDS = {
    "os-release": r"(etc|usr/lib)/os-release",
    "dpkg": r"var/lib/dpkg/status(\.d/[^/]+(?<!\.md5sums))?",
    "apk": r"(usr/)?lib/apk/db/installed",
    "rpm": r"(var/lib|usr/share|usr/lib/sysimage)/rpm/rpmdb\.sqlite",
    "Python": r".*(\.dist-info/METADATA|(\.egg-info|/EGG-INFO)/PKG-INFO|\.egg-info)",
    "npm": r"(.*/)?node_modules/(@[^/]+/)?[^/]+/package\.json",
    "Java": formats.JAR_NAME,
    "RPM packages in Berkeley DB, ndb or a write-ahead log": r".*/rpm/(Packages(\.db)?|rpmdb\.sqlite-wal)",
    _NESTED_ROOT: r".*/(lib/dpkg/status|lib/apk/db/installed|rpm/rpmdb\.sqlite)",
    "Pacman, Portage and Nix packages": r"var/lib/pacman/local/.*/desc|var/db/pkg/.*/CONTENTS|nix/store/[^/]+",
    "Ruby gems": r".*/specifications/.*\.gemspec",
    "Rust crates": r"(.*/)?(Cargo\.lock|\.crates2\.json)",
    "Composer packages": r"(.*/)?(composer/installed\.json|composer\.lock)",
    "NuGet packages": r".*\.deps\.json",
    "Conda packages": r"(.*/)?conda-meta/[^/]+\.json",
    "R packages": r".*library/[^/]+/DESCRIPTION",
    "Erlang and Elixir packages": r".*/ebin/[^/]+\.app",
}
_PATTERNS = {kind: re.compile(pattern, re.S) for kind, pattern in _KINDS.items()}
_DATABASES = {"dpkg": formats.read_dpkg, "apk": formats.read_apk, "rpm": formats.read_rpm}
_PARSERS = _DATABASES | {"os-release": formats.read_os_release, "Python": formats.read_python, "npm": formats.read_npm}
# A link in another layer often makes these package files, as in an npm workspace, so they are read in any directory.
_KINDS_BY_NAME = {"package.json": "npm", "METADATA": "Python", "PKG-INFO": "Python", "os-release": "os-release"}
_TOO_MANY = "the layer has too many packages, directories, links or deleted files"
# The usual first four bytes of the files that _PARSERS read.
_PARSER_MAGIC = re.compile(rb"\{|Meta|Name|Pack|[CP]:|SQLi|PRET|NAME|VERS|ID=")
_EXECUTABLE_MAGIC = (b"\x7fELF", b"MZ", b"\xcf\xfa\xed\xfe")  # Linux, Windows and macOS.


class LayerCatalog(msgspec.Struct):
    """The result of CATALOG_LAYER, which is stored as compressed MessagePack. Fields are only ever added.

    Attributes:
        files: The results of the last entry of each path that has any, or that is a package file.
        entries: All entries in order.
        readings: Further results by an entry's position and by kind. They belong to entries whose path occurs again,
            and to files that a link can turn into package files.
        omits_files: Whether regular files without results were left out of `entries` to fit the size limit.
        file_lists: The files of the OS packages that the layer lists, as far as they can have results.
        checksums: Those of the files that can have results, by position.
    """

    files: dict[str, Results] = {}
    syft: str = ""  # Its version, if it ran.
    cataloger: Cataloger = Cataloger()
    entries: list[PathEntry] = []
    readings: dict[int, dict[str, Results]] = {}
    omits_files: bool = False
    file_lists: list[FileList] = []
    checksums: dict[int, bytes] = {}


def kind_of(path: str) -> str:
    """Return the kind of package file that a path has, or ""."""
    return next((kind for kind, pattern in _PATTERNS.items() if pattern.fullmatch(path)), "")


def catalog_layer(request: LayerRequest, stream: IO[bytes]) -> bytes:
    """Implement CATALOG_LAYER."""
    with tempfile.TemporaryDirectory() as directory:
        cataloger = _Cataloger(Path(directory), request, stream)
        try:
            for item in cataloger.layer.entries():
                cataloger.add(item)
        except formats.PARSE_ERRORS as error:
            raise InspectionFailed(f"the layer is not a valid tar archive: {printable(str(error))}") from None
        cataloger.read_linked_files()
        cataloger.run_syft()
        cataloger.store_file_lists()

    cataloger.catalog.cataloger = request.cataloger
    for catalog in _with_reductions(cataloger.catalog):
        result = _encode(catalog)
        if len(result) < MAX_BODY_BYTES:
            return result
    raise InspectionFailed(_TOO_MANY)


def _with_reductions(catalog: LayerCatalog) -> Iterator[LayerCatalog]:
    """Yield the catalog, and then copies that omit more and more. An omission can add findings, but hides none."""
    yield catalog
    catalog = _without_unlisted_checksums(catalog)
    yield catalog
    yield _without_plain_files(catalog)


def _encode(catalog: LayerCatalog) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(catalog), 9)


def _without_unlisted_checksums(catalog: LayerCatalog) -> LayerCatalog:
    """Leave out the checksums that only the file lists of a higher layer could need."""
    entries = catalog.entries
    listed = both_spellings(file.path for file_list in catalog.file_lists for file in file_list.files())
    kept = {position: value for position, value in catalog.checksums.items() if entries[position].path in listed}
    return msgspec.structs.replace(catalog, checksums=kept)


def _without_plain_files(catalog: LayerCatalog) -> LayerCatalog:
    """Leave out the regular files that matter only if they replace something. The other entries keep their position."""
    entries = list(catalog.entries)
    link_targets = {normalize(entry.target) for entry in entries if entry.type == EntryType.HARD_LINK}
    needed = {*catalog.files, *link_targets}
    omitted = PathEntry(EntryType.FILE, "")

    for position, entry in enumerate(entries):
        is_plain = entry.type == EntryType.FILE and WHITEOUT_PREFIX not in entry.path and not entry.is_redirected
        if is_plain and entry.path not in needed and position not in catalog.readings:
            entries[position] = omitted
    return msgspec.structs.replace(catalog, entries=entries, omits_files=True)


class _Cataloger:
    def __init__(self, directory: Path, request: LayerRequest, stream: IO[bytes]) -> None:
        self._entries: list[PathEntry] = []
        self.catalog = LayerCatalog(entries=self._entries)
        self.layer = LayerReader(request, stream)
        self._file = directory / "file"
        self._size_bytes = 0
        self._paths_bytes = 0
        self._positions: dict[str, int] = {}  # Of the entries that `catalog.files` describes.
        self._copies_file = directory / "copies"
        self._copies: dict[int, range] = {}  # The place in that file of an entry's content, by the entry's position.
        self._copies_bytes = 0
        self._syft = Syft(directory, self.layer.spend) if request.use_syft else None
        self._file_lists = FileListCollector()

    def add(self, item: LayerEntry) -> None:
        path = item.entry.path
        self._entries.append(item.entry)
        self._paths_bytes += len(path) + len(item.entry.target)
        if self._paths_bytes > MAX_PATHS_BYTES:
            raise InspectionFailed(_TOO_MANY)
        if item.entry.type == EntryType.GLOBAL_HEADER:
            return

        if path.rpartition("/")[2].startswith(WHITEOUT_PREFIX):
            return

        kind = kind_of(path)
        results = self._counted(self._copy_and_inspect(kind, item))
        if path in self.catalog.files:  # A link can keep the earlier entry of this path in the image.
            self._add_reading(self._positions.pop(path), kind, self.catalog.files.pop(path))
        if results or kind:
            self._count(path)
            self.catalog.files[path] = results
            self._positions[path] = len(self._entries) - 1

    def read_linked_files(self) -> None:
        """Parse the files that the layer's own links turn into package files, such as those of pnpm's store."""
        if not self._copies or not any(entry.target for entry in self._entries):
            return

        files = FileSystem(is_overlay=True)
        files.apply(self._entries)
        with self._copies_file.open("rb") as copies:
            for path, kind, node in links.linked_files(files, kind_of):
                place = self._copies.get(node.position)
                if place and kind in _PARSERS and kind not in self.catalog.readings.get(node.position, ()):
                    copies.seek(place.start)
                    self._read_as(kind, node.position, path, copies.read(len(place)))

    def run_syft(self) -> None:
        if not self._syft:
            return

        for file_list in self._syft.catalog(self._results_of):
            self._file_lists.add(file_list)
        self.catalog.syft = self._syft.version
        self.catalog.checksums |= self._syft.checksums
        if len(msgspec.msgpack.encode((self.catalog.files, self.catalog.readings))) > MAX_CATALOG_BYTES:
            raise InspectionFailed(_TOO_MANY)

    def store_file_lists(self) -> None:
        cataloged = {*self.catalog.files, *(self._entries[position].path for position in self.catalog.readings)}
        self.catalog.file_lists = self._file_lists.relevant(cataloged)

    def _results_of(self, position: int, path: str) -> Results:
        """Return the stored list of an entry's results, for the kind of file that `path` is."""
        kind = kind_of(path)
        entry_path = self._entries[position].path
        if self._positions.get(entry_path) == position and kind == kind_of(entry_path):
            return self.catalog.files[entry_path]
        return self.catalog.readings.setdefault(position, {}).setdefault(kind, [])

    def _copy_and_inspect(self, kind: str, item: LayerEntry) -> Iterator[CatalogedPackage | str]:
        copy = self._syft.add(len(self._entries) - 1, item.entry, item.content) if self._syft else None
        if copy:
            with copy.open("rb") as content:
                yield from self._inspect(kind, item._replace(content=content))
            return

        yield from self._inspect(kind, item)
        if self._syft and item.content:
            yield f"The path /{printable(item.entry.path)} is too long for syft."

    def _inspect(self, kind: str, item: LayerEntry) -> Iterable[CatalogedPackage | str]:
        entry, header, content = item
        path = entry.path
        if entry.type == EntryType.HARD_LINK:  # `FileSystem` gives it the results of its target.
            return ()

        if kind and (content or path.startswith("nix/store/")):  # A Nix package is a directory.
            return self._parse(kind, path, content)
        if not content:
            return ()
        if DPKG_FILE_LIST.fullmatch(path) and not self._file_lists.is_full:
            self._file_lists.add(formats.read_dpkg_files(content, path))
            return ()

        magic = content.read(4)
        if magic.startswith(_EXECUTABLE_MAGIC):
            return self._read_program(path, magic, content)
        if linked_kind := _KINDS_BY_NAME.get(path.rpartition("/")[2]):
            self._read_as(linked_kind, len(self._entries) - 1, path, magic + content.read(formats.MAX_METADATA_BYTES))
        elif _PARSER_MAGIC.match(magic) and header.size_bytes <= formats.MAX_READ_BYTES:
            self._keep_copy(magic + content.read())
        return ()

    def _read_program(self, path: str, magic: bytes, rest: IO[bytes]) -> Results:
        """Few programs have results, and a copy costs less than the checksums."""
        with self._file.open("w+b") as copy:
            copy.write(magic)
            shutil.copyfileobj(rest, copy)
            copy.seek(len(magic))
            results = list(formats.read_go(copy, path))
        if results:
            self._record_checksums(len(self._entries) - 1)
        return results

    def _record_checksums(self, position: int) -> None:
        self.catalog.checksums[position] = checksums.of_file(self._file)

    def _keep_copy(self, content: bytes) -> None:
        """Keep the content of the latest entry for `read_linked_files`."""
        end = self._copies_bytes + len(content)
        if end <= MAX_COPIES_BYTES:
            with self._copies_file.open("ab") as copies:
                copies.write(content)
            self._copies[len(self._entries) - 1] = range(self._copies_bytes, end)
            self._copies_bytes = end

    def _parse(self, kind: str, path: str, content: IO[bytes] | None) -> Iterator[CatalogedPackage | str]:
        with self._file.open("wb") as copy:
            shutil.copyfileobj(content or io.BytesIO(), copy)
        self._record_checksums(len(self._entries) - 1)
        with self._file.open("rb") as copy:  # A program is a program under any name, and can get another one by a link.
            if copy.read(4).startswith(_EXECUTABLE_MAGIC):
                self._add_reading(len(self._entries) - 1, "", self._counted(formats.read_go(copy, path)))

        if kind in _PARSERS:
            yield from self._run_parser(kind, path)
            return

        if kind == "Java":
            yield from formats.read_jar(self._file, path, self.layer)
        else:
            yield f"{kind} are not cataloged."

    def _run_parser(self, kind: str, path: str) -> Iterator[CatalogedPackage | str]:
        try:
            for result in _PARSERS[kind](self._file):
                if isinstance(result, FileList):
                    self._file_lists.add(result)
                else:
                    yield result
        except (*formats.PARSE_ERRORS, sqlite3.Error) as error:
            if kind in _DATABASES:
                reason = f"a package has no field {error}" if isinstance(error, KeyError) else printable(str(error))
                raise InspectionFailed(f"the {kind} database /{printable(path)} is malformed: {reason}") from None
            yield f"The {kind} file /{printable(path)} is malformed or too large."

    def _read_as(self, kind: str, position: int, path: str, content: bytes) -> None:
        """Parse an entry that is a package file only where a link gives it another path."""
        self._file.write_bytes(content)
        self._record_checksums(position)
        self._add_reading(position, kind, self._counted(self._run_parser(kind, path)))

    def _add_reading(self, position: int, kind: str, results: Results) -> None:
        self.catalog.readings.setdefault(position, {})[kind] = results

    def _counted(self, results: Iterable[CatalogedPackage | str]) -> Results:
        counted = []
        for result in results:
            self._count(result)
            counted.append(result)
        return counted

    def _count(self, value: CatalogedPackage | str) -> None:
        """Count a value against the catalog's size limit."""
        self._size_bytes += len(msgspec.msgpack.encode(value)) + 64  # The constant stands for Python's overhead.
        if self._size_bytes > MAX_CATALOG_BYTES:
            raise InspectionFailed(_TOO_MANY)
