"""Images with unusual layers, each with the npm packages that the scanner must list.

The fast tier checks the scanner against this table, and the security tier checks the table against Podman.
"""

from __future__ import annotations

import bz2
import gzip
import lzma
import tarfile
from typing import NamedTuple

import zstandard

from tests.support.security.tar_entries import END, long_name, package_json, pax, raw, sparse_file

DIRECTORY = "node_modules/a"
PATH = "node_modules/a/package.json"
GNU = b"ustar  \0"


class UnusualImage(NamedTuple):
    """`packages` has the names, separated by spaces. `drivers` are those with which Podman accepts the image."""

    layers: list[bytes]
    packages: str
    drivers: str = "overlay vfs"
    not_covered: str = ""


def file(path: str = PATH, package: str = "old") -> bytes:
    return raw(path, content=package_json(package))


def symlink(path: str, target: str) -> bytes:
    return raw(path, tarfile.SYMTYPE, target=target)


def hard_link(path: str, target: str) -> bytes:
    return raw(path, tarfile.LNKTYPE, target=target)


def directory(path: str) -> bytes:
    return raw(path, tarfile.DIRTYPE)


OLD = file()
NEW = file(f"/{PATH}", "new")  # Podman refuses a layer that has the same name twice.
OTHER = file("node_modules/b/package.json", "other")
WHITEOUT = raw("node_modules/.wh.a")
OPAQUE = raw("node_modules/.wh..wh..opq")
_CONTENT = package_json("old")
_PARTS = [(0, _CONTENT[:5]), (5, _CONTENT[5:])]
_OLD_SPARSE_MAP = (b"%011o\0%011o\0" % (0, len(_CONTENT))).ljust(97, b"\0") + b"%011o\0" % len(_CONTENT)
_SIZE_OF_OLD = b"%011o\0" % len(OLD)
_NOT_CATALOGED = "is a link to a file that was not cataloged"
_DISAGREE = "do not agree on the effect"

