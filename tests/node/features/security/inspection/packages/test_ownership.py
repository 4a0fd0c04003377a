"""The qualifiers `owner`, `vendor` and `rpmmod`, which tell the matcher where a package comes from."""

from __future__ import annotations

import base64
import hashlib
import io
import json

import pytest

from node.features.security.inspection.packages import ownership
from node.features.security.inspection.packages.package import FileList
from node.features.security.inspection.packages.sbom import read_sbom
from tests.support.security.catalog import catalog
from tests.support.security.layers import Files, jar, layer, link, rpm_database

PATH = "usr/lib/python3/dist-packages/urllib3-1.26.12.egg-info/PKG-INFO"
METADATA = b"Name: urllib3\nVersion: 1.26.12\n"
MD5 = hashlib.md5(METADATA, usedforsecurity=False).hexdigest()
SHA1 = base64.b64encode(hashlib.sha1(METADATA, usedforsecurity=False).digest()).decode()
SHA256 = hashlib.sha256(METADATA).hexdigest()
URLLIB3: Files = {PATH: METADATA}
MD5SUMS_PATH = "var/lib/dpkg/info/python3-urllib3.md5sums"
URL = "pkg:pypi/urllib3@1.26.12"
OWNED_URL = f"{URL}?distro=debian-12&owner=deb%2Fpython3-urllib3"
DEBIAN: Files = {"etc/os-release": "ID=debian\nVERSION_ID=12"}
LIST: Files = {"var/lib/dpkg/info/python3-urllib3.list": f"/.\n/usr\n/{PATH}\n"}
TEAM = "Debian Python Team <team+python@tracker.debian.org>"


def status(maintainer: str = TEAM, version: str = "1.26.12-1", state: str = "installed") -> Files:
    fields = f"Package: python3-urllib3\nStatus: install ok {state}\nVersion: {version}\nMaintainer: {maintainer}\n"
    return {"var/lib/dpkg/status": fields}


def apk(version: str = "1-r0", others: str = "") -> Files:
    directory, _, name = PATH.rpartition("/")
    installed = f"P:py3-urllib3\nV:{version}\nF:usr\nR:a\nF:{directory}\nR:{name}\nZ:Q1{SHA1}\n\n{others}"
    return {"etc/os-release": "ID=alpine\nVERSION_ID=3.18.4", "lib/apk/db/installed": installed}


def rpm(vendor: str, label: str = "") -> Files:
    directory, _, name = f"/{PATH}".encode().rpartition(b"/")
    package: dict[int, bytes | list[bytes]] = {1000: b"python3-urllib3", 1001: b"1", 1002: b"1", 1011: vendor.encode()}
    package |= {1116: b"\0\0\0\0\0\0\0\1", 1117: [b"a", name], 1118: [b"/usr/", directory + b"/"], 5096: label.encode()}
    package[1035] = [b"", SHA256.encode()]
    database = rpm_database(package, {1000: b"bash", 1001: b"5", 1002: b"1", 1011: b"Red Hat, Inc."})
    return {"etc/os-release": "ID=rhel\nVERSION_ID=9.3", "var/lib/rpm/rpmdb.sqlite": database}


def python_urls(*layers: Files) -> list[str]:
    return [url for url in catalog(*map(layer, layers)).packages if url.startswith("pkg:pypi/")]


INSTALLED = DEBIAN | status() | LIST | URLLIB3


@pytest.mark.parametrize(
    "layers",
    [
        [INSTALLED],
        [DEBIAN, status() | LIST | URLLIB3, status()],
        [URLLIB3, DEBIAN | status() | LIST],
        [INSTALLED, LIST | URLLIB3],
        [INSTALLED, {"var/lib/dpkg/.wh.info": ""}],
        [DEBIAN | status() | URLLIB3 | {"var/lib/dpkg/info/python3-urllib3:amd64.list": f"/{PATH}"}],
        [DEBIAN | status() | URLLIB3 | {"var/lib/dpkg/status.d/python3-urllib3.md5sums": f"{MD5}  {PATH}\n"}],
        [DEBIAN | status() | URLLIB3 | {"var/lib/dpkg/info/python3-urllib3.list": PATH.removeprefix("usr")}],
        [INSTALLED | status("A Person <a@example.com>", "1.26.12-1+deb12u1")],
    ],
    ids=["one layer", "later status", "copied", "reinstalled", "no lists", "arch", "distroless", "merged", "update"],
)
def test_debian_owns_its_python_package(layers: list[Files]) -> None:
    assert python_urls(*layers) == [OWNED_URL]


