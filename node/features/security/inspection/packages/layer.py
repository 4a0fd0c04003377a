"""The catalog of one layer. It does not depend on other layers, so all images that have the layer share it."""

import gzip
import io
import re
import shutil
import sqlite3
import subprocess
import tarfile
import tempfile
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import IO

import msgspec
import zstandard

from consensus.state.scans.commands import MAX_BODY_BYTES
from node.features.security.inspection.model import Cataloger, LayerRequest
from node.features.security.inspection.packages import formats
from node.features.security.inspection.packages.archive import LayerReader, normalize
from node.features.security.inspection.packages.package import CatalogedPackage, parse_url, printable
from node.features.security.inspection.sandbox import InspectionFailed

MAX_CATALOG_BYTES = 16 * 1024**2  # Before compression.
MAX_REPLACED = 10_000
MAX_SYFT_DEPTH = 64  # Of the directories above a file.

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
_TOO_MANY = "the layer has too many packages or deleted files"
_WHITEOUT_PREFIX = ".wh."  # See image-spec, layer.md.
_OPAQUE_WHITEOUT = ".wh..wh..opq"
_EXECUTABLE_MAGIC = (b"\x7fELF", b"MZ", b"\xcf\xfa\xed\xfe")  # Linux, Windows and macOS.


class LayerCatalog(msgspec.Struct):
    """The result of CATALOG_LAYER, which is stored as compressed MessagePack. Fields are only ever added."""

    files: dict[str, list[CatalogedPackage | str]] = {}  # Even an empty list replaces the file of a lower layer.
    hidden: list[str] = []  # Whiteouts, opaque directories, links and executables. Each hides a tree of lower layers.
    syft: str = ""  # Its version, if it ran.
    cataloger: Cataloger = Cataloger()


def catalog_layer(request: LayerRequest, stream: IO[bytes]) -> bytes:
    """Implement CATALOG_LAYER."""
    with tempfile.TemporaryDirectory() as directory:
        cataloger = _Cataloger(Path(directory), request, stream)
        try:
            for path, entry, content in cataloger.layer.entries():
                cataloger.add(path, entry, content)
        except (*formats.PARSE_ERRORS, IndexError, tarfile.TarError, gzip.BadGzipFile, zstandard.ZstdError) as error:
            raise InspectionFailed(f"the layer is not a valid tar archive: {printable(str(error))}") from None
        if cataloger.for_syft:
            cataloger.run_syft()

    cataloger.catalog.cataloger = request.cataloger
    result = zlib.compress(msgspec.msgpack.encode(cataloger.catalog), 9)
    if len(result) >= MAX_BODY_BYTES:
        raise InspectionFailed(_TOO_MANY)
    return result


