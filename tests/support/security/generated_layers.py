"""Seeded images whose layers mix links, whiteouts, duplicates and header formats on a few paths.

An image has many independent cases, each in its own directory, because starting Podman costs more than unpacking.
"""

from __future__ import annotations

import bz2
import gzip
import lzma
import posixpath
import tarfile
from collections.abc import Callable, Sequence
from functools import partial
from random import Random

import zstandard

from node.features.security.inspection.packages.filesystem import (
    OPAQUE_WHITEOUT,
    EntryType,
    FileSystem,
    Node,
    PathEntry,
    normalize,
)
from tests.support.security.tar_entries import END, encode, long_name, package_json, pax, raw, sparse_file

LAYERS = 3
ATTEMPTS = 14  # To add an entry to one layer of one case.

_DIRECTORIES = (
    "node_modules",
    "node_modules/a",
    "node_modules/b",
    "lib",
    "lib/a",
    "lib/node_modules/\udce9",
    "l" * 110,
)
_FILES = ("blob", "lib/blob", *(f"{directory}/package.json" for directory in _DIRECTORIES[1:]))
_TYPE_FLAGS = {
    EntryType.FILE: tarfile.REGTYPE,
    EntryType.DIRECTORY: tarfile.DIRTYPE,
    EntryType.SYMLINK: tarfile.SYMTYPE,
    EntryType.HARD_LINK: tarfile.LNKTYPE,
}
_COMPRESSORS: tuple[Callable[[bytes], bytes], ...] = (
    bytes,
    partial(gzip.compress, compresslevel=1, mtime=0),
    zstandard.compress,
    partial(bz2.compress, compresslevel=1),
    partial(lzma.compress, preset=0),
)


def generated_image(seed: int, drivers: Sequence[str], cases: int) -> list[bytes]:
    """Return layers that Podman should accept with these drivers. Each regular file names a package of its own."""
    random = Random(seed)
    archives = [b""] * LAYERS
    for case in range(cases):
        layers: list[list[PathEntry]] = []
        for number in range(LAYERS):
            layers.append([])
            for attempt in range(ATTEMPTS):
                entry = _random_entry(random, f"{case}/app")
                if all(_is_accepted(layers, entry, driver) for driver in drivers):
                    name = _spelling(random, entry.path, layers[-1])
                    layers[-1].append(entry)
                    archives[number] += _encoded(random, entry, name, f"p{case}-{number}-{attempt}")
    return [_finished(random, archive) for archive in archives]


def _random_entry(random: Random, base: str) -> PathEntry:
    action = random.choices(("file", "directory", "symlink", "hard link", "whiteout", "opaque"), (8, 2, 4, 4, 2, 1))[0]
    usual = {"file": _FILES, "hard link": _FILES, "directory": _DIRECTORIES, "opaque": _DIRECTORIES}.get(action)
    names = usual if usual and random.random() < 0.85 else random.choice((_FILES, _DIRECTORIES))
    path = f"{base}/{random.choice(names)}"
    parent, _, name = path.rpartition("/")
    target = f"{base}/{random.choice(names)}"

    match action:
        case "symlink":
            relative = posixpath.relpath(f"/{target}", f"/{parent}")
            forms = (relative, f"/{target}", "../" * 9 + target, f"/{target}/../a")
            return PathEntry(EntryType.SYMLINK, path, random.choices(forms, (5, 3, 2, 1))[0])
        case "hard link":
            return PathEntry(EntryType.HARD_LINK, path, random.choice(("", "/", "../")) + target)
        case "whiteout":
            return PathEntry(EntryType.FILE, f"{parent}/.wh.{name}")
        case "opaque":
            return PathEntry(EntryType.FILE, f"{path}/{OPAQUE_WHITEOUT}")
    return PathEntry(EntryType.DIRECTORY if action == "directory" else EntryType.FILE, path)


