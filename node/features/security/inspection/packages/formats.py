"""Parsers for package files. A malformed file raises one of PARSE_ERRORS. A string is a `not_covered` sentence."""

import io
import re
import shutil
import sqlite3
import struct
import tempfile
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import IO

import msgspec

from node.features.security.inspection.packages.archive import CHUNK_BYTES, LayerReader
from node.features.security.inspection.packages.package import CatalogedPackage, printable
from node.features.security.inspection.sandbox import InspectionFailed

MAX_READ_BYTES = 16 * 1024**2  # Of a text database, an RPM header or the central directory of a jar.
MAX_METADATA_BYTES = 1024**2
MAX_JAR_DEPTH = 4
MIN_MEMBER_BYTES = 64 * 1024  # A member of a jar counts as at least this size, which limits their number.
JAR_NAME = r".*\.(?i:jar|war|ear|hpi|jpi)"
# RuntimeError covers recursion and encrypted zip members.
PARSE_ERRORS = (ValueError, KeyError, RuntimeError, EOFError, struct.error, zlib.error, zipfile.BadZipFile)
_GO_MODULE = re.compile(r"^(mod|dep)\t(\S+)\t(\S*).*(?:\n=>\t(\S+)\t(\S*))?", re.M)


def read_os_release(file: Path) -> Iterator[CatalogedPackage]:
    """Read an os-release file. A rolling release has no version."""
    fields = dict(re.findall(r"""^(ID|VERSION_ID)=["']?([\w.+~-]{1,64})""", _text(file), re.M))
    yield CatalogedPackage("os", fields["ID"].lower(), fields.get("VERSION_ID", ""))


def read_dpkg(file: Path) -> Iterator[CatalogedPackage]:
    """Read a status file. Packages that were removed but not purged are left out."""
    for each in _paragraphs(file):
        if not each.get("Status", "").endswith(("not-installed", "config-files")):
            source = each.get("Source", "").replace(" (", "@").removesuffix(")")
            yield CatalogedPackage("deb", each["Package"], each["Version"], "", each.get("Architecture", ""), source)


def read_apk(file: Path) -> Iterator[CatalogedPackage]:
    """Read the file `installed` (https://wiki.alpinelinux.org/wiki/Apk_spec)."""
    for fields in _paragraphs(file):
        yield CatalogedPackage("apk", fields["P"], fields["V"], *(fields.get(key, "") for key in "LAo"))


def read_rpm(file: Path) -> Iterator[CatalogedPackage]:
    """Read an rpmdb.sqlite (https://rpm-software-management.github.io/rpm/manual/format_header.html)."""
    with closing(sqlite3.connect(f"{file.as_uri()}?immutable=1", uri=True)) as database:
        database.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, MAX_READ_BYTES)
        # A view could compute rows forever. SQLite names the view in the last argument.
        database.set_authorizer(lambda *access: sqlite3.SQLITE_DENY if access[-1] else sqlite3.SQLITE_OK)
        for (header,) in database.execute("SELECT CAST(ifnull(blob, '') AS BLOB) FROM Packages"):
            start = 8 + 16 * int.from_bytes(header[:4])
            index = struct.iter_unpack(">4I", header[8:start])
            tags = {tag: header[start + offset : start + offset + 512] for tag, _, offset, _ in index if tag < 1045}
            text = {tag: value.partition(b"\0")[0].decode(errors="replace") for tag, value in tags.items()}
            epoch = str(int.from_bytes(tags[1003][:4])) if 1003 in tags else ""
            terms = text.get(1014, "")
            arch = text.get(1022, "")
            source = text.get(1044, "").rsplit("-", 2)[0]
            if text[1000] != "gpg-pubkey":
                yield CatalogedPackage("rpm", text[1000], f"{text[1001]}-{text[1002]}", terms, arch, source, epoch)


def read_python(file: Path) -> Iterator[CatalogedPackage]:
    """Read a METADATA or PKG-INFO file (https://packaging.python.org/specifications/core-metadata/)."""
    headers = _text(file).partition("\n\n")[0]
    pairs = re.findall(r"^(name|version|license)(?:-expression)?:[ \t]*(\S.*)", headers, re.M | re.I)
    fields = {key.lower(): value.strip() for key, value in reversed(pairs)}
    yield CatalogedPackage("pypi", fields["name"], fields["version"], fields.get("license", "")[:100])


def read_npm(file: Path) -> Iterator[CatalogedPackage]:
    """Read a package.json. One without a name or a version only configures its directory."""
    match fields := msgspec.json.decode(_text(file), type=dict):
        case {"name": str(name), "version": str(version)} if name and version:
            terms = fields.get("license")
            yield CatalogedPackage("npm", name, version, terms[:100] if isinstance(terms, str) else "")


