"""Parsers for package files. A malformed file raises one of PARSE_ERRORS. A string is a `not_covered` sentence."""

import io
import re
import shutil
import struct
import tempfile
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

import msgspec

from node.features.security.inspection.packages.archive import CHUNK_BYTES, LayerReader
from node.features.security.inspection.packages.package import CatalogedPackage, printable
from node.features.security.inspection.packages.queries import rpm_headers
from node.features.security.inspection.sandbox import InspectionFailed

MAX_READ_BYTES = 16 * 1024**2  # Of a text database, an RPM header or the central directory of a jar.
MAX_METADATA_BYTES = 1024**2
MAX_JAR_DEPTH = 4
MIN_MEMBER_BYTES = 64 * 1024  # A member of a jar counts as at least this size, which limits their number.
JAR_NAME = r".*\.(?i:jar|war|ear|hpi|jpi)"
# RuntimeError covers recursion and encrypted zip members.
PARSE_ERRORS = (ValueError, KeyError, RuntimeError, EOFError, struct.error, zlib.error, zipfile.BadZipFile)

_GO_MODULE = re.compile(r"^(mod|dep)\t(\S+)\t(\S*).*(?:\n=>\t(\S+)\t(\S*))?", re.M)
_GO_HEADER = re.compile(rb"\xff Go buildinf:[\x04\x08](?P<flags>[\x00-\x03])")
_GO_HEADER_BYTES = 32

# The tags of an RPM header.
_RPM_NAME = 1000
_RPM_VERSION = 1001
_RPM_RELEASE = 1002
_RPM_EPOCH = 1003
_RPM_LICENSE = 1014
_RPM_ARCH = 1022
_RPM_SOURCE = 1044


def read_os_release(file: Path) -> Iterator[CatalogedPackage]:
    """Read an os-release file. A rolling release has no version."""
    fields = dict(re.findall(r"""^(ID|VERSION_ID)=["']?([\w.+~-]{1,64})""", _text(file), re.M))
    yield CatalogedPackage("os", fields["ID"].lower(), fields.get("VERSION_ID", ""))


def read_dpkg(file: Path) -> Iterator[CatalogedPackage]:
    """Read a status file. Packages that were removed but not purged are left out."""
    for fields in _paragraphs(file):
        if fields.get("Status", "").endswith(("not-installed", "config-files")):
            continue
        source = fields.get("Source", "").replace(" (", "@").removesuffix(")")  # "glibc (2.31)" becomes glibc@2.31.
        yield CatalogedPackage(
            "deb", fields["Package"], fields["Version"], arch=fields.get("Architecture", ""), upstream=source
        )


def read_apk(file: Path) -> Iterator[CatalogedPackage]:
    """Read the file `installed` (https://wiki.alpinelinux.org/wiki/Apk_spec)."""
    for fields in _paragraphs(file):
        yield CatalogedPackage(
            type="apk",
            name=fields["P"],
            version=fields["V"],
            license=fields.get("L", ""),
            arch=fields.get("A", ""),
            upstream=fields.get("o", ""),
        )


def read_rpm(file: Path) -> Iterator[CatalogedPackage]:
    """Read an rpmdb.sqlite (https://rpm-software-management.github.io/rpm/manual/format_header.html)."""
    for header in rpm_headers(file, MAX_READ_BYTES):
        values = _rpm_values(header)
        texts = {tag: value.partition(b"\0")[0].decode(errors="replace") for tag, value in values.items()}
        if texts[_RPM_NAME] == "gpg-pubkey":
            continue

        yield CatalogedPackage(
            type="rpm",
            name=texts[_RPM_NAME],
            version=f"{texts[_RPM_VERSION]}-{texts[_RPM_RELEASE]}",
            license=texts.get(_RPM_LICENSE, ""),
            arch=texts.get(_RPM_ARCH, ""),
            upstream=texts.get(_RPM_SOURCE, "").rsplit("-", 2)[0],
            epoch=str(int.from_bytes(values[_RPM_EPOCH][:4])) if _RPM_EPOCH in values else "",
        )


def _rpm_values(header: bytes) -> dict[int, bytes]:
    """Return 512 bytes from the start of each value, for the tags up to the last one that is needed."""
    entry_count = int.from_bytes(header[:4])
    data_start = 8 + 16 * entry_count

    values = {}
    for tag, _type, offset, _count in struct.iter_unpack(">4I", header[8:data_start]):
        if tag <= _RPM_SOURCE:
            start = data_start + offset
            values[tag] = header[start : start + 512]
    return values


def read_python(file: Path) -> Iterator[CatalogedPackage]:
    """Read a METADATA or PKG-INFO file (https://packaging.python.org/specifications/core-metadata/)."""
    headers = _text(file).partition("\n\n")[0]
    pairs = re.findall(r"^(name|version|license)(?:-expression)?:[ \t]*(\S.*)", headers, re.M | re.I)
    fields = {key.lower(): value.strip() for key, value in reversed(pairs)}  # The first of repeated fields applies.
    yield CatalogedPackage("pypi", fields["name"], fields["version"], fields.get("license", "")[:100])


def read_npm(file: Path) -> Iterator[CatalogedPackage]:
    """Read a package.json. One without a name or a version only configures its directory."""
    fields = msgspec.json.decode(_text(file), type=dict)
    match fields:
        case {"name": str(name), "version": str(version)} if name and version:
            terms = fields.get("license")
            yield CatalogedPackage("npm", name, version, terms[:100] if isinstance(terms, str) else "")