@pytest.mark.parametrize(
    "layers",
    [
        [INSTALLED, URLLIB3],
        [INSTALLED, URLLIB3 | status()],
        [INSTALLED, URLLIB3, LIST],
        [INSTALLED, status(state="config-files")],
        [INSTALLED, {"etc/.wh.os-release": ""}],
        [INSTALLED | status("Acme <build@acme.example>")],
        [INSTALLED | status("Docker <support@docker.com>", "1-1~deb12u1")],
        [INSTALLED | status("MySQL Release Engineering <mysql-build@oss.oracle.com>", "8.0.35-1ubuntu22.04")],
        [apk() | URLLIB3, apk(others="P:curl\nV:1\n") | {PATH: METADATA + b"Summary: another build\n"}],
        [rpm("Acme") | URLLIB3],
    ],
    ids=["replaced", "with status", "lists copied", "removed", "no system", "private", "vendor", "mysql", "apk", "rpm"],
)
def test_file_has_no_owner(layers: list[Files]) -> None:
    assert python_urls(*layers) == [URL]


@pytest.mark.parametrize(
    "database",
    [DEBIAN | status() | {MD5SUMS_PATH: f"{MD5}  {PATH}\n"} | LIST, apk(), rpm("Red Hat, Inc.")],
    ids=["dpkg", "apk", "rpm"],
)
def test_a_file_with_another_checksum_has_no_owner(database: Files) -> None:
    assert "owner=" in python_urls(database | URLLIB3)[0]
    assert "owner=" in python_urls(URLLIB3, database)[0]
    assert "owner=" in python_urls(database | URLLIB3, URLLIB3)[0]  # `chown -R` writes such a layer.

    older: Files = {PATH: "Name: urllib3\nVersion: 1.20\n"}
    assert python_urls(database | older) == ["pkg:pypi/urllib3@1.20"]
    assert python_urls(older, database) == ["pkg:pypi/urllib3@1.20"]
    assert python_urls(database | URLLIB3, LIST | older) == ["pkg:pypi/urllib3@1.20"]


def test_a_file_in_the_place_of_a_link_of_the_package_has_no_owner() -> None:
    assert python_urls(INSTALLED | {MD5SUMS_PATH: f"{MD5}  usr/share/doc/copyright\n"}) == [URL]


def test_a_layer_at_its_size_limit_keeps_the_checksums_of_listed_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.features.security.inspection.packages.layer.MAX_BODY_BYTES", 4000)
    others: Files = {f"{number}/package.json": f'{{"number": {number}}}' for number in range(400)}
    assert python_urls(INSTALLED | others | {MD5SUMS_PATH: f"{MD5}  {PATH}\n"}) == [OWNED_URL]


def test_another_copy_of_an_owned_package_is_listed_too() -> None:
    assert python_urls(INSTALLED | {PATH.removeprefix("usr/"): URLLIB3[PATH]}) == [URL, OWNED_URL]


def test_apk_and_rpm_own_files() -> None:
    owned_by_apk = [f"{URL}?distro=alpine-3.18.4&owner=apk%2Fpy3-urllib3"]
    assert python_urls(apk() | URLLIB3, apk(others="P:curl\nV:1\n")) == owned_by_apk
    assert python_urls(apk() | URLLIB3, apk("1-r1") | URLLIB3) == owned_by_apk
    assert python_urls(rpm("Red Hat, Inc.") | URLLIB3) == [f"{URL}?distro=rhel-9.3&owner=rpm%2Fpython3-urllib3"]


def test_an_owned_package_has_the_source_of_its_owner() -> None:
    database = status(f"{TEAM}\nSource: urllib3 (1.26.12-1)")
    inventory = catalog(layer(INSTALLED | database))
    assert inventory.packages[-1] == f"{OWNED_URL}&upstream=urllib3"
    assert f'"{URL}"'.encode() in inventory.sbom


def test_a_link_to_an_owned_file_is_owned() -> None:
    inventory = catalog(layer(INSTALLED), layer({"venv/a.egg-info": link(f"/{PATH}")}))
    assert inventory.packages[1:] == (OWNED_URL,)


def test_a_jar_of_the_distribution_needs_no_pom() -> None:
    files: Files = {"usr/share/java/a.jar": jar({"A.class": ""})}
    files["var/lib/dpkg/info/python3-urllib3.list"] = "/usr/share/java/a.jar"
    assert not catalog(layer(DEBIAN | status() | files)).not_covered
    assert catalog(layer(DEBIAN | status("Acme <build@acme.example>") | files)).not_covered