def read_go(content: IO[bytes], path: str) -> Iterator[CatalogedPackage | str]:
    """Search an executable for the information that `go version -m` shows (https://pkg.go.dev/debug/buildinfo)."""
    window = b""
    while not (header := re.search(rb"\xff Go buildinf:[\x04\x08]([\x00-\x03])", window)):
        if not (chunk := content.read(CHUNK_BYTES)):
            return
        window = window[-16:] + chunk
    data = (window[header.start() :] + content.read(MAX_METADATA_BYTES))[32:] + bytes(1)
    # Two strings follow the header, each after its length as a varint. The second has a 16-byte marker at each end.
    release = re.search(rb"go(\d[\w.]*)", data[1 : 1 + data[0]])
    modules = re.match(rb"[\x80-\xff]*[\x01-\x7f]0w\xaf.{13}(.*?)\xf92C1", data[1 + data[0] :], re.S)
    if header[1] < b"\x02" or not release:
        yield f"The Go binary /{printable(path)} is not cataloged, because it is damaged or older than Go 1.18."
        return
    yield CatalogedPackage("golang", "stdlib", release[1].decode())
    for kind, name, version, fork, fork_version in _GO_MODULE.findall(str(modules[1] if modules else b"", "latin1")):
        if (fork_version if fork else version).startswith("v"):
            yield CatalogedPackage("golang", fork or name, fork_version or version)
        elif kind == "dep":  # It was built from a local directory, so its version is unknown.
            yield CatalogedPackage("golang", name, "")


def read_jar(file: Path, path: str, layer: LayerReader, depth: int = 1) -> Iterator[CatalogedPackage | str]:
    """Read the pom.properties files of a Java archive and of the archives in it."""
    if depth > MAX_JAR_DEPTH:
        raise InspectionFailed(f"/{printable(path)} is nested in {MAX_JAR_DEPTH} archives, so it may be a zip bomb")
    identified = False
    try:
        with _LimitedFile(file) as source, zipfile.ZipFile(source) as archive:
            for member in archive.infolist():
                is_pom = re.search(r"META-INF/maven/[^/]+/[^/]+/pom\.properties$", member.filename)
                if not is_pom and not re.fullmatch(JAR_NAME, member.filename):
                    continue
                if member.compress_type > zipfile.ZIP_DEFLATED or not 0 <= member.header_offset < file.stat().st_size:
                    raise ValueError  # zipfile cannot limit the output of the other compression methods.
                layer.spend(max(member.file_size, MIN_MEMBER_BYTES))
                with archive.open(member) as content, tempfile.NamedTemporaryFile(buffering=0) as copy:
                    shutil.copyfileobj(content, copy)
                    if not is_pom:
                        yield from read_jar(Path(copy.name), f"{path}:{member.filename}", layer, depth + 1)
                        continue
                    pom = dict(re.findall(r"^[ \t]*(\w+)[ \t]*[=:][ \t]*(\S+)", _text(Path(copy.name)), re.M))
                if {"groupId", "artifactId", "version"} <= pom.keys():
                    identified = True
                    yield CatalogedPackage("maven", f"{pom['groupId']}/{pom['artifactId']}", pom["version"])
            if not identified and any(name.endswith(".class") for name in archive.namelist()):
                yield f"The Java archive /{printable(path)} cannot be identified, because it has no pom.properties."
    except PARSE_ERRORS:
        yield f"The Java archive /{printable(path)} is damaged, or has too many entries."


class _LimitedFile(io.FileIO):
    def read(self, size: int | None = -1, /) -> bytes:
        if size and size > MAX_READ_BYTES:  # zipfile loads the whole central directory with one read.
            raise ValueError
        return super().read(size)


def _text(file: Path) -> str:
    with file.open(encoding="utf-8-sig", errors="replace") as text:
        return text.read(MAX_METADATA_BYTES)


def _paragraphs(file: Path) -> Iterator[dict[str, str]]:
    if file.stat().st_size > MAX_READ_BYTES:
        raise ValueError("it is too large")
    fields: dict[str, str] = {}
    for number, line in enumerate(io.BytesIO(file.read_bytes() + b"\n\n"), 1):
        key, colon, value = line.decode(errors="replace").partition(":")
        if not line.strip(b"\r\n"):
            yield from [fields] if fields else []
            fields = {}
        elif not line[:1].isspace():
            if not colon or len(fields) > 1000:
                raise ValueError(f"line {number} is not a valid field")
            fields[key] = value.strip()
