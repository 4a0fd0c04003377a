"""The files that the distribution's OS packages own.

A distribution fixes vulnerabilities without changing the version in a language package's metadata, so only its own
advisories can judge such a package. Trivy's system file filter and Grype's exclusion by file ownership do the same.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from node.features.security.inspection.packages import checksums
from node.features.security.inspection.packages.package import CatalogedPackage, FileList, PackageFile, Results
from node.features.security.inspection.packages.vendors import is_of_distribution, with_vendors

MAX_LISTED_CHARACTERS = 64 * 1024**2  # Of all file lists in a layer. Further lists are ignored.
MAX_LISTED_FILES = 2_000_000  # The same for their lines.
MAX_LOWER_CHARACTERS = 400_000  # Of the paths that a layer's result keeps in case a lower layer has their files.
DPKG_FILE_LIST = re.compile(r"var/lib/dpkg/(info|status\.d)/[^/]+\.(list|md5sums)")

_PACKAGE_FILE = re.compile(
    r"(usr/)?s?bin/.*|.*(/METADATA|/PKG-INFO|/package\.json|/release|/libpython[^/]*|\.(egg-info|gemspec|jar|war))"
)
_RPM_DATABASE = re.compile(r"(var/lib|usr/share|usr/lib/sysimage)/rpm/.*")  # The package rpm lists these as its own.
_MERGED_DIRECTORY = re.compile(r"(usr/)?((s?bin|lib(32|64|x32)?)/.*)")


class FileListCollector:
    """The file lists of a layer that is being read."""

    def __init__(self) -> None:
        self._lists: list[FileList] = []
        self._characters = 0
        self._files = 0

    @property
    def is_full(self) -> bool:
        """Whether further lists are ignored."""
        return self._characters > MAX_LISTED_CHARACTERS or self._files > MAX_LISTED_FILES

    def add(self, file_list: FileList) -> None:
        """Keep a list, unless the limit has been reached."""
        self._characters += len(file_list.lines) + len(file_list.name) + 256
        self._files += file_list.lines.count("\n")
        if not self.is_full:
            self._lists.append(file_list)

    def relevant(self, cataloged: set[str]) -> list[FileList]:
        """Return the lists with only the paths that are `cataloged` in this layer, or may be in a lower one."""
        cataloged = both_spellings(cataloged)

        relevant = []
        lower_characters = 0
        for file_list in self._lists:
            if self.is_full and not file_list.has_checksums:  # Its checksums may be in a list that was ignored.
                continue
            files = []
            for file in file_list.files():
                if file.path in cataloged:
                    files.append(file)
                elif lower_characters < MAX_LOWER_CHARACTERS and _PACKAGE_FILE.fullmatch(file.path):
                    lower_characters += len(file.path)
                    files.append(file)
            if files or file_list.has_checksums:
                relevant.append(replace(file_list, lines="\n".join(map(str, files))))
        return relevant


class _Listing(NamedTuple):
    """The occurrence of a path in one of a layer's file lists."""

    layer: int
    file_list: FileList
    checksum: str


