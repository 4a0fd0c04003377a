"""Our packages and findings for images of real packages, compared with those of syft and osv-scanner.

The last section of docs/reference/scanner-coverage.md explains each difference that is listed here.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from node.features.security.inspection.model import PackageList
from node.features.security.inspection.packages.package import standard_url
from tests.security import images, written_advisories
from tests.security.scanners import find, osv_findings, run_json, scan
from tests.support.security.layers import without_directories

pytestmark = pytest.mark.timeout(900)  # The first run downloads packages and builds the images.

IMAGES = {
    "reference": images.reference_image,
    "debian": images.debian_image,
    "debian_libraries": images.debian_libraries_image,
    "virtual_environment": images.virtual_environment_image,
    "modified_debian": images.modified_debian_image,
    "distroless": images.distroless_image,
    "node": images.node_image,
    "application": images.application_image,
    "compiled": images.compiled_image,
    "spring_boot": images.spring_boot_image,
    "layered_spring_boot": images.layered_spring_boot_image,
    "shaded": images.shaded_image,
}
WITH_DEBIAN_LIBRARIES = {"debian_libraries", "virtual_environment", "modified_debian"}
WITH_DEBIAN_12 = {"debian", "layered_spring_boot", *WITH_DEBIAN_LIBRARIES}
WITH_SPRING_BOOT = {"spring_boot", "layered_spring_boot"}


class Difference(NamedTuple):
    """Each pattern must match something in each of the images, so that a difference that has gone is noticed."""

    reason: str
    images: set[str]
    patterns: list[str]


# The patterns match "<package> <version> <id>".
ONLY_OUR_FINDINGS = [
    Difference(
        "osv-scanner cannot identify a jar without a pom.properties.",
        WITH_SPRING_BOOT,
        [
            r"org.springframework:spring-beans 5.3.13 CVE-2022-22965",
            r"org.springframework:spring-beans 5.3.13 CVE-2022-22970",
            r"org.springframework:spring-core 5.3.13 CVE-2021-22060",
            r"org.springframework.boot:spring-boot 2.6.1 TEST-spring-boot",
            r"org.apache.tomcat.embed:tomcat-embed-core 9.0.55 TEST-tomcat",
        ],
    ),
    Difference(
        "osv-scanner reads only npm's file node_modules/.package-lock.json, which does not list these.",
        {"node"},
        [r"semver 7.3.7 CVE-2022-25883", r"yarn 1.22.19 TEST-yarn"],
    ),
    Difference(
        "No .package-lock.json lists the copy that has overwritten Debian's files.",
        {"modified_debian"},
        [r"minimist 1.2.0 CVE-2021-44906"],
    ),
    Difference(
        "osv-scanner compares the version of the binary package, which has an epoch that its source does not have.",
        WITH_DEBIAN_12,
        [r"bsdutils 1:\S+ TEST-source-without-epoch"],
    ),
    Difference(
        "osv-scanner does not list the RPM packages. test_advisories.py checks the records of AlmaLinux.",
        {"application"},
        [r"openssl(-libs)? 3.0.7-24.el9 \S+", r"xz(-libs)? 5.2.5-7.el9 \S+"],
    ),
]
ONLY_OSV_SCANNER_FINDINGS = [
    Difference(
        "An opaque directory hides this version. syft agrees.",
        {"debian"},
        [r"requests 2.19.1 CVE-2018-18074", r"requests 2.19.1 CVE-2023-32681"],
    ),
    Difference("Debian's advisories decide for python3-idna.", WITH_DEBIAN_12, [r"idna 3.3 CVE-2024-3651"]),
    Difference(
        "Debian's advisories decide for the other libraries that it has packaged.",
        WITH_DEBIAN_LIBRARIES,
        [
            r"certifi 2022.9.24 CVE-2022-23491",
            r"certifi 2022.9.24 CVE-2023-37920",
            r"requests 2.28.1 CVE-2023-32681",
            r"org.yaml:snakeyaml 1.33 CVE-2022-1471",
        ],
    ),
    Difference(
        "The same holds for python3-urllib3. Both tools report this version if pip has also installed it.",
        WITH_DEBIAN_LIBRARIES - {"virtual_environment"},
        [r"urllib3 1.26.12 CVE-2023-43804", r"urllib3 1.26.12 CVE-2023-45803"],
    ),
    Difference(
        "osv-scanner reads wheels that are not installed, such as that of python3-pip-whl. syft does not.",
        WITH_DEBIAN_LIBRARIES,
        [r"pip 23.0.1 CVE-2023-5752"],
    ),
]


class ScannedImage(NamedTuple):
    name: str
    archive: Path
    inventory: PackageList
    syft_files: dict[str, str]  # The URLs that `syft IMAGE` lists, each with one of its files.


@pytest.fixture(scope="module", params=IMAGES)
def image(
    request: pytest.FixtureRequest, security_tools: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ScannedImage]:
    directory = tmp_path_factory.mktemp("image")
    layers = IMAGES[request.param]()
    archive = images.write_archive(layers, directory / "image.tar")
    report = run_json(directory, security_tools / "syft", f"docker-archive:{archive}", "--output=syft-json")

    yield ScannedImage(request.param, archive, scan(layers, directory), files_by_url(report))
    archive.unlink()


def files_by_url(report: Any) -> dict[str, str]:
    files = {}
    for artifact in report["artifacts"]:
        path = artifact.get("metadata", {}).get("virtualPath") or artifact["locations"][0]["path"]
        if artifact["purl"]:
            files[without_source_rpm(artifact["purl"])] = path
        else:
            assert path.endswith(".exe")  # The Windows launchers of pip and setuptools have no URL.
    return files


def without_source_rpm(url: str) -> str:
    """syft names the source of an RPM package by its file name, and we by its package name."""
    return re.sub(r"&upstream=[^&]*", "", url) if url.startswith("pkg:rpm/") else url


def urls_of(inventory: PackageList) -> set[str]:
    return {without_source_rpm(standard_url(url)) for url in inventory.packages}


def assert_explained(found: set[str], image: ScannedImage, differences: list[Difference]) -> None:
    patterns = [pattern for each in differences if image.name in each.images for pattern in each.patterns]
    unexplained = {line for line in found if not any(re.fullmatch(pattern, line) for pattern in patterns)}
    unused = [pattern for pattern in patterns if not any(re.fullmatch(pattern, line) for line in found)]
    assert (unexplained, unused) == (set(), [])


def test_packages_equal_those_of_syft(image: ScannedImage) -> None:
    assert urls_of(image.inventory) == set(image.syft_files)

    assert image.inventory.not_covered == ()


def test_findings_equal_those_of_osv_scanner(image: ScannedImage, security_tools: Path, index: Path) -> None:
    options = ("--offline", "--all-vulns", "--format=json", "--archive", image.archive)
    theirs = osv_findings(run_json(index.parent, security_tools / "osv-scanner", "scan", "image", *options))
    ours = find(image.inventory, index)

    assert len(ours & theirs) >= 3
    assert_explained(ours - theirs, image, ONLY_OUR_FINDINGS)
    assert_explained(theirs - ours, image, ONLY_OSV_SCANNER_FINDINGS)


def test_written_advisories_match_as_intended(index: Path, tmp_path: Path) -> None:
    inventories = [scan(layers(), tmp_path) for layers in IMAGES.values()]
    ids = {finding.split()[-1] for inventory in inventories for finding in find(inventory, index)}
    assert {record[0] for record in written_advisories.AFFECTING} - ids == set()
    assert {record[0] for record in written_advisories.NOT_AFFECTING} & ids == set()


def test_layers_without_directory_entries_give_the_same_packages(image: ScannedImage, tmp_path: Path) -> None:
    layers = [without_directories(path.read_bytes()) for path in IMAGES[image.name]()]
    inventory = scan(layers, tmp_path)
    assert (inventory.packages, inventory.not_covered) == (image.inventory.packages, image.inventory.not_covered)
