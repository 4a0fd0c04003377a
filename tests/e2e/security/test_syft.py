"""The syft that Meridian ships, in its sandbox. tests/security has the tests with real packages."""

import json
from pathlib import Path

import pytest

from node.features.security.inspection.sandbox import InspectionFailed
from tests.security.scanners import scan
from tests.support.security.catalog import catalog
from tests.support.security.layers import Files, debian_system, jar, layer, python_package


def test_syft_gives_the_recorded_packages_and_ignores_a_configuration_in_the_image(tmp_path: Path) -> None:
    library = jar({"META-INF/MANIFEST.MF": "Manifest-Version: 1.0\n", "A.class": ""})
    files: Files = {
        "spring-beans-5.3.13.jar": library,
        **debian_system(12, {"bash": "5.2"}),
        **python_package("a", "1"),
    }
    for path in (".syft.yaml", ".syft/config.yaml", ".config/syft/config.yaml", "../configuration.json"):
        files[path] = '{"exclude": ["**/*"]}'
    layers = [layer(files), layer({"usr/lib/.wh.python3": ""}, "none")]

    inventory = scan(layers, tmp_path)
    assert inventory.packages == catalog(*layers).packages
    assert inventory.packages == (
        "pkg:deb/debian/bash@5.2?arch=amd64&distro=debian-12",
        "pkg:maven/org.springframework/spring-beans@5.3.13",
    )
    sbom = json.loads(inventory.sbom)
    assert (sbom["bomFormat"], "serialNumber" in sbom, "timestamp" in sbom["metadata"]) == ("CycloneDX", False, False)


def test_image_that_unpacks_beyond_the_limit_fails(tmp_path: Path) -> None:
    with pytest.raises(InspectionFailed, match="the unpacked image exceeds the limit of 1"):
        scan([layer({"zeros": bytes(2 * 1024**2)})], tmp_path, max_unpacked_bytes=1024**2)