class _Installations:
    """The OS package that installed each file, from the file lists of each layer."""

    def __init__(self, layers: Sequence[list[FileList]]) -> None:
        self._installed: dict[tuple[str, int], _Listing] = {}  # By path and layer.
        self._first_listed: dict[str, _Listing] = {}
        self._last_installed: dict[str, _Listing] = {}
        self._last_layers: dict[str, int] = {}  # The layer that last installed each package.

        # dpkg's NAME.list has no checksums, so it counts only for a package without NAME.md5sums.
        with_checksums = {file_list.name for lists in layers for file_list in lists if file_list.has_checksums}
        earlier_versions: set[tuple[str, str]] = set()
        for number, file_lists in enumerate(layers):
            for file_list in file_lists:
                if file_list.has_checksums or file_list.name not in with_checksums:
                    self._add(number, file_list, is_new=(file_list.name, file_list.version) not in earlier_versions)

            versions = {(file_list.name, file_list.version) for file_list in file_lists if file_list.version}
            earlier_versions = versions or earlier_versions

    def _add(self, layer: int, file_list: FileList, *, is_new: bool) -> None:
        if is_new:
            self._last_layers[file_list.name] = layer

        for path, checksum in file_list.files():
            if _RPM_DATABASE.fullmatch(path):
                continue
            listing = _Listing(layer, file_list, checksum)
            self._first_listed.setdefault(path, listing)
            if is_new:
                self._installed[path, layer] = listing
                self._last_installed[path] = listing

    def find(self, path: str, file: PackageFile) -> FileList | None:
        """Return the list of the package that installed a file, or None if another file has taken its place.

        The checksum decides. Without one, the file must be from the layer that installed the package, or from below
        the layer that first lists it.
        """
        listing = self._last_installed.get(path)
        if listing and listing.file_list.has_checksums:
            is_current = listing.layer in (file.layer, self._last_layers[listing.file_list.name])
            return listing.file_list if is_current and checksums.matches(listing.checksum, file.checksums) else None

        listing = self._first_listed.get(path)
        if listing and listing.layer <= file.layer:
            listing = self._installed.get((path, file.layer))
        return listing.file_list if listing and not listing.file_list.has_checksums else None


def both_spellings(paths: Iterable[str]) -> set[str]:
    """Return the paths, together with those that name the same files on a system with a merged /usr."""
    return {spelling for path in paths for spelling in (path, _other_spelling(path))}


def _other_spelling(path: str) -> str:
    """Return usr/bin/a for bin/a and the reverse, which are the same file on a system with a merged /usr."""
    match = _MERGED_DIRECTORY.fullmatch(path)
    if match is None:
        return path
    return match[2] if match[1] else f"usr/{path}"


def with_origins(files: list[PackageFile], file_lists: Sequence[list[FileList]], distro: str) -> Iterator[PackageFile]:
    """Yield an image's files with `distro`, `vendor` and `owner` set. `file_lists` has an element for each layer.

    A program is left out, as in syft, if the package that owns it stands for it. So is a `not_covered` sentence
    about a file of the distribution.
    """
    packages = [package for file in files for package in file.packages if package.is_in_os_database]
    system = with_vendors(packages, distro)
    by_name = {(package.type, package.name): package for package in system.values()}

    installations = _Installations(file_lists)
    entry_paths = {file.entry_path for file in files}
    for file in files:
        file_list = installations.find(file.entry_path, file)
        if file_list is None and _other_spelling(file.entry_path) not in entry_paths:
            file_list = installations.find(_other_spelling(file.entry_path), file)
        owner = by_name.get((file_list.type, file_list.name)) if file_list else None

        results = [result if isinstance(result, str) else system.get(result, result) for result in file.results]
        yield file._replace(results=_owned_by(owner, results) if owner else results)


def _owned_by(owner: CatalogedPackage, results: Results) -> Results:
    results = [result for result in results if isinstance(result, str) or not _stands_for(owner, result)]
    if not is_of_distribution(owner):
        return results

    source = owner.upstream.partition("@")[0]
    origin = {
        "owner": f"{owner.type}/{owner.name}",
        "distro": owner.distro,
        "upstream": "" if source == owner.name else source,
        "rpmmod": owner.rpmmod,
    }
    packages = [result for result in results if not isinstance(result, str)]
    return [package if package.is_in_os_database else replace(package, **origin) for package in packages]


def _stands_for(owner: CatalogedPackage, package: CatalogedPackage) -> bool:
    """Return whether a package is a program for which its owner's advisories, or its owner's gap, are enough."""
    has_its_name = owner.name.startswith(package.name) or owner.upstream.startswith(package.name)
    return package.is_program and (is_of_distribution(owner) or bool(owner.vendor) or has_its_name)