def read_go(content: IO[bytes], path: str) -> Iterator[CatalogedPackage | str]:
    """Search an executable for the information that `go version -m` shows (https://pkg.go.dev/debug/buildinfo)."""
    window = b""
    while not (header := _GO_HEADER.search(window)):
        chunk = content.read(CHUNK_BYTES)
        if not chunk:
            return
        window = window[-16:] + chunk  # The header can span two chunks.

    # Two strings follow the header, each after its length as a varint. The second has a 16-byte marker at each end.
    build_info = window[header.start() :] + content.read(MAX_METADATA_BYTES)
    strings = build_info[_GO_HEADER_BYTES:] + b"\0"  # Even a truncated file then has a length.
    release_end = 1 + strings[0]
    release = re.search(rb"go(\d[\w.]*)", strings[1:release_end])
    modules = re.match(rb"[\x80-\xff]*[\x01-\x7f]0w\xaf.{13}(.*?)\xf92C1", strings[release_end:], re.S)

    has_inline_strings = header["flags"] >= b"\x02"
    if not has_inline_strings or not release:
        yield f"The Go binary /{printable(path)} is not cataloged, because it is damaged or older than Go 1.18."
        return

    yield CatalogedPackage("golang", "stdlib", release[1].decode())
    if modules:
        yield from _go_modules(modules[1].decode("latin1"))


def _go_modules(text: str) -> Iterator[CatalogedPackage]:
    for kind, name, version, replacement, replacement_version in _GO_MODULE.findall(text):
        built_version = replacement_version if replacement else version
        if built_version.startswith("v"):
            yield CatalogedPackage("golang", replacement or name, built_version)
        elif kind == "dep":  # It was built from a local directory, so its version is unknown.
            yield CatalogedPackage("golang", name, "")


def read_jar(file: Path, path: str, layer: LayerReader, depth: int = 1) -> Iterator[CatalogedPackage | str]:
    """Read the pom.properties files of a Java archive and of the archives in it."""
    if depth > MAX_JAR_DEPTH:
        raise InspectionFailed(f"/{printable(path)} is nested in {MAX_JAR_DEPTH} archives, so it may be a zip bomb")

    try:
        with _LimitedFile(file) as source, zipfile.ZipFile(source) as archive:
            is_identified = False
            for member in archive.infolist():
                if re.search(r"META-INF/maven/[^/]+/[^/]+/pom\.properties$", member.filename):
                    with _extracted(file, archive, member, layer) as pom:
                        package = _read_pom(pom)
                    if package:
                        is_identified = True
                        yield package
                elif re.fullmatch(JAR_NAME, member.filename):
                    with _extracted(file, archive, member, layer) as nested_jar:
                        yield from read_jar(nested_jar, f"{path}:{member.filename}", layer, depth + 1)

            if not is_identified and any(name.endswith(".class") for name in archive.namelist()):
                yield f"The Java archive /{printable(path)} cannot be identified, because it has no pom.properties."
    except PARSE_ERRORS:
        yield f"The Java archive /{printable(path)} is damaged, or has too many entries."


@contextmanager
def _extracted(file: Path, archive: zipfile.ZipFile, member: zipfile.ZipInfo, layer: LayerReader) -> Iterator[Path]:
    """Unpack a member of the archive in `file` to a temporary file, and count it against the layer's limit."""
    if member.compress_type > zipfile.ZIP_DEFLATED:
        raise ValueError("zipfile cannot limit the output of this compression method")
    if not 0 <= member.header_offset < file.stat().st_size:
        raise ValueError("the member is outside the archive")

    layer.spend(max(member.file_size, MIN_MEMBER_BYTES))
    with archive.open(member) as content, tempfile.NamedTemporaryFile(buffering=0) as copy:
        shutil.copyfileobj(content, copy)
        yield Path(copy.name)


def _read_pom(file: Path) -> CatalogedPackage | None:
    fields = dict(re.findall(r"^[ \t]*(\w+)[ \t]*[=:][ \t]*(\S+)", _text(file), re.M))
    if {"groupId", "artifactId", "version"} <= fields.keys():
        return CatalogedPackage("maven", f"{fields['groupId']}/{fields['artifactId']}", fields["version"])
    return None


class _LimitedFile(io.FileIO):
    def read(self, size: int | None = -1, /) -> bytes:
        if size and size > MAX_READ_BYTES:  # zipfile loads the whole central directory with one read.
            raise ValueError
        return super().read(size)


def _text(file: Path) -> str:
    with file.open(encoding="utf-8-sig", errors="replace") as text:
        return text.read(MAX_METADATA_BYTES)


def _paragraphs(file: Path) -> Iterator[dict[str, str]]:
    """Yield the `key: value` fields of each paragraph. Indented lines continue a value, and are ignored."""
    if file.stat().st_size > MAX_READ_BYTES:
        raise ValueError("it is too large")

    fields: dict[str, str] = {}
    lines = io.BytesIO(file.read_bytes() + b"\n\n")  # The empty line ends the last paragraph.
    for number, line in enumerate(lines, 1):
        if not line.strip(b"\r\n"):
            if fields:
                yield fields
            fields = {}
        elif not line[:1].isspace():
            key, colon, value = line.decode(errors="replace").partition(":")
            if not colon or len(fields) > 1000:
                raise ValueError(f"line {number} is not a valid field")
            fields[key] = value.strip()
