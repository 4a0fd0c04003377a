"""The packages that the real syft finds. test_comparison.py compares whole images with `syft IMAGE`."""

from __future__ import annotations

import json
import struct
import zlib
from pathlib import Path

import pytest

from tests.security import images
from tests.security.scanners import scan
from tests.support.security.layers import debian_system, layer

pytestmark = pytest.mark.timeout(900)  # The first run downloads packages and builds the images.


def elf_file(section: str, content: bytes) -> bytes:
    """Return an executable that has only one section."""
    names = f"\0.shstrtab\0{section}\0".encode()
    start = 64 + 3 * 64
    header = struct.pack("<16s2HI3QI6H", b"\x7fELF\2\1\1", 2, 62, 1, 0, 0, 64, 0, 64, 56, 0, 64, 3, 1)
    sections = [(0, 0, 0, 0), (1, 3, start, len(names)), (11, 1, start + len(names), len(content))]
    return header + b"".join(struct.pack("<2I16x2Q24x", *fields) for fields in sections) + names + content


def test_all_of_spring_boot_is_covered(tmp_path: Path) -> None:
    inventory = scan(images.spring_boot_image(), tmp_path)
    assert {
        "pkg:maven/org.springframework/spring-beans@5.3.13",
        "pkg:maven/org.springframework.boot/spring-boot@2.6.1",
        "pkg:maven/org.apache.tomcat.embed/tomcat-embed-core@9.0.55",
    } <= set(inventory.packages)
    assert not inventory.not_covered


def test_debian_owns_its_libraries_and_programs(tmp_path: Path) -> None:
    inventory = scan(images.debian_libraries_image(), tmp_path)
    owner = "distro=debian-12&owner=deb%2Fpython3-urllib3&upstream=python-urllib3"
    assert f"pkg:pypi/urllib3@1.26.12?{owner}" in inventory.packages
    assert [url for url in inventory.packages if not url.startswith("pkg:deb/debian/") and "owner=" not in url] == []
    assert not inventory.not_covered


def test_rust_binaries_and_gems_are_listed(tmp_path: Path) -> None:
    crates = {"packages": [{"name": "itoa", "version": "1.0.1", "source": "crates.io"}]}
    binary = elf_file(".dep-v0", zlib.compress(json.dumps(crates).encode()))
    gem = 'Gem::Specification.new do |s|\n  s.name = "rack".freeze\n  s.version = "2.0.1"\nend\n'
    inventory = scan([layer({"usr/bin/server": binary, "gems/specifications/rack.gemspec": gem})], tmp_path)
    assert (inventory.packages, inventory.not_covered) == (("pkg:cargo/itoa@1.0.1", "pkg:gem/rack@2.0.1"), ())


@pytest.mark.e2e
def test_a_layer_needs_no_entries_for_its_directories(tmp_path: Path) -> None:
    status = "Package: libssl3\nArchitecture: amd64\nVersion: 3.0.9-1\n"
    base = layer(debian_system(12, {"bash": "5.2"}))
    added = layer({"var/lib/dpkg/status.d/libssl3": status})
    removed = layer({"var/lib/dpkg/.wh.status.d": ""})

    bash = "pkg:deb/debian/bash@5.2?arch=amd64&distro=debian-12"
    libssl = "pkg:deb/debian/libssl3@3.0.9-1?arch=amd64&distro=debian-12"
    assert scan([base, added], tmp_path).packages == (bash, libssl)
    assert scan([base, added, removed], tmp_path).packages == (bash,)