class _Cataloger:
    def __init__(self, directory: Path, request: LayerRequest, stream: IO[bytes]) -> None:
        self.catalog = LayerCatalog()
        self.layer = LayerReader(request, stream)
        self.for_syft: list[str] = []  # The paths of files for syft. Each is in a directory named after its position.
        self._directory = directory
        self._file = directory / "file"
        self._size_bytes = 0
        self._syft = shutil.which("syft") if request.use_syft else None

    def add(self, path: str, entry: tarfile.TarInfo, content: IO[bytes] | None) -> None:
        name = path.rpartition("/")[2]
        if name.startswith(_WHITEOUT_PREFIX):
            directory = path.removesuffix(name)
            deleted = directory if name == _OPAQUE_WHITEOUT else directory + name.removeprefix(_WHITEOUT_PREFIX)
            self._count(deleted)
            self.catalog.hidden.append(deleted.rstrip("/"))
            return

        is_executable = entry.mode & 0o111
        hides_lower_layers = path and not entry.isdir() and (is_executable or not content)
        if hides_lower_layers and len(self.catalog.hidden) < MAX_REPLACED:
            self.catalog.hidden.append(path)

        kind = next((kind for kind, pattern in _PATTERNS.items() if pattern.fullmatch(path)), "")
        results = []
        for result in self._inspect(kind, path, entry, content):
            self._count(result)
            results.append(result)

        self.catalog.files.pop(path, None)
        if results or kind:
            self._count(path)
            self.catalog.files[path] = results

    def run_syft(self) -> None:
        command = [str(self._syft), "scan", "dir:syft", "--override-default-catalogers=all", "--output=syft-json"]
        environment = {
            "HOME": str(self._directory),
            "TMPDIR": str(self._directory),
            "GOMAXPROCS": "2",
            "SYFT_CHECK_FOR_APP_UPDATE": "false",  # By default, nothing else in syft uses the network.
        }
        done = subprocess.run(command, cwd=self._directory, env=environment, capture_output=True, check=False)  # noqa: S603
        if done.returncode or not done.stdout:
            raise InspectionFailed(f"syft failed with status {done.returncode}: {done.stderr[:200].decode('latin1')}")

        report = msgspec.json.decode(done.stdout)
        self.catalog.syft = printable(report["descriptor"]["version"])
        for artifact in report["artifacts"]:
            position = artifact["locations"][0]["path"].lstrip("/").partition("/")[0]
            results = self.catalog.files[self.for_syft[int(position)]]
            if package := parse_url(artifact["purl"]):
                _add_syft_package(results, package)

    def _inspect(
        self, kind: str, path: str, entry: tarfile.TarInfo, content: IO[bytes] | None
    ) -> Iterable[CatalogedPackage | str]:
        if entry.islnk():
            unknown = [f"The file /{printable(path)} is a hard link to a file that was not cataloged."] if kind else []
            return self.catalog.files.get(normalize(entry.linkname), unknown)

        has_content = content and entry.size
        if kind and (has_content or path.startswith("nix/store/")):  # A Nix package is a directory.
            return self._parse(kind, path, content)
        if content and content.read(4).startswith(_EXECUTABLE_MAGIC):
            return formats.read_go(content, path)
        return ()

    def _parse(self, kind: str, path: str, content: IO[bytes] | None) -> Iterator[CatalogedPackage | str]:
        with self._file.open("wb") as copy:
            shutil.copyfileobj(content or io.BytesIO(), copy)

        if kind in _PARSERS:
            yield from self._run_parser(kind, path)
            return

        if kind == "Java":
            yield from formats.read_jar(self._file, path, self.layer)
        else:
            yield f"{kind} are not cataloged."

        if self._syft and content and kind != _NESTED_ROOT and path.count("/") < MAX_SYFT_DEPTH:
            self._keep_for_syft(path)

    def _run_parser(self, kind: str, path: str) -> Iterator[CatalogedPackage | str]:
        try:
            yield from _PARSERS[kind](self._file)
        except (*formats.PARSE_ERRORS, sqlite3.Error) as error:
            if kind in _DATABASES:
                reason = f"a package has no field {error}" if isinstance(error, KeyError) else printable(str(error))
                raise InspectionFailed(f"the {kind} database /{printable(path)} is malformed: {reason}") from None
            yield f"The {kind} file /{printable(path)} is malformed or too large."

    def _keep_for_syft(self, path: str) -> None:
        # syft recognizes files by their paths. This one is normalized, and the directory never contains a link.
        target = self._directory / "syft" / str(len(self.for_syft)) / path
        self.for_syft.append(path)
        with suppress(OSError, ValueError):  # If the name is invalid on this file system, it stays not covered.
            target.parent.mkdir(parents=True)
            self._file.rename(target)

    def _count(self, value: CatalogedPackage | str) -> None:
        """Count a value against the catalog's size limit."""
        self._size_bytes += len(msgspec.msgpack.encode(value)) + 64  # The constant stands for Python's overhead.
        if self._size_bytes > MAX_CATALOG_BYTES:
            raise InspectionFailed(_TOO_MANY)


def _add_syft_package(results: list[CatalogedPackage | str], package: CatalogedPackage) -> None:
    """Add a package to the results of a file in place of its `not_covered` sentences, unless it is already there."""
    known = [result for result in results if not isinstance(result, str)]
    if any(_short_name(other) == _short_name(package) and other.version == package.version for other in known):
        return

    if package.type != "maven":  # syft guesses the group of a jar, so the sentence about an unidentified jar remains.
        results[:] = known
    results.append(package)


def _short_name(package: CatalogedPackage) -> str:
    return package.name.rpartition("/")[2]
