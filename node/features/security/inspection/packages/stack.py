"""The package files of an image, from the stored catalogs of its layers and the file system that these layers form."""

import zlib
from collections.abc import Iterable

import msgspec

from node.features.security.inspection.packages import links
from node.features.security.inspection.packages.filesystem import (
    EntryType,
    FileSystem,
    Node,
)
from node.features.security.inspection.packages.layer import LayerCatalog, kind_of
from node.features.security.inspection.packages.package import FileList, PackageFile, Results, printable
from node.features.security.inspection.sandbox import InspectionFailed


class LayerStack:
    """The layers of an image, as an overlay driver and a copying driver apply them (see filesystem.py)."""

    def __init__(self, encoded_layers: Iterable[bytes]) -> None:
        self.overlay = FileSystem(is_overlay=True)
        self.copied = FileSystem(is_overlay=False)
        self.syft = ""  # Its version, if it ran.
        self.file_lists: list[list[FileList]] = []  # By layer.
        self._readings: dict[tuple[int, int], dict[str, Results]] = {}  # By layer and position, and then by kind.
        self._checksums: list[dict[int, bytes]] = []  # By layer, and then by position.
        self._layers_that_omit_files = []

        for number, encoded in enumerate(encoded_layers):
            layer = msgspec.msgpack.decode(zlib.decompress(encoded), type=LayerCatalog)
            self.overlay.apply(layer.entries)
            self.copied.apply(layer.entries)
            self._readings |= {(number, position): found for position, found in _readings(layer).items()}
            self.file_lists.append(layer.file_lists)
            self._checksums.append(layer.checksums)
            self.syft = layer.syft or self.syft
            if layer.omits_files:
                self._layers_that_omit_files.append(number)

        if self.overlay.unwritable and self.copied.unwritable:
            path = printable(self.overlay.unwritable)
            raise InspectionFailed(f"a layer writes /{path} through a loop of symbolic links")

    def files(self) -> list[PackageFile]:
        """Return the package files that a container sees with either driver, sorted by path."""
        overlay = self._files_in(self.overlay)
        copied = self._files_in(self.copied)
        only_copied = [file for path, file in copied.items() if overlay.get(path) != file]
        files = sorted([*overlay.values(), *only_copied], key=lambda file: file.path)

        if _system(overlay) != _system(copied):
            sentence = "The operating system that the image names depends on the runtime's storage driver."
            files.append(PackageFile("", -1, [sentence]))
        return files

    def doubts(self) -> list[str]:
        """Return a `not_covered` sentence for each reason why a container may see other files."""
        paths = self.overlay.ambiguous | self.copied.ambiguous
        sentences = [
            f"Container runtimes do not agree on the effect of the entry /{printable(path)}." for path in paths
        ]

        # An omitted file may have replaced a link that a later entry seems to follow.
        last_layer = max(self.overlay.last_layer_through_link, self.copied.last_layer_through_link)
        if any(number <= last_layer for number in self._layers_that_omit_files):
            sentences.append("The image has too many files to follow the entries that are written through links.")
        return sentences

    def _files_in(self, view: FileSystem) -> dict[str, PackageFile]:
        files = {}
        listed: set[tuple[Node, str]] = set()
        for path, node in view.walk():
            readings = self._readings.get((node.layer, node.position))
            if readings:
                kind = kind_of(path)
                listed.add((node, kind))
                files[path] = self._file(path, node, _results(readings, kind))

        for path, kind, node in sorted(links.linked_files(view, kind_of), key=lambda file: file.path):
            readings = self._readings.get((node.layer, node.position), {})
            if kind not in readings:
                sentence = f"The file /{printable(path)} is a link to a file that was not cataloged."
                files[path] = self._file(path, node, [sentence, *_results(readings, kind)])
            elif (node, kind) not in listed:
                listed.add((node, kind))
                files[path] = self._file(path, node, _results(readings, kind))
        return files

    def _file(self, path: str, node: Node, results: Results) -> PackageFile:
        checksums = self._checksums[node.layer].get(node.position, b"")
        return PackageFile(path, node.layer, results, node.entry_path, checksums)


def _readings(layer: LayerCatalog) -> dict[int, dict[str, Results]]:
    """Return all results of a layer by the position of their entry, and by the kind as which they were read."""
    last_positions = {
        entry.path: position
        for position, entry in enumerate(layer.entries)
        if entry.path in layer.files and entry.type != EntryType.GLOBAL_HEADER
    }
    readings = dict(layer.readings)
    for path, position in last_positions.items():
        readings[position] = readings.get(position, {}) | {kind_of(path): layer.files[path]}
    return readings


def _results(readings: dict[str, Results], kind: str) -> Results:
    """Return the results of a file at a path of this kind. Those of a program, with the kind "", apply at any path."""
    return [result for read_as, results in readings.items() if read_as in (kind, "") for result in results]


def _system(files: dict[str, PackageFile]) -> Results:
    """Return the results of the os-release file that applies."""
    candidates = (files[path].results for path in ("etc/os-release", "usr/lib/os-release") if path in files)
    return next(filter(None, candidates), [])
