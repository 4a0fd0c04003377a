"""Our packages and findings for images of real packages, compared with those of syft and osv-scanner."""

from __future__ import annotations

import asyncio
import json
import re
import shutil
import subprocess
import zipfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator

from node.features.security.inspection import model
from node.features.security.inspection.packages.package import parse_url
from node.features.security.inspection.sandbox import ProcessLimits
from tests.security import images
from tests.support.security.catalog import DIGEST, MAX_UNPACKED_BYTES, catalog
from tests.support.security.layers import layer

pytestmark = pytest.mark.timeout(900)  # The first run downloads packages and builds the images.

LIMITS = ProcessLimits()
IMAGES = {"debian": images.debian_image, "compiled": images.compiled_image, "application": images.application_image}

# Each pattern must match a package that only syft lists. We list no package that syft lacks.
ONLY_SYFT = {
    "debian": {
        r"pkg:generic/(bash|gzip|python|util-linux)@.*": "syft recognizes some programs by strings in their binaries.",
        r"pkg:deb/Debian/systemd@.*": "syft reads ELF package notes. We list the package of that file, libsystemd0.",
    },
    "compiled": {
        r"pkg:golang/example.com/server": "The main module has no version, so no advisory can match it.",
        r"pkg:maven/org.springframework/.*": "syft guesses the names of these jars. We report them as not covered.",
    },
    "application": {
        r"pkg:npm/shop@1.0.0": "The application's own package.json is not in node_modules.",
        r"(cli|gui)(-\w+)?": "syft lists the Windows launchers in setuptools, without a package URL.",
    },
}
# Each pattern must match a finding, as "<package> <version> <id>", that only one of the two scanners reports.
ONLY_OURS = {"application": {r"(openssl|xz)(-libs)? \S+\.el9 .*": "osv-scanner does not list the RPM packages."}}
ONLY_OSV_SCANNER = {"debian": {r"requests 2\.19\.1 .*": "An opaque directory hides this version. syft agrees."}}

# The test data has no records for these ecosystems. These are made up: a package and the version that fixes it.
EXTRA_RECORDS = {
    "Debian:12": [
        ("glibc", "2.99-1"),
        ("util-linux", "2.99-1"),
        ("zlib", "1:1.0-1"),
        ("zlib", "1:9-1"),
        ("curl", "99"),
    ],
    "Maven": [("org.apache.logging.log4j:log4j-core", "2.15.0"), ("org.apache.commons:commons-text", "1.9")],
}


async def scan(layers: list[Path], scratch: Path, *, use_syft: bool = False) -> model.PackageList:
    async def stream(file: Path) -> AsyncIterator[bytes]:
        yield await asyncio.to_thread(file.read_bytes)

    requests = {file: model.LayerRequest(file.stat().st_size, MAX_UNPACKED_BYTES, use_syft) for file in layers}
    results = [await model.CATALOG_LAYER.run(each, scratch, LIMITS, stream(file)) for file, each in requests.items()]
    return await model.CATALOG_IMAGE.run(model.ImageRequest(DIGEST, tuple(results)), scratch, LIMITS)


async def find(inventory: model.PackageList, index: Path) -> set[str]:
    """Return each finding as "<package> <version> <id>". A Debian package is named after its source."""
    request = model.MatchRequest(str(index), inventory.packages)
    findings = set()
    for url, matches in zip(
        inventory.packages, await model.MATCH_PACKAGES.run(request, index.parent, LIMITS), strict=True
    ):
        package = parse_url(url)
        assert package
        source, _, version = (package.upstream if package.type == "deb" else "").partition("@")
        name = source or (package.name.replace("/", ":") if package.type == "maven" else package.name)
        findings |= {f"{name} {(version or package.version).lstrip('v')} {each.id}" for each in matches.advisories}
    return findings


