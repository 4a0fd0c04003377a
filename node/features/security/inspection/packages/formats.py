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
from typing import IO, NamedTuple

import msgspec

from node.features.security.inspection.packages import checksums
from node.features.security.inspection.packages.archive import CHUNK_BYTES, LayerReader
from node.features.security.inspection.packages.package import (
    CatalogedPackage,
    FileList,
    InstalledFile,
    module_stream,
    printable,
    rpm_source,
)
from node.features.security.inspection.packages.queries import rpm_headers
from node.features.security.inspection.sandbox import InspectionFailed

MAX_READ_BYTES = 16 * 1024**2  # Of a text database, an RPM header or the central directory of a jar.
MAX_METADATA_BYTES = 1024**2
MAX_JAR_DEPTH = 4
MIN_MEMBER_BYTES = 64 * 1024  # A member of a jar counts as at least this size, which limits their number.
JAR_NAME = r".*\.(?i:jar|war|ear|hpi|jpi)"
# RuntimeError covers recursion and encrypted zip members.
PARSE_ERRORS = (ValueError, KeyError, RuntimeError, EOFError, struct.error, zlib.error, zipfile.BadZipFile)

_DPKG_FILE = re.compile(r"^((?P<digest>[0-9a-f]{32}) +)?(\.?/)?(?P<path>.+)", re.M)
_GO_MODULE = re.compile(r"^(mod|dep)\t(\S+)\t(\S*).*(?:\n=>\t(\S+)\t(\S*))?", re.M)
_GO_HEADER = re.compile(rb"\xff Go buildinf:[\x04\x08](?P<flags>[\x00-\x03])")
_GO_HEADER_BYTES = 32

# The tags of an RPM header.
_RPM_NAME = 1000
_RPM_VERSION = 1001
_RPM_RELEASE = 1002
_RPM_EPOCH = 1003
_RPM_VENDOR = 1011
_RPM_LICENSE = 1014
_RPM_ARCH = 1022
_RPM_FILE_DIGESTS = 1035
_RPM_SOURCE = 1044
_RPM_DIRECTORY_INDEXES = 1116
_RPM_BASE_NAMES = 1117
_RPM_DIRECTORY_NAMES = 1118
_RPM_MODULARITY_LABEL = 5096

_APPLICATION_CLASSES = ("BOOT-INF/classes/", "org/springframework/boot/loader/")  # In a Spring Boot application.
# The jars of a Java runtime, which are no Maven artifacts. Since Java 9, it has only the first one.
_RUNTIME_JAR = re.compile(
    r"(.*/)?lib/(jrt-fs|charsets|dt|jce|jconsole|jfr|jsse|rt|sa-jdi|tools"
    r"|ext/(cldrdata|dnsns|jaccess|localedata|nashorn|sunec|sunjce_provider|sunpkcs11|zipfs))\.jar"
)
_RUNTIME_CLASSES = ("com/sun/", "java/", "javax/", "jdk/", "sun/")
# Widespread libraries that have no pom.properties, so that they leave only their classes in a shaded jar.
_SHADED_LIBRARIES = {
    "org.springframework": r"org/springframework/(beans|core|web)/",
    "org.apache.tomcat": r"org/apache/(catalina|coyote)/",
    "org.apache.kafka": r"org/apache/kafka/clients/",
    "org.bouncycastle": r"org/bouncycastle/",
    "org.postgresql": r"org/postgresql/",
    "com.h2database": r"org/h2/",
    "com.squareup.okhttp3": r"okhttp3/",
    "io.grpc": r"io/grpc/internal/",
}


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
            type="deb",
            name=fields["Package"],
            version=fields["Version"],
            arch=fields.get("Architecture", ""),
            upstream=source,
            packager=fields.get("Maintainer", "")[:200],
        )


def read_dpkg_files(content: IO[bytes], path: str) -> FileList:
    """Read the file NAME.list, NAME:ARCH.list or NAME.md5sums of a Debian package."""
    name = path.rpartition("/")[2].rpartition(".")[0].partition(":")[0]
    text = content.read(MAX_READ_BYTES).decode(errors="replace")
    lines = _DPKG_FILE.finditer(text)
    files = (InstalledFile(line["path"], checksums.from_digest(line["digest"] or "")) for line in lines)
    return FileList.of("deb", name, "", files)


def read_apk(file: Path) -> Iterator[CatalogedPackage | FileList]:
    """Read the file `installed` (https://wiki.alpinelinux.org/wiki/Apk_spec)."""
    for fields in _paragraphs(file):
        yield CatalogedPackage(
            type="apk",
            name=fields["P"],
            version=fields["V"],
            license=fields.get("L", ""),
            arch=fields.get("A", ""),
            upstream=fields.get("o", ""),
            packager=fields.get("m", "")[:200],
        )
    yield from _apk_files(file)


def _apk_files(file: Path) -> Iterator[FileList]:
    """Read the files of each package in `installed`. F is a directory, R a file in it, and Z that file's digest."""
    for paragraph in file.read_text(errors="replace").split("\n\n"):
        fields = {}
        files = []
        for key, value in re.findall(r"^([PVFRZ]):(.{0,4096})$", paragraph, re.M):
            fields[key] = value
            if key == "R":
                files.append(InstalledFile(f"{fields.get('F', '')}/{value}".lstrip("/")))
            elif key == "Z" and files:
                files[-1] = InstalledFile(files[-1].path, checksums.from_digest(value))
        yield FileList.of("apk", fields.get("P", ""), fields.get("V", ""), files)


