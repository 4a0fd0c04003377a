"""An external scanner replaces the built-in one in its repositories."""

import json
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from node.features.security.scanning import jobs
from node.features.security.scanning.results import ExternalFinding, ExternalReport
from tests.support.management import document
from tests.support.security.images import python_image
from tests.support.security.node import scanning_node

SCOPE = {"repositories": ["prod/**"]}
SCANNER = {"url": "https://scanner.example", "registry_url": "https://registry.example", **SCOPE}
CVE = "CVE-2030-0001"


async def test_its_report_decides_without_advisories(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    scan = AsyncMock(return_value=ExternalReport("Trivy"))
    monkeypatch.setattr(jobs, "scan_externally", scan)
    async with scanning_node(tmp_path, monkeypatch) as node:
        await node.api.apply(
            document("ExternalScanner", "first", SCANNER),
            document("ExternalScanner", "second", SCANNER),
            document("AdmissionPolicy", "safe", {"vulnerabilities": {}, **SCOPE}),
        )
        await node.push("prod/app", python_image(flask="1.0"), "v1")
        assert not await node.refusal("prod/app", "v1")
        report = await node.report("prod/app", "v1")
        assert (report["external_scanner"], report["gaps"], report["packages"]) == ("first", [], 0)
        assert not (await node.api.get("/search/contents", severity="critical"))["gaps"]
        assert "lists no packages" in (await node.api.get("/search/contents", package="flask"))["gaps"][0]["detail"]

        scan.return_value = ExternalReport("Trivy", (ExternalFinding(CVE, "Flask", "1.0", "critical"),))
        await node.scan("prod/app", "v1", rescan=True)
        assert CVE in await node.refusal("prod/app", "v1")
        assert await node.api.items("/search/contents", vulnerability=CVE)
        assert "vulnerability.found" in [event["type"] for event in (await node.api.get("/events"))["items"]]

        statement = {"vulnerability": {"name": CVE}, "products": [{"@id": "pkg:pypi/flask@1.0"}], "status": "fixed"}
        vex = {"@context": "https://openvex.dev/ns", "timestamp": "2030-01-01T00:00:00Z", "statements": [statement]}
        await node.api.apply(document("VexSource", "vendor", {"document": json.dumps(vex), **SCOPE}))
        assert not await node.refusal("prod/app", "v1")

        await node.api.apply(document("ResidencyRule", "not-us", {"denied_regions": ["us"], **SCOPE}))
        assert "no advisories" in await node.refusal("prod/app", "v1")
        assert not await node.api.items("/search/contents", vulnerability=CVE)