_LINKS = {
    "link above the root": UnusualImage([symlink("app/data", "../../data") + OLD], "old"),
    "write through a link": UnusualImage([OLD + symlink("l", DIRECTORY) + file("l/package.json", "new")], "new"),
    "write through a link above the root": UnusualImage(
        [OLD + symlink("l", f"../../{DIRECTORY}") + file("l/package.json", "new")], "new"
    ),
    "write through a lower link": UnusualImage(
        [OLD + symlink("l", DIRECTORY), file("l/package.json", "new")], "new old"
    ),
    "write through a dangling link": UnusualImage([symlink("l", DIRECTORY) + file("l/package.json")], "old", ""),
    "whiteout through a lower link": UnusualImage([OLD + symlink("l", "node_modules"), raw("l/.wh.a")], "old"),
    "directory replaces a lower link": UnusualImage(
        [OLD + symlink("l", DIRECTORY), directory("l") + file("l/package.json", "new")], "old"
    ),
    "parent of a link": UnusualImage(
        [OLD + symlink("l", DIRECTORY) + symlink("m", "l/../a") + file("m/package.json", "new")],
        "new",
        not_covered=_DISAGREE,
    ),
    "linked file": UnusualImage([symlink(PATH, "/blob") + file("blob")], "old"),
    "linked file of a lower layer": UnusualImage(
        [file("blob"), symlink(PATH, "/blob")], "", not_covered=_NOT_CATALOGED
    ),
    "workspace": UnusualImage([symlink(DIRECTORY, "../packages/a") + file("packages/a/package.json")], "old"),
    "workspace in a lower layer": UnusualImage([file("a/package.json"), symlink(DIRECTORY, "../a")], "old"),
    "deleted link": UnusualImage([symlink(PATH, "/blob") + file("blob"), WHITEOUT], ""),
    "directory over a lower loop": UnusualImage([symlink("node_modules", "node_modules"), OLD], "old", "overlay"),
    "links in a loop": UnusualImage([symlink("node_modules/b", "c") + symlink("node_modules/c", "b") + OLD], "old"),
    "hard link with an unrelated name": UnusualImage([file("blob") + hard_link(PATH, "../blob")], "old"),
    "hard link to a lower layer": UnusualImage(
        [OLD, hard_link("node_modules/b/package.json", PATH), WHITEOUT], "old", "vfs"
    ),
    "hard link to a replaced file": UnusualImage(
        [OLD + hard_link("node_modules/b/package.json", PATH) + NEW], "new old"
    ),
    "hard link keeps no replaced package": UnusualImage([OLD + hard_link("backup", PATH), NEW], "new"),
}
_DELETIONS = {
    "whiteout before the file": UnusualImage([OLD, raw(f"{DIRECTORY}/.wh.package.json") + NEW], "new"),
    "whiteout after the file": UnusualImage([OLD + raw(f"{DIRECTORY}/.wh.package.json")], "old", "vfs"),
    "whiteout before the directory": UnusualImage([OLD, WHITEOUT + directory(DIRECTORY)], "old"),
    "whiteout below a whiteout": UnusualImage([OLD, WHITEOUT + raw(f"{DIRECTORY}/.wh.package.json")], ""),
    "whiteout of a parent": UnusualImage([OLD, raw(f"{DIRECTORY}/.wh...")], "old", "vfs", _DISAGREE),
    "opaque before": UnusualImage([OLD, OPAQUE + OTHER], "other"),
    "opaque after": UnusualImage([OLD, OTHER + OPAQUE], "other"),
    "opaque through a link": UnusualImage(
        [OLD, directory("node_modules") + symlink("l", "node_modules") + raw("l/.wh..wh..opq")], "old"
    ),
    "opaque root": UnusualImage([OLD, raw(".wh..wh..opq")], "old"),
    "file replaces a directory": UnusualImage([OLD, raw(DIRECTORY)], ""),
    "directory replaces a file": UnusualImage([OLD, directory(PATH)], ""),
    "implied directory replaces a file": UnusualImage([OLD, raw(f"{PATH}/a")], "", "overlay"),
    "file and then directory": UnusualImage([OLD, raw(DIRECTORY) + directory(f"/{DIRECTORY}")], "old"),
    "device as a whiteout": UnusualImage([OLD, raw(DIRECTORY, tarfile.CHRTYPE)], ""),
    "duplicate entries": UnusualImage([OLD + file(package="new")], "new", ""),
    "duplicate entries with different names": UnusualImage([OLD + NEW], "new"),
    "redirected directory": UnusualImage(
        [OLD, pax(("SCHILY.xattr.trusted.overlay.redirect", "/x")) + directory("b")], "old", not_covered=_DISAGREE
    ),
}
_HEADERS = {
    "absolute name": UnusualImage([OLD, file(f"//{PATH}", "new")], "new"),
    "name above the root": UnusualImage([OLD, file(f"../x/../../{PATH}", "new")], "new"),
    "name that is not UTF-8": UnusualImage([file(f"\udce9/{PATH}") + file(f"\\xe9/{PATH}", "new")], "new old"),
    "global header": UnusualImage([pax(("path", "x"), kind=tarfile.XGLTYPE) + OLD], "old"),
    "global header named as a file": UnusualImage(
        [OLD + pax(("path", f"/{PATH}"), kind=tarfile.XGLTYPE)], "old", not_covered=_DISAGREE
    ),
    "global header after a pax header": UnusualImage([pax(("path", "x")) + pax(kind=tarfile.XGLTYPE) + OLD], "old"),
    "two pax headers": UnusualImage([pax(("path", "x")) + pax(("path", PATH)) + file("y")], "old"),
    "empty pax path": UnusualImage([pax(("path", "")) + OLD], "old"),
    "pax size": UnusualImage([pax(("size", "0")) + raw("x", size=_SIZE_OF_OLD) + OLD], "old"),
    "long name after a pax header": UnusualImage([pax(("path", "x")) + long_name(PATH) + file("y")], "old"),
    "two long names": UnusualImage([long_name("x") + long_name(PATH) + file("y")], "old"),
    "prefix without the magic": UnusualImage([raw(PATH, content=_CONTENT, magic=b"", prefix=b"x"), WHITEOUT], ""),
    "prefix of an old Go": UnusualImage(
        [raw("package.json", content=_CONTENT, magic=GNU, prefix=DIRECTORY.encode())], "old"
    ),
    "size of a link": UnusualImage([raw("x", tarfile.SYMTYPE, target="y", size=_SIZE_OF_OLD) + OLD], "old"),
    "file with a trailing slash": UnusualImage([file(f"{PATH}/")], "old"),
    "unknown type": UnusualImage([raw("x", b"Z", NEW) + OLD], "old", ""),
    "sparse 0.0": UnusualImage([sparse_file(PATH, _PARTS, len(_CONTENT), "0.0")], "old"),
    "sparse 0.1": UnusualImage([sparse_file(PATH, _PARTS, len(_CONTENT), "0.1")], "old"),
    "sparse 1.0": UnusualImage([sparse_file(PATH, _PARTS, len(_CONTENT), "1.0")], "old"),
    "old sparse": UnusualImage([raw(PATH, b"S", _CONTENT, magic=GNU, sparse=_OLD_SPARSE_MAP)], "old", ""),
    "sparse name of a plain file": UnusualImage([pax(("GNU.sparse.name", "x")) + OLD], "old"),
}
_STREAMS = {
    "no padding": UnusualImage([OLD.rstrip(b"\0")], "old"),
    "half an end marker": UnusualImage([OLD + END[:512]], "old"),
    "entry after the end marker": UnusualImage([OLD + END + NEW], "old"),
    "gzip members": UnusualImage([gzip.compress(OLD) + gzip.compress(NEW)], "new"),
    "data after gzip": UnusualImage([gzip.compress(OLD + END) + b"trailing data"], "old", ""),
    "zstd frames without an end marker": UnusualImage([zstandard.compress(OLD) + zstandard.compress(NEW)], "new"),
    "bzip2 streams": UnusualImage([bz2.compress(OLD) + bz2.compress(NEW)], "new"),
    "xz streams with padding": UnusualImage(
        [lzma.compress(OLD, preset=0) + bytes(8) + lzma.compress(NEW, preset=0)], "new"
    ),
}
UNUSUAL_IMAGES = _LINKS | _DELETIONS | _HEADERS | _STREAMS
