"""The packages that syft (https://github.com/anchore/syft) finds in the files of one layer.

syft gets a directory with copies of the layer's regular files, and runs the catalogers that it uses for images. The
directory never has a link, so neither syft nor an entry of the layer can reach a file of the host.
"""

import errno
import os
import re
import shutil
import signal
import subprocess
import zipfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

import msgspec
from msgspec.structs import replace

from node.features.security.inspection.packages import checksums, formats
from node.features.security.inspection.packages.filesystem import EntryType, PathEntry, normalize
from node.features.security.inspection.packages.package import (
    CatalogedPackage,
    FileList,
    InstalledFile,
    PackageFile,
    Results,
    module_stream,
    parse_url,
    printable,
    rpm_source,
)
from node.features.security.inspection.sandbox import InspectionFailed

MAX_DEPTH = 200  # Of the directories above a file.
MAX_DIRECTORIES = 500_000  # They take disk space, and one short entry can imply many.
MAX_HARD_LINK_BYTES = 128 * 1024**2  # Of the copies that stand in for hard links.
POLL_SECONDS = 0.1

# With a file of its own, syft searches neither the layer nor the host for one. No image cataloger runs a program, and
# only `enrich` and the check for updates would use the network.
_CONFIGURATION = {
    "check-for-app-update": False,
    "enrich": [],
    "default-catalogers": ["image"],
    # The built-in reader lists the same packages, and does not need os-release to be in the same layer.
    "select-catalogers": ["-dpkg-db-cataloger", "-apk-db-cataloger", "-file"],
    "parallelism": 2,
    "relationships": {"package-file-ownership": False},
    "cache": {"ttl": "0"},
}
_DATABASE_TYPES = {"rpm-db-entry": "rpm", "alpm-db-entry": "alpm"}
# Databases in other places belong to nested root file systems, whose distribution is unknown.
_DATABASE = re.compile(r"(var/lib|usr/share|usr/lib/sysimage)/rpm/[^/]+|var/lib/(rpmmanifest|pacman/local)/.*", re.S)
_SEPARATE_DIRECTORY = re.compile(r"^\.wh\.\d+/")  # Of a file whose path an earlier entry has taken.
_COMPOSER_PACKAGES = "vendor/composer/installed.json"
_UNKNOWN_GROUP = "org.unknown"


class _Location(msgspec.Struct):
    path: str
    annotations: dict[str, str] = {}


class _License(msgspec.Struct):
    value: str = ""


class _Artifact(msgspec.Struct, rename="camel"):
    name: str
    version: str
    type: str
    purl: str
    found_by: str
    locations: list[_Location]
    licenses: list[_License] = []
    metadata_type: str = ""
    metadata: msgspec.Raw = msgspec.Raw(b"{}")  # It can be large, and is needed only for some types.

    def paths(self) -> list[str]:
        """Return the paths of the files that declare the package."""
        primary = [place for place in self.locations if place.annotations.get("evidence") == "primary"]
        return [place.path.lstrip("/") for place in primary or self.locations[:1]]


class _Descriptor(msgspec.Struct):
    version: str


class _Report(msgspec.Struct):
    artifacts: list[_Artifact]
    descriptor: _Descriptor


