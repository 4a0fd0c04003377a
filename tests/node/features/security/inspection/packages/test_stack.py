"""The files of an image are those that a container sees, however its layers are written."""

from __future__ import annotations

import tarfile
from hashlib import sha256

import pytest

from node.features.security.inspection.packages import layer as layer_module
from node.features.security.inspection.packages import links
from node.features.security.inspection.sandbox import InspectionFailed
from tests.support.security.catalog import catalog
from tests.support.security.layers import debian_system, go_binary, layer, link
from tests.support.security.tar_entries import raw
from tests.support.security.unusual_layers import DIRECTORY, OLD, OTHER, UNUSUAL_IMAGES, WHITEOUT, symlink

RELEASE, STATUS = debian_system(11, {"a": "1"}).values()
DEBIAN_URL = "pkg:deb/debian/a@1?arch=amd64&distro=debian-11"
APK: dict[str, str | tarfile.TarInfo] = {
    "etc/os-release": "ID=wolfi",
    "lib": link("usr/lib"),
    "usr/lib/apk/db/installed": "P:a\nV:1",
}
METADATA = "Metadata-Version: 2.1\nName: a\nVersion: 1"


@pytest.mark.parametrize("name", UNUSUAL_IMAGES)
def test_unusual_layers(name: str) -> None:
    image = UNUSUAL_IMAGES[name]
    inventory = catalog(*image.layers)
    assert inventory.packages == tuple(f"pkg:npm/{package}@1" for package in image.packages.split())

    sentences = [sentence for sentence in inventory.not_covered if not sentence.startswith("No packages")]
    assert [image.not_covered in sentence for sentence in sentences] == ([True] if image.not_covered else [])


@pytest.mark.parametrize(
    ("content", "url"),
    [
        (layer({"a.dist-info/METADATA": link("../store/1"), "store/1": METADATA}), "pkg:pypi/a@1"),
        (layer({"a.dist-info": link("store"), "store/METADATA": METADATA}), "pkg:pypi/a@1"),
        (layer({"etc/os-release": link("/release"), "release": RELEASE, "var/lib/dpkg/status": STATUS}), DEBIAN_URL),
        (layer({"etc/os-release": RELEASE, "var/lib/dpkg": link("/data"), "data/status": STATUS}), DEBIAN_URL),
        (
            layer({"etc/os-release": RELEASE, "var": link("a"), "a/lib": link("/b"), "b/dpkg/status": STATUS}),
            DEBIAN_URL,
        ),
        (layer(APK), "pkg:apk/wolfi/a@1?distro=wolfi"),
    ],
    ids=["METADATA", "dist-info", "os-release", "dpkg", "two links", "merged usr"],
)
def test_package_files_are_read_through_links(content: bytes, url: str) -> None:
    inventory = catalog(content)
    assert (inventory.packages, inventory.not_covered) == ((url,), ())


def test_a_link_to_an_unread_database_of_another_layer_is_not_covered() -> None:
    inventory = catalog(layer({"data/status": STATUS}), layer({"var/lib/dpkg": link("/data")}))
    assert inventory.not_covered == ("The file /var/lib/dpkg/status is a link to a file that was not cataloged.",)


def test_an_operating_system_that_depends_on_the_driver_is_not_covered() -> None:
    lower = layer(debian_system(11, {"a": "1"}) | {"l": link("etc")})
    inventory = catalog(lower, layer({"l/.wh.os-release": ""}))
    assert inventory.packages == (DEBIAN_URL,)
    assert ["storage driver" in sentence for sentence in inventory.not_covered] == [True]


def test_a_program_cannot_hide_behind_the_name_of_a_package_file() -> None:
    lower = layer({"a.egg-info": go_binary(), "server": link("a.egg-info", tarfile.LNKTYPE)})
    assert catalog(lower, layer({".wh.a.egg-info": ""})).packages == ("pkg:golang/stdlib@1.22.1",)


def test_a_plain_file_replaces_packages_after_links() -> None:
    upper = symlink("a", "x") + symlink("b", "x") + raw(DIRECTORY) + raw("server")
    assert catalog(OLD + OTHER + raw("server", content=go_binary()), upper).packages == ("pkg:npm/other@1",)


def test_a_layer_with_too_many_names_keeps_its_packages_and_whiteouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layer_module, "MAX_BODY_BYTES", 1000)
    large = b"".join(raw(sha256(bytes(number)).hexdigest()) for number in range(100)) + WHITEOUT + OTHER
    inventory = catalog(OLD, large)
    assert (inventory.packages, inventory.not_covered) == (("pkg:npm/other@1",), ())

    through_link = symlink("l", "node_modules") + raw("l/x")
    assert "too many files" in catalog(OLD, large, through_link).not_covered[0]


def test_the_paths_through_links_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(links, "MAX_PATHS", 100)
    with pytest.raises(InspectionFailed, match="more than 100 paths"):
        catalog(b"".join(symlink(f"node_modules/{number}", ".") for number in range(20)))