def run_json(home: Path, *command: str | Path) -> Any:
    environment = {"HOME": str(home), "OSV_SCANNER_LOCAL_DB_CACHE_DIRECTORY": str(home)}
    environment["SYFT_CHECK_FOR_APP_UPDATE"] = "false"
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode in {0, 1}, result.stderr  # osv-scanner ends with 1 if it has findings.
    assert result.stdout, result.stderr
    return json.loads(result.stdout)


def osv_findings(report: Any) -> set[str]:
    findings = set()
    for entry in (each for result in report["results"] for each in result["packages"]):
        package = entry["package"]
        name = package["name"].lower() if package["ecosystem"] == "PyPI" else package["name"]
        for record in entry.get("vulnerabilities", ()):
            cves = [each for each in (record["id"], *record.get("aliases", ())) if each.startswith("CVE-")]
            findings |= {f"{name} {package['version'].lstrip('v')} {each}" for each in cves or [record["id"]]}
    return findings


def assert_explained(differences: set[str], explanations: dict[str, str]) -> None:
    assert {each for each in differences if not any(re.fullmatch(pattern, each) for pattern in explanations)} == set()
    assert [pattern for pattern in explanations if not any(re.fullmatch(pattern, each) for each in differences)] == []


@pytest.fixture(scope="module")
def index(test_data: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return our index. Its directory also has the same records in the layout that osv-scanner reads."""
    directory = tmp_path_factory.mktemp("advisories")
    files = {}
    for ecosystem in ("PyPI", "npm", "Go", *EXTRA_RECORDS):
        files[ecosystem] = file = directory / "osv-scanner" / ecosystem.partition(":")[0] / "all.zip"
        file.parent.mkdir(parents=True)
        if ecosystem not in EXTRA_RECORDS:
            shutil.copy(test_data / f"osv/{ecosystem}.zip", file)
        for number, (name, fixed) in enumerate(EXTRA_RECORDS.get(ecosystem, ())):
            ranges = [{"type": "ECOSYSTEM", "events": [{"introduced": "0"}, {"fixed": fixed}]}]
            affected = [{"package": {"ecosystem": ecosystem, "name": name}, "ranges": ranges}]
            record = {"id": f"TEST-{ecosystem[0]}-{number}", "modified": "2024-01-01T00:00:00Z", "affected": affected}
            with zipfile.ZipFile(file, "a") as archive:
                archive.writestr(f"{record['id']}.json", json.dumps(record))
    files["AlmaLinux"], feeds = test_data / "osv/AlmaLinux.zip", {}
    for name, file in files.items():
        (parts := directory / name).mkdir()
        asyncio.run(model.CONVERT_FEED.run(model.ConvertRequest(str(file), str(parts)), directory, LIMITS))
        feeds[name] = tuple(map(str, sorted(parts.iterdir(), key=lambda each: int(each.name))))
    asyncio.run(model.BUILD_INDEX.run(model.IndexRequest(str(directory / "index"), feeds), directory, LIMITS))
    return directory / "index"


async def test_reference_image_has_exactly_the_expected_cves(test_data: Path, index: Path, tmp_path: Path) -> None:
    expected = json.loads((test_data / "osv/expected.json").read_text())
    inventory = await scan(images.reference_image(), tmp_path)
    findings = await find(inventory, index)
    assert findings == {f"{package} {each}" for package, cves in expected.items() for each in cves}
    assert (len(findings), inventory.os, inventory.not_covered) == (37, "debian-11", ())
    assert "pkg:pypi/sqlparse@0.5.3" in inventory.packages


@pytest.mark.parametrize("name", IMAGES)
async def test_image_agrees_with_other_scanners(name: str, security_tools: Path, index: Path, tmp_path: Path) -> None:
    inventory = await scan(IMAGES[name](), tmp_path)
    archive = images.write_archive(IMAGES[name](), tmp_path / "image.tar")
    report = run_json(tmp_path, security_tools / "syft", f"docker-archive:{archive}", "--output=syft-json")
    # For `upstream`, syft has the file name of the source RPM. We have its package name, and only if it differs.
    theirs = {each["purl"] or each["name"] for each in report["artifacts"]}
    theirs = {package.url() if each.startswith("pkg:rpm") and (package := parse_url(each)) else each for each in theirs}
    assert set(inventory.packages) <= theirs
    assert_explained(theirs - set(inventory.packages), ONLY_SYFT[name])

    options = ("--offline", "--all-vulns", "--format=json", "--archive", archive)
    theirs = osv_findings(run_json(index.parent, security_tools / "osv-scanner", "scan", "image", *options))
    ours = await find(inventory, index)
    assert len(ours & theirs) >= 10
    assert_explained(ours - theirs, ONLY_OURS.get(name, {}))
    assert_explained(theirs - ours, ONLY_OSV_SCANNER.get(name, {}))


async def test_other_tools_read_our_sbom(security_tools: Path, index: Path, tmp_path: Path) -> None:
    inventory = await scan(images.reference_image(), tmp_path)
    (file := tmp_path / "image.cdx.json").write_bytes(inventory.sbom)
    assert JsonStrictValidator(SchemaVersion.V1_6).validate_str(inventory.sbom.decode()) is None
    command = (security_tools / "osv-scanner", "scan", "source", "--offline", "--format=json", "-L", file)
    findings = {each for each in osv_findings(run_json(index.parent, *command)) if " CVE-" in each}
    assert findings == await find(inventory, index)
    options = ("--scanners=license", "--list-all-pkgs", "--format=json", "--offline-scan", "--skip-version-check")
    report = run_json(tmp_path, security_tools / "trivy", "sbom", *options, "--disable-telemetry", file)
    packages = {each["Name"]: each for result in report["Results"] for each in result.get("Packages", ())}
    assert (len(packages), packages["libc6"]["SrcName"]) == (len(inventory.packages), "glibc")
    assert report["Metadata"]["OS"] == {"Family": "debian", "Name": "11"}


@pytest.mark.parametrize("output", ["cyclonedx-json", "spdx-json"])
async def test_we_read_the_sboms_of_syft(output: str, security_tools: Path, tmp_path: Path) -> None:
    archive = images.write_archive(images.application_image(), tmp_path / "image.tar")
    document = run_json(tmp_path, security_tools / "syft", f"docker-archive:{archive}", f"--output={output}")

    async def stream() -> AsyncIterator[bytes]:
        yield json.dumps(document).encode()

    ours = catalog(*(each.read_bytes() for each in images.application_image()))
    attached = await model.READ_SBOM.run("application/json", tmp_path, LIMITS, stream())
    assert set(attached.packages) == {*ours.packages, "pkg:npm/shop@1.0.0"}


async def test_syft_adds_ecosystems(security_tools: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    gem = 'Gem::Specification.new do |s|\n  s.name = "rack".freeze\n  s.version = "2.0.1"\nend\n'
    crates = 'version = 3\n[[package]]\nname = "itoa"\nversion = "1.0.1"\n'
    (file := tmp_path / "layer").write_bytes(layer({"gems/specifications/rack.gemspec": gem, "src/Cargo.lock": crates}))
    layers = [*images.compiled_image(), file]
    monkeypatch.setenv("PATH", str(security_tools))
    alone, combined = await scan(layers, tmp_path), await scan(layers, tmp_path, use_syft=True)
    added = {"pkg:gem/rack@2.0.1", "pkg:cargo/itoa@1.0.1"}
    added |= {f"pkg:maven/org.springframework/spring-{each}@5.3.17" for each in ("core", "jcl")}
    assert set(combined.packages) == {*alone.packages, *added}
    assert alone.not_covered == (
        "Ruby gems are not cataloged.",
        "Rust crates are not cataloged.",
        *combined.not_covered,
    )
