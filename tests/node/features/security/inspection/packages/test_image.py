"""The conversion of syft's reports, which are recorded. tests/security has the tests with real packages."""

from __future__ import annotations

import json

import pytest

from node.features.security.inspection.model import NO_PACKAGES
from node.features.security.inspection.packages.package import standard_url, within_limits
from node.features.security.inspection.sandbox import InspectionFailed
from tests.support.security.catalog import catalog
from tests.support.security.layers import Files, debian_system, layer, python_package, rpm_database

METADATA = "usr/lib/python3/site-packages/idna-3.3.dist-info/METADATA"


def debian_with_idna(maintainer: str) -> Files:
    status = (
        f"Package: python3-idna\nStatus: install ok installed\nMaintainer: {maintainer}\nArchitecture: all\n"
        "Source: python-idna\nVersion: 3.3-1\n"
    )
    database = {"var/lib/dpkg/status": status, "var/lib/dpkg/info/python3-idna.md5sums": f"{'0' * 32}  {METADATA}\n"}
    return {**debian_system(12, {}), **database, **python_package("idna", "3.3")}


def test_only_an_unchanged_file_of_the_distribution_has_an_owner() -> None:
    debian = layer(debian_with_idna("Debian Python Team <team+python@tracker.debian.org>"))
    private = layer(debian_with_idna("Ann <ann@example.com>"))
    replaced = layer({METADATA: "Metadata-Version: 2.1\nName: idna\nVersion: 2.0\n"})

    owned = catalog(debian).packages[-1]
    assert owned == "pkg:pypi/idna@3.3?distro=debian-12&owner=deb%2Fpython3-idna&upstream=python-idna"
    assert standard_url(owned) == "pkg:pypi/idna@3.3"
    assert catalog(private).packages[-1] == "pkg:pypi/idna@3.3"
    assert catalog(debian, replaced).packages[-1] == "pkg:pypi/idna@2.0"


def test_rpm_has_its_source_module_and_vendor() -> None:
    common = {1001: b"1.2", 1002: b"3.el9", 1022: b"x86_64"}
    own = {1000: b"nodejs-libs", 1011: b"AlmaLinux", 1044: b"nodejs-1.2-3.el9.src.rpm", 5096: b"nodejs:18:9:c"}
    epel = {1000: b"htop", 1011: b"Fedora Project"}
    files: Files = {"etc/os-release": 'ID=almalinux\nVERSION_ID="9.3"\n'}
    files["var/lib/rpm/rpmdb.sqlite"] = rpm_database(common | own, common | epel)

    assert catalog(layer(files)).packages == (
        "pkg:rpm/almalinux/htop@1.2-3.el9?arch=x86_64&distro=almalinux-9.3&vendor=other",
        "pkg:rpm/almalinux/nodejs-libs@1.2-3.el9?arch=x86_64&distro=almalinux-9.3&rpmmod=nodejs%3A18&upstream=nodejs",
    )


def test_ubuntu_package_of_another_maintainer_is_marked() -> None:
    paragraph = "Package: {}\nStatus: install ok installed\nMaintainer: {}\nVersion: 1\n\n"
    status = paragraph.format("bash", "<ubuntu-devel-discuss@lists.ubuntu.com>")
    status += paragraph.format("shop", "<ann@example.com>")
    files = {"etc/os-release": "ID=ubuntu\nID_LIKE=debian\nVERSION_ID=24.04\n", "var/lib/dpkg/status": status}

    own, other = catalog(layer(files)).packages
    assert own == "pkg:deb/ubuntu/bash@1?distro=ubuntu-24.04"
    assert other == "pkg:deb/ubuntu/shop@1?distro=ubuntu-24.04&maintainer=other"
    assert standard_url(other) == "pkg:deb/ubuntu/shop@1?distro=ubuntu-24.04"


def test_private_part_of_an_npm_package_is_marked() -> None:
    private = json.dumps({"name": "fixture", "version": "1.0.0", "private": True})
    installed = private.replace("fixture", "app")
    files = {"node_modules/a/test/fixture/package.json": private, "node_modules/app/package.json": installed}
    assert catalog(layer(files)).packages == ("pkg:npm/app@1.0.0", "pkg:npm/fixture@1.0.0?private=true")


def test_image_in_which_nothing_is_identified_is_not_covered() -> None:
    assert catalog(layer({"bin/server": "unknown"})).not_covered == (NO_PACKAGES,)

    nested = {f"chroot/{path}": content for path, content in debian_system(11, {"bash": "5.1"}).items()}
    inventory = catalog(layer({"etc/os-release": "ID=debian\nVERSION_ID=12\n", **nested}))
    assert inventory.packages == ()
    assert inventory.not_covered == (
        "The operating system is debian-12, but no readable database lists its packages.",
        "The package database /chroot/var/lib/dpkg/status is not that of the operating system.",
    )


def test_layer_that_is_no_archive_fails() -> None:
    with pytest.raises(InspectionFailed, match="syft failed"):
        catalog(b"no archive" * 100)


def test_too_many_versions_of_a_package_fail() -> None:
    with pytest.raises(InspectionFailed, match="over 250 versions"):
        within_limits([f"pkg:npm/a@{version}" for version in range(251)], [])