@pytest.mark.parametrize(
    ("files", "is_other"),
    [
        (rpm("Red Hat, Inc."), False),
        (rpm("Fedora Project"), True),
        (rpm("Fedora Project") | {"etc/os-release": "ID=fedora\nVERSION_ID=40"}, False),
        (rpm(""), True),
        (DEBIAN | status("A Person <a@example.com>"), False),
        (DEBIAN | status("A Person <person@nvidia.com>", "3.0.0-1"), False),
        (DEBIAN | status("A Person <person@osrfoundation.org>", "5.1.0+ds1-4.1+deb12u1"), False),
        (DEBIAN | status("A Person <person@nginx.com>", "1.21.0-1~buster"), True),
        (DEBIAN | status("A Person <person@nodesource.com>", "20.11.0-1nodesource1"), True),
        (DEBIAN | status("contact@grafana.com", "8.5.5"), True),
        (DEBIAN | status("cudatools <cudatools@nvidia.com>"), True),
        (DEBIAN | status("MySQL Release Engineering <mysql-build@oss.oracle.com>"), True),
        (DEBIAN | status("NGINX Packaging <nginx-packaging@f5.com>"), True),
        (DEBIAN | status(version="16.1-1.pgdg120+1"), True),
    ],
)
def test_vendor(files: Files, *, is_other: bool) -> None:
    assert catalog(layer(files)).packages[-1].endswith("&vendor=other") == is_other


@pytest.mark.parametrize(
    "files",
    [
        DEBIAN | status("Acme Corp <hello@acme.example>"),
        DEBIAN | status("Acme <support@acme.example>"),
        DEBIAN | status("A Person <a@example.com>", "1.26.12-1acme2"),
        apk("1-r0\nm:NGINX Packaging <nginx-packaging@f5.com>"),
    ],
)
def test_unknown_vendor(files: Files) -> None:
    assert catalog(layer(files)).packages[-1].endswith("&vendor=unknown")


@pytest.mark.parametrize("team", ["Debian Libidn Team <help-libidn@gnu.org>", "XFS Development Team <a@kernel.org>"])
def test_teams_in_debian_are_no_vendors(team: str) -> None:
    assert "vendor" not in catalog(layer(DEBIAN | status(team))).packages[-1]


@pytest.mark.parametrize(
    ("maintainer", "version"),
    [
        ("Acme Inc <build@acme.example>", "1.0-1+deb12u1"),
        ("A Person <a@example.com>", "1.0+b42"),
        (TEAM, "1.26.12-1+0~20240101.1+debian12~1.gbp1d9ff9"),
        (f"\n\nPackage: bash\nVersion: 5\nMaintainer: {TEAM}", "1.0-1"),
    ],
    ids=["company", "build number", "rebuild", "the only one without a maintainer"],
)
def test_a_private_package_that_resembles_one_of_debian_owns_nothing(maintainer: str, version: str) -> None:
    assert python_urls(INSTALLED | status(maintainer, version)) == [URL]


def test_a_file_that_is_restored_after_an_upgrade_has_no_owner() -> None:
    upgrade = status(version="2.0-1") | {MD5SUMS_PATH: f"{MD5}  usr/share/doc/copyright\n"}
    assert python_urls(INSTALLED | {MD5SUMS_PATH: f"{MD5}  {PATH}\n"}, upgrade, URLLIB3) == [URL]


def test_a_list_without_checksums_does_not_count_beyond_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ownership, "MAX_LISTED_FILES", 10)
    assert python_urls(INSTALLED | {"var/lib/dpkg/info/z.list": "a\n" * 20}) == [URL]


def test_the_sbom_has_only_standard_qualifiers() -> None:
    copy: Files = {"app/a.egg-info": URLLIB3[PATH]}
    inventory = catalog(layer(rpm("Red Hat, Inc.", "python39:3.9:8100020240214182535:7044f6c1") | URLLIB3 | copy))
    module_url = "pkg:rpm/redhat/python3-urllib3@1-1?distro=rhel-9.3"
    assert f"{module_url}&rpmmod=python39%3A3.9" in inventory.packages

    urls = [component["purl"] for component in json.loads(inventory.sbom)["components"][:-1]]
    assert urls == [URL, "pkg:rpm/redhat/bash@5-1?distro=rhel-9.3", module_url]


def test_an_attached_sbom_cannot_name_an_owner_or_a_vendor() -> None:
    components = [{"purl": OWNED_URL}, {"purl": "pkg:deb/debian/a@1?distro=debian-12&vendor=other"}]
    document = json.dumps({"bomFormat": "CycloneDX", "components": components}).encode()
    assert read_sbom("", io.BytesIO(document)).packages == ("pkg:deb/debian/a@1?distro=debian-12", URL)


def test_a_layer_keeps_only_the_paths_that_can_matter(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ownership, "MAX_LOWER_CHARACTERS", 1)
    collector = ownership.FileListCollector()
    collector.add(FileList("deb", "a", "", "usr/share/doc/a\nusr/bin/a\nusr/bin/b\nlib/a.so"))
    collector.add(FileList("deb", "b", "", "usr/share/doc/b"))
    assert collector.relevant({"usr/lib/a.so"}) == [FileList("deb", "a", "", "usr/bin/a\nlib/a.so")]