def read_rpm(file: Path) -> Iterator[CatalogedPackage | FileList]:
    """Read an rpmdb.sqlite (https://rpm-software-management.github.io/rpm/manual/format_header.html)."""
    for header in rpm_headers(file, MAX_READ_BYTES):
        values = _rpm_values(header)
        texts = {tag: _rpm_texts(value.data[:512], 1)[0] for tag, value in values.items()}
        if texts[_RPM_NAME] == "gpg-pubkey":
            continue

        version = f"{texts[_RPM_VERSION]}-{texts[_RPM_RELEASE]}"
        yield CatalogedPackage(
            type="rpm",
            name=texts[_RPM_NAME],
            version=version,
            license=texts.get(_RPM_LICENSE, ""),
            arch=texts.get(_RPM_ARCH, ""),
            upstream=rpm_source(texts.get(_RPM_SOURCE, ""), version),
            epoch=str(int.from_bytes(values[_RPM_EPOCH].data[:4])) if _RPM_EPOCH in values else "",
            rpmmod=module_stream(texts.get(_RPM_MODULARITY_LABEL, "")),
            packager=texts.get(_RPM_VENDOR, ""),
        )
        if _RPM_BASE_NAMES in values:
            yield FileList.of("rpm", texts[_RPM_NAME], version, _rpm_files(values))


class _RpmValue(NamedTuple):
    data: memoryview  # From the start of the value to the end of the header.
    length: int  # The number of elements.


def _rpm_values(header: bytes) -> dict[int, _RpmValue]:
    entry_count = int.from_bytes(header[:4])
    data_start = 8 + 16 * entry_count
    data = memoryview(header)[data_start:]

    entries = struct.iter_unpack(">4I", header[8:data_start])
    return {
        tag: _RpmValue(data[offset:], length) for tag, _type, offset, length in entries if tag <= _RPM_MODULARITY_LABEL
    }


def _rpm_texts(data: memoryview, count: int) -> list[str]:
    return [text.decode(errors="replace") for text in bytes(data).split(b"\0", count)[:count]]


def _rpm_files(values: dict[int, _RpmValue]) -> Iterator[InstalledFile]:
    names = _rpm_texts(*values[_RPM_BASE_NAMES])
    directories = dict(enumerate(_rpm_texts(*values[_RPM_DIRECTORY_NAMES])))
    indexes = struct.unpack_from(f">{len(names)}I", values[_RPM_DIRECTORY_INDEXES].data)
    digests = _rpm_texts(*values[_RPM_FILE_DIGESTS]) if _RPM_FILE_DIGESTS in values else [""] * len(names)
    for index, name, digest in zip(indexes, names, digests, strict=True):
        yield InstalledFile((directories[index] + name).lstrip("/"), checksums.from_digest(digest))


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
            yield CatalogedPackage("golang", replacement or name, built_version, is_main=kind == "mod")
        elif kind == "dep":  # It was built from a local directory, so its version is unknown.
            yield CatalogedPackage("golang", name, "")


def read_jar(file: Path, path: str, layer: LayerReader, depth: int = 1) -> Iterator[CatalogedPackage | str]:
    """Read the pom.properties files of a Java archive and of the archives in it."""
    if depth > MAX_JAR_DEPTH:
        raise InspectionFailed(f"/{printable(path)} is nested in {MAX_JAR_DEPTH} archives, so it may be a zip bomb")

    try:
        with _LimitedFile(file) as source, zipfile.ZipFile(source) as archive:
            groups = set()
            for member in archive.infolist():
                if re.search(r"META-INF/maven/[^/]+/[^/]+/pom\.properties$", member.filename):
                    with _extracted(file, archive, member, layer) as pom:
                        package = _read_pom(pom)
                    if package:
                        groups.add(package.name.partition("/")[0])
                        yield package
                elif re.fullmatch(JAR_NAME, member.filename):
                    with _extracted(file, archive, member, layer) as nested_jar:
                        yield from read_jar(nested_jar, f"{path}:{member.filename}", layer, depth + 1)

            yield from _unexplained_classes(path, archive.namelist(), groups)
    except PARSE_ERRORS:
        yield f"The Java archive /{printable(path)} is damaged, or has too many entries."


def unidentified_jar(path: str) -> str:
    """Return the sentence about a Java archive whose Maven group is unknown."""
    return f"The Java archive /{printable(path)} cannot be identified, because it has no pom.properties."


def shaded_library(path: str, group: str) -> str:
    """Return the sentence about a Java archive that has the classes of a library, but not its metadata."""
    return f"The Java archive /{printable(path)} has classes of {group}, whose version is unknown."


def _unexplained_classes(path: str, names: list[str], groups: set[str]) -> Iterator[str]:
    """Yield a sentence for the classes of a jar that belong to none of the Maven groups in its pom.properties files."""
    classes = [name for name in names if name.endswith(".class") and not name.startswith(_APPLICATION_CLASSES)]
    if not groups:
        is_of_runtime = _RUNTIME_JAR.fullmatch(path) and any(name.startswith(_RUNTIME_CLASSES) for name in classes)
        if classes and not is_of_runtime:
            yield unidentified_jar(path)
        return

    lines = "\n".join(classes)
    for group, directory in _SHADED_LIBRARIES.items():
        if group not in groups and re.search(rf"^{directory}", lines, re.M):
            yield shaded_library(path, group)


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