class Syft:
    """One use of syft, which keeps its files below `directory`. Raises InspectionFailed if syft is not installed.

    `spend` counts the bytes that syft unpacks from archives, and raises InspectionFailed beyond the layer's limit.
    """

    def __init__(self, directory: Path, spend: Callable[[int], None]) -> None:
        program = shutil.which("syft")
        if program is None:
            raise InspectionFailed("syft is enabled, but it is not on the PATH of the member")

        self.version = ""
        self.checksums: dict[int, bytes] = {}  # Of the files in which syft found packages, by position.
        self._program = program
        self._directory = directory
        self._root = directory / "root"
        self._root.mkdir()
        self._temporary = directory / "temporary"
        self._temporary.mkdir()
        self._spend = spend
        self._positions: dict[str, int] = {}  # Of the entry that has the content, by the path below `_root`.
        self._sizes: dict[str, int] = {}
        self._hard_link_bytes = 0
        self._directory_count = 0

    def add(self, position: int, entry: PathEntry, content: IO[bytes] | None) -> Path | None:
        """Take the entry at a position of the layer. Return the copy of `content`, or None if its path is invalid."""
        if entry.type == EntryType.DIRECTORY:  # A Nix package is a directory.
            self._positions.setdefault(entry.path, position)
        elif entry.type == EntryType.HARD_LINK:
            self._add_hard_link(entry.path, normalize(entry.target))
        return self._copy(position, entry.path, content) if content else None

    def _add_hard_link(self, path: str, target: str) -> None:
        """Copy a file again, because syft recognizes files by their names. In BusyBox, `busybox` is a link to `[`."""
        size_bytes = self._sizes.get(target)
        if size_bytes and self._hard_link_bytes + size_bytes <= MAX_HARD_LINK_BYTES:
            self._hard_link_bytes += size_bytes
            with (self._root / target).open("rb") as content:
                self._copy(self._positions[target], path, content)

    def _copy(self, position: int, path: str, content: IO[bytes]) -> Path | None:
        if path.count("/") > MAX_DEPTH or "\0" in path:
            return None

        for place in (path, f".wh.{position}/{path}"):
            copy = self._root / place
            try:
                self._make_directory(copy.parent)
                copy.touch(exist_ok=False)
            except OSError as error:
                if error.errno not in (errno.EEXIST, errno.ENOTDIR, errno.ENAMETOOLONG):
                    raise
                continue

            with copy.open("wb") as target:
                shutil.copyfileobj(content, target)
                self._sizes[place] = target.tell()
            self._positions[place] = position
            return copy
        return None

    def _make_directory(self, directory: Path) -> None:
        if directory.is_dir():
            return

        self._make_directory(directory.parent)
        directory.mkdir()
        self._directory_count += 1
        if self._directory_count > MAX_DIRECTORIES:
            raise InspectionFailed(f"the layer has more than {MAX_DIRECTORIES:,} directories to give to syft")

    def catalog(self, results_of: Callable[[int, str], Results]) -> list[FileList]:
        """Run syft, put its packages in place of the built-in reader's results, and return the file lists that it read.

        `results_of` returns the list to change, for the position of an entry and a path of its content.
        """
        if not self._sizes:  # syft needs a second of CPU time even for an empty directory.
            return []

        report = self._run(self._root)
        self.version = printable(report.descriptor.version)

        by_place: dict[str, list[_Artifact]] = {}
        for artifact in report.artifacts:
            for place in artifact.paths():
                by_place.setdefault(place, []).append(artifact)

        without_pom = {artifact.name for artifact in report.artifacts if _is_jar(artifact) and not _has_pom(artifact)}
        known_names = self._names_with_known_groups(without_pom) if without_pom else set()

        file_lists = []
        for place, artifacts in sorted(by_place.items()):
            if place not in self._positions:  # It is a directory that has no entry.
                continue
            path = _SEPARATE_DIRECTORY.sub("", place)
            results = results_of(self._positions[place], path)
            if place in self._sizes:  # A Nix package is a directory.
                self.checksums[self._positions[place]] = checksums.of_file(self._root / place)

            if artifacts[0].metadata_type in _DATABASE_TYPES:
                file_lists += _put_database(results, path, artifacts)
            elif _is_jar(artifacts[0]):
                _put_jar(results, artifacts, known_names)
            elif found := [result for artifact in artifacts for result in _results(artifact)]:
                results[:] = found
        return file_lists

    def _names_with_known_groups(self, names: set[str]) -> set[str]:
        """Return the names that are in syft's table of Maven groups.

        For other jars, syft guesses the group from the manifest or repeats the name, and its report does not say so.
        It is therefore shown an empty jar of each name, whose manifest has a group that only the table overrides.
        """
        directory = self._directory / "jars"
        directory.mkdir()
        for name in names:
            if re.fullmatch(r"[\w.+-]{1,200}", name, re.A):
                with zipfile.ZipFile(directory / f"{name}-1.0.jar", "w") as jar:
                    jar.writestr("META-INF/MANIFEST.MF", f"Manifest-Version: 1.0\nGroup-Id: {_UNKNOWN_GROUP}\n")

        artifacts = self._run(directory).artifacts
        return {jar.name for jar in artifacts if not jar.purl.startswith(f"pkg:maven/{_UNKNOWN_GROUP}/")}

    def _run(self, source: Path) -> _Report:
        configuration = self._directory / "configuration.json"
        configuration.write_bytes(msgspec.json.encode(_CONFIGURATION))

        command = [self._program, "scan", f"dir:{source.name}", f"--config={configuration.name}", "--output=syft-json"]
        environment = {"HOME": str(self._directory), "TMPDIR": str(self._temporary), "GOMAXPROCS": "2"}
        with subprocess.Popen(  # noqa: S603
            command, cwd=self._directory, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE
        ) as process:
            try:
                output, errors = self._wait(process)
            finally:
                process.kill()

        if process.returncode == -signal.SIGKILL:  # The machine lacks memory, which is no fault of the layer.
            raise OSError(errno.EINTR, "syft was killed")
        if process.returncode or not output:
            reason = printable(errors.decode(errors="replace").strip())
            raise InspectionFailed(f"syft failed with status {process.returncode}: {reason}")
        return msgspec.json.decode(output, type=_Report)

    def _wait(self, process: subprocess.Popen[bytes]) -> tuple[bytes, bytes]:
        """Return syft's output and errors. It unpacks nested archives without a limit, so its disk usage is watched."""
        peak_bytes = 0
        while True:
            with suppress(subprocess.TimeoutExpired):
                return process.communicate(timeout=POLL_SECONDS)

            used_bytes = _size_of_files(self._temporary)
            if used_bytes > peak_bytes:
                self._spend(used_bytes - peak_bytes)
                peak_bytes = used_bytes


