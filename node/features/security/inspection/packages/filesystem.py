"""The files that a container sees, computed in memory from the entries of its image's layers.

Nothing here touches the host's file system. Storage drivers apply layers in one of two ways:

- An *overlay* driver, the default of Docker, Podman and containerd, unpacks each layer into an empty directory, and the
  kernel merges these directories. An entry can follow only the symbolic links of its own layer.
- A *copying* driver, such as vfs, btrfs or zfs, unpacks each layer into a copy of the layers below it. An entry follows
  the links of all layers, and a whiteout deletes at once.

Both give the same files for the layers that build tools write. They differ for other layers, so the scanner lists the
packages of both. An entry that a driver would refuse is applied in the most plausible way, because some runtime may
accept it. The few entries whose effect depends on more than the driver are collected in `ambiguous`.

The sources are the image specification's layer.md, and the `archive` packages of containers/storage and containerd.
"""

from __future__ import annotations

import enum
import posixpath
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import msgspec

WHITEOUT_PREFIX = ".wh."
OPAQUE_WHITEOUT = ".wh..wh..opq"
MAX_LINKS = 255  # In one path. This is containerd's limit, and Linux has a lower one.

# If the name before ".." is a link, Linux goes to the parent of its target. Go's path functions only drop the name.
_NAME_THEN_PARENT = re.compile(r"(^|/)(?!\.\.?/)[^/]+/(\.?/)*\.\.(/|$)")


class EntryType(enum.IntEnum):
    """The type of an entry. The values are stored."""

    FILE = 0
    DIRECTORY = 1
    SYMLINK = 2
    HARD_LINK = 3
    SPECIAL = 4  # A device, a pipe or an unknown type.
    GLOBAL_HEADER = 5


class PathEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An entry of a layer. `path` is normalized and relative to the root, and `target` is as in the archive."""

    type: EntryType
    path: str
    target: str = ""
    is_redirected: bool = False  # Whether it has an attribute with which overlayfs shows another path's content.


@dataclass(slots=True, eq=False)
class Node:
    """A file, link or directory. Hard links share one node. `layer` and `position` identify its last entry."""

    type: EntryType
    layer: int = -1
    position: int = -1
    entry_path: str = ""
    target: str = ""
    children: dict[str, Node] = field(default_factory=dict)
    is_opaque: bool = False


_WHITEOUT = Node(EntryType.SPECIAL)


class FileSystem:
    """The root file system of a container, to which layers are applied from the lowest one up."""

    def __init__(self, *, is_overlay: bool) -> None:
        self.root = Node(EntryType.DIRECTORY)
        self.ambiguous: set[str] = set()
        self.unwritable = ""  # The path of an entry that was skipped because it leads into a loop of links.
        self.last_layer_through_link = -1  # The highest layer that has an entry whose path includes a link.
        self._is_overlay = is_overlay
        self._layer = -1

    def apply(self, entries: Sequence[PathEntry]) -> None:
        """Apply the next layer."""
        self._layer += 1
        root = Node(EntryType.DIRECTORY) if self._is_overlay else self.root
        unpacked: set[tuple[Node, str]] = set()
        for position, entry in enumerate(entries):
            if entry.path:
                self._unpack(root, entry, position, unpacked)
        if self._is_overlay:
            _merge(root, self.root)

    def resolve(self, path: str) -> Node | None:
        """Return the node that a process in the container would open at a path."""
        return _follow(self.root, path).node

    def walk(self) -> Iterator[tuple[str, Node]]:
        """Yield the path and the node of everything below the root, without following links."""
        pending = [("", self.root)]
        while pending:
            prefix, directory = pending.pop()
            for name, node in directory.children.items():
                yield prefix + name, node
                if node.children:
                    pending.append((f"{prefix}{name}/", node))

    def _unpack(self, root: Node, entry: PathEntry, position: int, unpacked: set[tuple[Node, str]]) -> None:
        parent, _, name = entry.path.rpartition("/")
        is_whiteout = name.startswith(WHITEOUT_PREFIX)
        if entry.type == EntryType.GLOBAL_HEADER:
            # Podman and containerd delete the file that has the header's name, and Docker does not.
            if is_whiteout or _lookup(root, entry.path):
                self.ambiguous.add(entry.path)
            return

        found = _follow(root, parent, create=True, replace=not is_whiteout)
        self._note_links(found, entry)
        directory = found.node
        if directory is None or directory.type != EntryType.DIRECTORY:
            if not is_whiteout:  # Some tools write whiteouts below a directory that they have just deleted.
                self.unwritable = entry.path
            return

        if name == OPAQUE_WHITEOUT:
            # Podman's copying drivers keep the lower files if the directory's own name is a link.
            if self._is_overlay or not parent or _lookup(root, parent) is directory:
                self._make_opaque(directory, unpacked)
        elif is_whiteout:
            self._delete(directory, name.removeprefix(WHITEOUT_PREFIX), entry)
        else:
            directory.children[name] = self._create(root, entry, position, directory.children.get(name))
            unpacked.add((directory, name))

    def _create(self, root: Node, entry: PathEntry, position: int, existing: Node | None) -> Node:
        if entry.type == EntryType.DIRECTORY and existing and existing.type == EntryType.DIRECTORY:
            existing.layer = self._layer
            existing.position = position
            return existing
        if entry.type != EntryType.HARD_LINK:
            return Node(entry.type, self._layer, position, entry.path, entry.target)

        target = normalize(entry.target)
        self._note_links(_follow(root, posixpath.dirname(target)), entry)
        if _NAME_THEN_PARENT.search(entry.target):
            self.ambiguous.add(entry.path)

        linked = _lookup(root, target) or _lookup(self.root, target)
        if linked and linked.type != EntryType.DIRECTORY:
            return linked
        return Node(EntryType.FILE)  # Its content is unknown.

    def _note_links(self, found: _Found, entry: PathEntry) -> None:
        if found.links:
            self.last_layer_through_link = self._layer
        if entry.is_redirected or any(map(_NAME_THEN_PARENT.search, found.links)):
            self.ambiguous.add(entry.path)

    def _delete(self, directory: Node, name: str, entry: PathEntry) -> None:
        if name in ("", ".", ".."):  # Some runtimes refuse these, and others delete a directory above the whiteout.
            self.ambiguous.add(entry.path)
        elif self._is_overlay:
            directory.children.setdefault(name, _WHITEOUT)
        else:
            directory.children.pop(name, None)

    def _make_opaque(self, directory: Node, unpacked: set[tuple[Node, str]]) -> None:
        if self._is_overlay:
            directory.is_opaque = True
            return

        # As in containerd. Podman also deletes entries of this layer if a link gives them or the marker other names.
        pending = [directory]
        while pending:
            parent = pending.pop()
            parent.children = {name: node for name, node in parent.children.items() if (parent, name) in unpacked}
            pending += [node for node in parent.children.values() if node.children]


def normalize(name: str) -> str:
    """Return a path relative to the root, which is itself "". As in the runtimes, ".." stops at the root."""
    return posixpath.normpath("/" + name).lstrip("/")


def _merge(upper_root: Node, lower_root: Node) -> None:
    """Change the lower tree into the view that overlayfs gives of both. It ignores that a root is opaque."""
    pending = [(upper_root, lower_root)]
    while pending:
        upper, lower = pending.pop()
        for name, node in upper.children.items():
            if node is _WHITEOUT:
                lower.children.pop(name, None)
            elif node.type != EntryType.DIRECTORY:
                lower.children[name] = node
            else:
                merged = lower.children.get(name)
                if node.is_opaque or not merged or merged.type != EntryType.DIRECTORY:
                    merged = lower.children[name] = Node(EntryType.DIRECTORY)
                if node.position >= 0:
                    merged.layer = node.layer
                    merged.position = node.position
                pending.append((node, merged))


@dataclass(slots=True)
class _Found:
    node: Node | None = None
    links: list[str] = field(default_factory=list)  # The targets of the links that were followed.


def _follow(root: Node, path: str, *, create: bool = False, replace: bool = False) -> _Found:
    """Resolve a path with all its links, none of which can lead above the root.

    With `create`, missing directories are created. With `replace`, they also take the place of files.
    """
    found = _Found()
    trail = [root]
    names = path.split("/")[::-1]
    while names:
        name = names.pop()
        directory = trail[-1]
        if directory.type != EntryType.DIRECTORY:
            return found
        if name == ".." and len(trail) > 1:
            trail.pop()
        if name in ("", ".", ".."):
            continue

        node = directory.children.get(name)
        if node and node.type == EntryType.SYMLINK:
            found.links.append(node.target)
            if len(found.links) > MAX_LINKS:
                return found
            names += node.target.split("/")[::-1]
            trail = [root] if node.target.startswith("/") else trail
            continue

        if (create and node is None) or (replace and node and node.type != EntryType.DIRECTORY):
            node = directory.children[name] = Node(EntryType.DIRECTORY)
        if node is None:
            return found
        trail.append(node)

    found.node = trail[-1]
    return found


def _lookup(root: Node, path: str) -> Node | None:
    """Return the node at a normalized path, which may itself be a link."""
    parent, _, name = path.rpartition("/")
    directory = _follow(root, parent).node
    return directory.children.get(name) if directory else None