def _is_accepted(layers: list[list[PathEntry]], entry: PathEntry, driver: str) -> bool:
    """Guess whether Podman accepts another entry. A wrong guess can only fail the test, or leave out the entry."""
    parent, _, name = entry.path.rpartition("/")
    before = _unpacked(layers, driver)
    if not _can_make_directory(before, parent):
        return False
    if driver == "overlay" and name.startswith(".wh.") and _child(before, f"{parent}/{name.removeprefix('.wh.')}"):
        return False

    entries = [*layers[-1], entry]
    after = _unpacked([*layers[:-1], entries], driver)
    if driver == "vfs" and name == OPAQUE_WHITEOUT and after.last_layer_through_link == len(layers) - 1:
        return False  # Podman can then delete entries of the same layer, which the scanner keeps on purpose.
    if entry.type == EntryType.HARD_LINK:
        linked = _child(after, normalize(entry.target))
        is_same_file = linked is _child(after, entry.path) and _child(before, normalize(entry.target))
        is_itself = _child(before, normalize(entry.target)) is _child(before, entry.path)
        if not linked or linked.type not in (EntryType.FILE, EntryType.SYMLINK) or not is_same_file or is_itself:
            return False

        # Podman first deletes whatever has the link's name, and the path of the target may lead through that.
        replaced = _unpacked([*layers[:-1], [*layers[-1], PathEntry(EntryType.FILE, entry.path)]], driver)
        if not _child(replaced, normalize(entry.target)):
            return False

    # Podman opens each entry by its name, and each directory again at the end.
    opened = [parent, *(other.path for other in entries if other.type == EntryType.DIRECTORY)]
    stays_in_its_case = len(after.root.children) == 1
    return stays_in_its_case and all(_is_directory(after.resolve(path)) for path in opened)


def _unpacked(layers: list[list[PathEntry]], driver: str) -> FileSystem:
    """Return the directory into which a driver unpacks the last layer."""
    if driver == "overlay":
        layers = [[_as_overlay_entry(entry) for entry in layers[-1]]]
    files = FileSystem(is_overlay=False)
    for entries in layers:
        files.apply(entries)
    return files


def _as_overlay_entry(entry: PathEntry) -> PathEntry:
    return PathEntry(EntryType.SPECIAL, entry.path.replace(".wh.", "")) if ".wh." in entry.path else entry


def _can_make_directory(files: FileSystem, path: str) -> bool:
    while path and not _child(files, path):
        path = posixpath.dirname(path)
    return _is_directory(files.resolve(path))


def _child(files: FileSystem, path: str) -> Node | None:
    parent, _, name = path.rpartition("/")
    directory = files.resolve(parent)
    return directory.children.get(name) if directory else None


def _is_directory(node: Node | None) -> bool:
    return node is not None and node.type == EntryType.DIRECTORY


def _spelling(random: Random, path: str, earlier: list[PathEntry]) -> str:
    """Return a name for a path. Podman refuses a duplicate, unless it starts differently, such as with "../"."""
    duplicates = sum(entry.path == path for entry in earlier)
    return "../" * duplicates + path if duplicates else random.choice(("", "", "./", "/", "decoy/../")) + path


def _encoded(random: Random, entry: PathEntry, name: str, package: str) -> bytes:
    """Return an entry in one of the forms that mean the same to Go. Names that must not apply are "decoy"."""
    content = package_json(package)
    decoy = pax(("path", "decoy"), ("size", "512"))
    before = random.choice((b"", b"", b"", decoy + pax(("path", f"global-{package}"), kind=tarfile.XGLTYPE)))

    is_file = entry.type == EntryType.FILE
    if is_file and random.random() < 0.15:
        hole = random.choice((0, 0, 600))
        parts = [(0, content[:5]), (5 + hole, content[5:])]
        return before + sparse_file(name, parts, len(content) + 2 * hole, random.choice(("0.0", "0.1", "1.0")))

    kind = _TYPE_FLAGS[entry.type]
    content = content if is_file else b""
    size = b"%011o\0" % (len(content) if is_file else random.choice((0, 512)))
    names = pax(("path", name), ("linkpath", entry.target), ("size", str(len(content))))
    long_names = long_name(name) + long_name(entry.target, tarfile.GNUTYPE_LONGLINK)
    forms = [
        names + raw("decoy", kind, content, size=b"0"),
        decoy + names + raw("decoy", kind, content, size=size),
        long_names + pax(("path", "decoy")) + raw("decoy", kind, content, size=size),
        long_name("decoy") + long_names + raw("decoy", kind, content, size=size),
    ]
    if max(len(name), len(entry.target)) <= 100:
        prefix, _, base = name.rpartition("/")
        forms.append(raw(name, kind, content, entry.target, size=size))
        forms.append(raw(base, kind, content, entry.target, size=size, prefix=encode(prefix)))
    return before + random.choice(forms)


def _finished(random: Random, archive: bytes) -> bytes:
    """Add one of the endings, and compress the archive in two parts."""
    archive += random.choice((END, END[:512], b"", END + raw(".wh.0") + END))
    compress = random.choice(_COMPRESSORS)
    middle = random.randrange(1, len(archive))
    return compress(archive[:middle]) + compress(archive[middle:])