def _size_of_files(directory: Path) -> int:
    size_bytes = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):  # syft has deleted it in the meantime.
                size_bytes += Path(parent, name).stat().st_size
    return size_bytes


def without_installed_lock_files(files: list[PackageFile]) -> list[PackageFile]:
    """Leave out each composer.lock beside installed packages. In an image, syft reads only the latter."""
    installed = (file.path for file in files if file.packages and file.path.endswith(_COMPOSER_PACKAGES))
    lock_files = {path.removesuffix(_COMPOSER_PACKAGES) + "composer.lock" for path in installed}
    return [file for file in files if file.path not in lock_files]


def _put_database(results: Results, path: str, artifacts: list[_Artifact]) -> list[FileList]:
    """Put the packages of an OS database in `results`, unless the built-in reader has read it."""
    was_read = any(not isinstance(result, str) for result in results)
    if was_read or not _DATABASE.fullmatch(path):
        return []

    entries = [_os_package(artifact) for artifact in artifacts if artifact.name != "gpg-pubkey"]
    results[:] = [package for package, _ in entries]
    return [file_list for _, file_list in entries]


def _put_jar(results: Results, artifacts: list[_Artifact], known_names: set[str]) -> None:
    """Add Java packages to `results`. The sentence about an unidentified jar stays unless syft knows its group."""
    explained = set()
    for jar in artifacts:
        results += _results(jar)

        nested_path = _SEPARATE_DIRECTORY.sub("", _metadata(jar).get("virtualPath", "").lstrip("/"))
        unidentified = formats.unidentified_jar(nested_path)
        if jar.name in known_names or _has_pom(jar):
            group = jar.purl.removeprefix("pkg:maven/").partition("/")[0]
            explained |= {unidentified, formats.shaded_library(nested_path, group)}
        elif not all(re.fullmatch(formats.JAR_NAME, part) for part in nested_path.split(":")):
            results.append(unidentified)  # The built-in reader has not read this kind of archive.

    distinct = {result if isinstance(result, str) else result.url(): result for result in results}
    results[:] = [result for key, result in distinct.items() if key not in explained]


def _results(artifact: _Artifact) -> Iterator[CatalogedPackage | str]:
    package = parse_url(artifact.purl)
    if package:
        is_program = artifact.type == "binary" or artifact.metadata_type.startswith("elf-binary-package-note")
        is_main = artifact.type == "go-module" and _metadata(artifact).get("mainModule") == artifact.name
        package = replace(package, is_program=is_program, is_main=is_main, is_private=_is_private_part(artifact))
        yield replace(package, license=_license(artifact))
    elif artifact.type not in {"binary", "model"}:  # Many Python images have Windows launchers, which have no URL.
        yield f"The {artifact.type} package {printable(artifact.name)} has no package URL."


def _is_private_part(artifact: _Artifact) -> bool:
    """Return whether it is a package.json that npm would not publish, in a subdirectory of an installed package."""
    if artifact.type != "npm" or _metadata(artifact).get("private") is not True:
        return False
    _, installed, below = f"/{artifact.paths()[0]}".rpartition("/node_modules/")
    name_parts = 2 if below.startswith("@") else 1
    return bool(installed) and below.count("/") > name_parts


def _os_package(artifact: _Artifact) -> tuple[CatalogedPackage, FileList]:
    """Convert a database entry. Its URL is not used, because it depends on an os-release in the same layer."""
    fields = _metadata(artifact)
    kind = _DATABASE_TYPES[artifact.metadata_type]
    epoch = fields.get("epoch")
    package = CatalogedPackage(
        type=kind,
        name=artifact.name,
        version=artifact.version.removeprefix(f"{epoch}:"),
        license=_license(artifact),
        arch=fields.get("architecture", ""),
        upstream=fields.get("basepackage") or rpm_source(fields.get("sourceRpm", ""), artifact.version),
        epoch="" if epoch is None else str(epoch),
        rpmmod=module_stream(fields.get("modularityLabel") or ""),
        packager=fields.get("vendor", ""),
    )
    files = (_listed_file(file) for file in fields.get("files") or () if "path" in file)
    return package, FileList.of(kind, package.name, package.version, files)


def _listed_file(file: dict[str, Any]) -> InstalledFile:
    path = file["path"].lstrip("/")
    match file.get("digest"):
        case {"value": str(digest)} | [{"value": str(digest)}, *_]:  # RPM has one digest, and Pacman has several.
            return InstalledFile(path, checksums.from_digest(digest))
    return InstalledFile(path)


def _is_jar(artifact: _Artifact) -> bool:
    return artifact.found_by == "java-archive-cataloger"


def _has_pom(jar: _Artifact) -> bool:
    return not {"pomProperties", "pomProject"}.isdisjoint(_metadata(jar))


def _license(artifact: _Artifact) -> str:
    return artifact.licenses[0].value[:100] if len(artifact.licenses) == 1 else ""


def _metadata(artifact: _Artifact) -> dict[str, Any]:
    return msgspec.json.decode(artifact.metadata, type=dict)
