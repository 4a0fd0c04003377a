"""The findings of the reference image, and the exchange of SBOMs with other tools."""

import asyncio
import json
from pathlib import Path

import pytest
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator

from node.features.security.inspection import model
from tests.security import images
from tests.security.scanners import LIMITS, find, osv_findings, run_json, scan, stream

pytestmark = pytest.mark.timeout(900)  # The first run downloads packages and builds the images.


def test_reference_image_has_exactly_the_expected_cves(test_data: Path, index: Path, tmp_path: Path) -> None:
    expected = json.loads((test_data / "osv/expected.json").read_text())
    inventory = scan(images.reference_image(), tmp_path)
    findings = {each for each in find(inventory, index) if " CVE-" in each}
    assert findings == {f"{package} {each}" for package, cves in expected.items() for each in cves}
    assert (len(findings), inventory.os, inventory.not_covered) == (37, "debian-11", ())
    assert "pkg:pypi/sqlparse@0.5.3" in inventory.packages


def test_other_tools_read_our_sbom(security_tools: Path, index: Path, tmp_path: Path) -> None:
    inventory = scan(images.reference_image(), tmp_path)
    (file := tmp_path / "image.cdx.json").write_bytes(inventory.sbom)
    assert JsonStrictValidator(SchemaVersion.V1_6).validate_str(inventory.sbom.decode()) is None
    command = (security_tools / "osv-scanner", "scan", "source", "--offline", "--format=json", "-L", file)
    findings = {each for each in osv_findings(run_json(index.parent, *command)) if " CVE-" in each}
    assert findings == {each for each in find(inventory, index) if " CVE-" in each}
    options = ("--scanners=license", "--list-all-pkgs", "--format=json", "--offline-scan", "--skip-version-check")
    report = run_json(tmp_path, security_tools / "trivy", "sbom", *options, "--disable-telemetry", file)
    packages = {each["Name"]: each for result in report["Results"] for each in result.get("Packages", ())}
    assert len(packages) == len(inventory.packages)
    assert "upstream=glibc" in packages["libc6"]["Identifier"]["PURL"]
    assert report["Metadata"]["OS"] == {"Family": "debian", "Name": "11"}


@pytest.mark.parametrize("output", ["cyclonedx-json", "spdx-json"])
def test_we_read_the_sboms_of_syft(output: str, security_tools: Path, tmp_path: Path) -> None:
    archive = images.write_archive(images.application_image(), tmp_path / "image.tar")
    document = run_json(tmp_path, security_tools / "syft", f"docker-archive:{archive}", f"--output={output}")

    ours = scan(images.application_image(), tmp_path)
    attached = asyncio.run(
        model.READ_SBOM.run("application/json", tmp_path, LIMITS, stream(json.dumps(document).encode()))
    )
    assert set(attached.packages) == set(ours.packages)
