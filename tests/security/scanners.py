"""Calls of our scanner in its sandbox, and of syft and osv-scanner."""

import asyncio
import json
import subprocess
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

from node.features.security.inspection import model
from node.features.security.inspection.packages.package import parse_url
from node.features.security.inspection.sandbox import ProcessLimits
from tests.support.security.catalog import MAX_UNPACKED_BYTES, image_request, real_syft

LIMITS = ProcessLimits()


async def stream(content: bytes) -> AsyncIterator[bytes]:
    yield content


def scan(
    layers: Sequence[Path | bytes], scratch: Path, max_unpacked_bytes: int = MAX_UNPACKED_BYTES
) -> model.PackageList:
    """List the packages of an image with the real syft, in the sandbox."""
    contents = [layer.read_bytes() if isinstance(layer, Path) else layer for layer in layers]
    request = image_request(contents, real_syft(), max_unpacked_bytes)
    return asyncio.run(model.CATALOG_IMAGE.run(request, scratch, LIMITS, stream(b"".join(contents))))


def find(inventory: model.PackageList, index: Path) -> set[str]:
    """Return each finding as "<package> <version> <id>"."""
    request = model.MatchRequest(str(index), inventory.packages)
    results = asyncio.run(model.MATCH_PACKAGES.run(request, index.parent, LIMITS))
    findings = set()
    for url, matches in zip(inventory.packages, results, strict=True):
        package = parse_url(url)
        assert package
        name = package.name.replace("/", ":") if package.type == "maven" else package.name
        findings |= {f"{name} {package.version.lstrip('v')} {each.id}" for each in matches.advisories}
    return findings


def run_json(home: Path, *command: str | Path) -> Any:
    environment = {"HOME": str(home), "OSV_SCANNER_LOCAL_DB_CACHE_DIRECTORY": str(home)}
    environment["SYFT_CHECK_FOR_APP_UPDATE"] = "false"
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode in {0, 1}, result.stderr  # osv-scanner ends with 1 if it has findings.
    assert result.stdout, result.stderr
    return json.loads(result.stdout)


def osv_findings(report: Any) -> set[str]:
    """Return the findings of osv-scanner in the form of `find`."""
    findings = set()
    for entry in (each for result in report["results"] for each in result["packages"]):
        package = entry["package"]
        name = package["name"].lower() if package["ecosystem"] == "PyPI" else package["name"]
        name = package.get("os_package_name", name)  # The binary package, and not its source.
        for record in entry.get("vulnerabilities", ()):
            cves = [each for each in (record["id"], *record.get("aliases", ())) if each.startswith("CVE-")]
            findings |= {f"{name} {package['version'].lstrip('v')} {each}" for each in cves or [record["id"]]}
    return findings
