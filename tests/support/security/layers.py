"""Builders for small image layers with packages. The package builders return files that can be merged with `|`."""

from __future__ import annotations

import gzip
import io
import json
import struct
import tarfile
import zipfile
from collections.abc import Mapping
from contextlib import closing

from consensus.system import sqlite

Files = dict[str, bytes | str]


def link(target: str, kind: bytes = tarfile.SYMTYPE) -> tarfile.TarInfo:
    """Return a symbolic link, or an entry of another kind that has no content, as a value for `layer`."""
    entry = tarfile.TarInfo()
    entry.type, entry.linkname = kind, target
    return entry


def layer(files: Mapping[str, bytes | str | tarfile.TarInfo], compression: str = "gzip") -> bytes:
    """Return a tar archive of executable files that depends only on the arguments.

    `compression` is "gzip" or "none".
    """
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, value in files.items():
            entry = value if isinstance(value, tarfile.TarInfo) else tarfile.TarInfo()
            content = value.encode() if isinstance(value, str) else value if isinstance(value, bytes) else b""
            entry.name, entry.size, entry.mode = name, len(content), 0o755
            archive.addfile(entry, io.BytesIO(content))
    return gzip.compress(buffer.getvalue(), mtime=0) if compression == "gzip" else buffer.getvalue()


def without_directories(content: bytes) -> bytes:
    """Return a layer as an uncompressed archive without the entries of its directories."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=io.BytesIO(content)) as original, tarfile.open(fileobj=buffer, mode="w") as archive:
        for entry in original:
            if not entry.isdir():
                archive.addfile(entry, original.extractfile(entry) if entry.isfile() else None)
    return buffer.getvalue()


def jar(files: Mapping[str, bytes | str], compression: int = zipfile.ZIP_DEFLATED) -> bytes:
    """Return a zip archive that depends only on the arguments."""
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name, content in files.items():
            archive.writestr(zipfile.ZipInfo(name), content, compression)
    return buffer.getvalue()


def python_package(name: str, version: str) -> Files:
    """Return the files of `pkg:pypi/<name>@<version>`."""
    path = f"usr/lib/python3/site-packages/{name}-{version}.dist-info/METADATA"
    return {path: f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\nLicense: MIT\n\nA description.\n"}


def npm_package(name: str, version: str) -> Files:
    """Return the files of `pkg:npm/<name>@<version>`."""
    return {f"app/node_modules/{name}/package.json": json.dumps({"name": name, "version": version, "license": "MIT"})}


def debian_system(release: str | int, packages: Mapping[str, str]) -> Files:
    """Return the files of a system with `pkg:deb/debian/<name>@<version>?arch=amd64&distro=debian-<release>`."""
    status = "".join(
        f"Package: {name}\nStatus: install ok installed\nArchitecture: amd64\nVersion: {version}\n\n"
        for name, version in packages.items()
    )
    return {"etc/os-release": f'ID=debian\nVERSION_ID="{release}"\n', "var/lib/dpkg/status": status}


def rpm_database(*packages: Mapping[int, bytes | list[bytes]]) -> bytes:
    """Return an rpmdb.sqlite. Each package maps the tags of its header to a value, or to the elements of an array."""
    with closing(sqlite.connect(None)) as database:
        database.execute("CREATE TABLE Packages (hnum INTEGER PRIMARY KEY, blob BLOB)")
        for tags in packages:
            index = data = b""
            for tag, value in tags.items():
                elements = value if isinstance(value, list) else [value]
                index += struct.pack(">4I", tag, 6, len(data), len(elements))
                data += b"\0".join(elements) + b"\0"
            header = struct.pack(">2I", len(tags), len(data)) + index + data
            database.execute("INSERT INTO Packages (blob) VALUES (?)", (header,))
        return database.serialize("main")
