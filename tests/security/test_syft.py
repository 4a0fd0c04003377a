"""The packages that the real syft adds. test_comparison.py compares whole images with `syft IMAGE`."""

from __future__ import annotations

import json
import shutil
import struct
import tarfile
import zlib
from pathlib import Path

import pytest

from node.features.security.inspection.model import PackageList
from node.features.security.inspection.packages.queries import rpm_headers
from tests.security import images
from tests.support.security.catalog import catalog
from tests.support.security.layers import layer, link

pytestmark = pytest.mark.timeout(900)  # The first run downloads packages and builds the images.


@pytest.fixture(autouse=True)
def syft_on_path(security_tools: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(security_tools), prepend=":")


def scan(layers: list[Path]) -> PackageList:
    return catalog(*(file.read_bytes() for file in layers), use_syft=True)


def ndb_database(headers: list[bytes]) -> bytes:
    """Return a Packages.db in the format of rpm's lib/backend/ndb/rpmpkg.c, with one page of slots."""
    slots = struct.pack("<4s3I16x", b"RpmP", 0, 1, 1)
    blobs = b""
    for number, header in enumerate(headers, 1):
        blob = struct.pack("<4s3I", b"BlbS", number, 1, len(header)) + header
        blob += bytes(-len(blob) % 16)
        slots += struct.pack("<4s3I", b"Slot", number, (4096 + len(blobs)) // 16, len(blob) // 16)
        blobs += blob
    return slots + b"Slot".ljust(16, b"\0") * ((4096 - len(slots)) // 16) + blobs


def elf_file(section: str, content: bytes) -> bytes:
    """Return an executable that has only one section."""
    names = f"\0.shstrtab\0{section}\0".encode()
    start = 64 + 3 * 64
    header = struct.pack("<16s2HI3QI6H", b"\x7fELF\2\1\1", 2, 62, 1, 0, 0, 64, 0, 64, 56, 0, 64, 3, 1)
    sections = [(0, 0, 0, 0), (1, 3, start, len(names)), (11, 1, start + len(names), len(content))]
    return header + b"".join(struct.pack("<2I16x2Q24x", *fields) for fields in sections) + names + content


def test_all_of_spring_boot_is_covered() -> None:
    inventory = scan(images.spring_boot_image())
    assert {
        "pkg:maven/org.springframework/spring-beans@5.3.13",
        "pkg:maven/org.springframework.boot/spring-boot@2.6.1",
        "pkg:maven/org.apache.tomcat.embed/tomcat-embed-core@9.0.55",
    } <= set(inventory.packages)
    assert not inventory.not_covered


def test_shaded_spring_is_not_covered() -> None:
    (sentence,) = scan(images.shaded_image()).not_covered
    assert "has classes of org.springframework" in sentence


def test_debian_owns_its_libraries_and_programs() -> None:
    inventory = scan(images.debian_libraries_image())
    owner = "distro=debian-12&owner=deb%2Fpython3-urllib3&upstream=python-urllib3"
    assert f"pkg:pypi/urllib3@1.26.12?{owner}" in inventory.packages
    assert [url for url in inventory.packages if not url.startswith("pkg:deb/debian/") and "owner=" not in url] == []
    assert not inventory.not_covered


def test_ndb_gives_the_same_packages_as_sqlite(tmp_path: Path) -> None:
    system = images.application_image()[0]
    with tarfile.open(system) as archive, (tmp_path / "db").open("wb") as copy:
        database = archive.extractfile("./var/lib/rpm/rpmdb.sqlite")
        assert database
        shutil.copyfileobj(database, copy)
    ndb = ndb_database(list(rpm_headers(tmp_path / "db", 2**20)))
    converted = layer({"var/lib/.wh.rpm": "", "usr/lib/sysimage/rpm/Packages.db": ndb})

    inventory = catalog(system.read_bytes(), converted, use_syft=True)
    assert (inventory.packages, inventory.not_covered) == (catalog(system.read_bytes()).packages, ())


def test_rust_binaries_and_gems_are_listed() -> None:
    crates = {"packages": [{"name": "itoa", "version": "1.0.1", "source": "crates.io"}]}
    binary = elf_file(".dep-v0", zlib.compress(json.dumps(crates).encode()))
    gem = 'Gem::Specification.new do |s|\n  s.name = "rack".freeze\n  s.version = "2.0.1"\nend\n'
    inventory = catalog(layer({"usr/bin/server": binary, "gems/specifications/rack.gemspec": gem}), use_syft=True)
    assert (inventory.packages, inventory.not_covered) == (("pkg:cargo/itoa@1.0.1", "pkg:gem/rack@2.0.1"), ())


def test_npm_package_behind_a_link_of_a_lower_layer_is_covered() -> None:
    lower = layer({"usr/share/node_modules": link("nodejs")})
    upper = layer({"usr/share/nodejs/minimist/package.json": '{"name": "minimist", "version": "1.2.0"}'})
    inventory = catalog(lower, upper, use_syft=True)
    assert (inventory.packages, inventory.not_covered) == (("pkg:npm/minimist@1.2.0",), ())
