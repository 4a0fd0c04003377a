"""The package files that got their paths through links, so that the name of their entry does not show their kind."""

import re
from collections.abc import Callable, Iterator
from typing import NamedTuple

from node.features.security.inspection.packages.filesystem import EntryType, FileSystem, Node
from node.features.security.inspection.sandbox import InspectionFailed

MAX_DEPTH = 4  # Below a link. It is enough for var/lib/dpkg/status.d/NAME if /var is the link.
MAX_PATHS = 2_000_000

# Links to directories can give a file any number of paths. Only those that can make it a package file are followed.
_LEADS_TO_PACKAGE_FILES = re.compile(
    r"etc|usr|usr/share|usr/lib/sysimage|(usr/)?lib(/apk(/db)?)?|var(/lib(/dpkg(/status\.d)?)?)?"
    r"|var/(lib/pacman(/local(/[^/]+)?)?|db(/pkg)?)"
    r"|(.*/)?(node_modules(/@[^/]+)?(/[^/]+)?|[^/]*\.(dist|egg)-info|EGG-INFO"
    r"|rpm|specifications|composer|conda-meta|library(/[^/]+)?|ebin)",
    re.S,
)


class LinkedFile(NamedTuple):
    """A regular file, and the kind of package file that it is at `path`."""

    path: str
    kind: str
    node: Node


def linked_files(files: FileSystem, kind_of: Callable[[str], str]) -> Iterator[LinkedFile]:
    """Yield the package files that are hard links, were written through a symbolic link, or are reached through one."""
    for path, node in _other_paths(files):
        if node.type == EntryType.FILE and (kind := kind_of(path)):
            yield LinkedFile(path, kind, node)


def _other_paths(files: FileSystem) -> Iterator[tuple[str, Node]]:
    pending = []
    for path, node in files.walk():
        if node.type == EntryType.SYMLINK:
            pending.append((path, node, 0))
        elif node.type == EntryType.FILE and path != node.entry_path:
            yield path, node

    for _ in range(MAX_PATHS):
        if not pending:
            return
        path, node, depth = pending.pop()
        target = files.resolve(path) if node.type == EntryType.SYMLINK else node
        if target is None:
            continue

        yield path, target
        if target.children and depth < MAX_DEPTH and _LEADS_TO_PACKAGE_FILES.fullmatch(path):
            pending += [(f"{path}/{name}", child, depth + 1) for name, child in target.children.items()]
    raise InspectionFailed(f"symbolic links lead to more than {MAX_PATHS:,} paths")
