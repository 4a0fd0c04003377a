"""The reading of SBOMs that users attach."""

from __future__ import annotations

import base64
import io
import json

import pytest

from node.features.security.inspection.model import PackageList
from node.features.security.inspection.packages import sbom
from node.features.security.inspection.sandbox import InspectionFailed

URL = "pkg:npm/%40acme/Shop@1.0.0"
CYCLONEDX = {"bomFormat": "CycloneDX", "components": [{"type": "application", "components": [{"purl": URL}]}]}
SPDX = {"spdxVersion": "SPDX-2.3", "packages": [{"externalRefs": [{"referenceType": "purl", "referenceLocator": URL}]}]}


def read(document: object) -> PackageList:
    return sbom.read_sbom("application/json", io.BytesIO(json.dumps(document).encode()))


def wrappers(predicate_type: str, predicate: object) -> list[object]:
    statement = {"predicateType": predicate_type, "predicate": predicate}
    payload = base64.b64encode(json.dumps(statement).encode()).decode()
    envelope = {"payloadType": "application/vnd.in-toto+json", "payload": payload}
    return [statement, envelope, {"dsseEnvelope": envelope}]


@pytest.mark.parametrize(
    "document",
    [CYCLONEDX, SPDX, *wrappers("https://cyclonedx.org/bom", CYCLONEDX), *wrappers("https://spdx.dev/Document", SPDX)],
)
def test_formats(document: object) -> None:
    assert (read(document).packages, read(document).not_covered) == ((URL,), ())


@pytest.mark.parametrize("document", [*wrappers("https://slsa.dev/provenance/v1", {}), {"messageSignature": {}}])
def test_a_wrapper_without_an_sbom_is_empty(document: object) -> None:
    assert read(document) == PackageList(())


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("pkg:PyPI/Ruamel.Yaml@1?package-id=7", "pkg:pypi/ruamel-yaml@1"),
        ("pkg:npm/@acme/shop@1", "pkg:npm/%40acme/shop@1"),
        ("pkg:golang/stdlib@v1.22.1", "pkg:golang/stdlib@1.22.1"),
        ("pkg:golang/a.io/b/c@v1.0.0#service/s3", "pkg:golang/a.io/b/c/service/s3@v1.0.0"),
        ("pkg:deb/debian/a@2+b1?epoch=1", "pkg:deb/debian/a@1%3A2%2Bb1?distro=debian-11"),
        ("pkg:apk/alpine/a@1?distro=3.18.4", "pkg:apk/alpine/a@1?distro=alpine-3.18.4"),
        (
            "pkg:rpm/redhat/a@1-2?upstream=b-c-1-2.el9.src.rpm&distro=rhel-9",
            "pkg:rpm/redhat/a@1-2?distro=rhel-9&upstream=b-c",
        ),
    ],
)
def test_urls_are_normalized(given: str, expected: str) -> None:
    components = [{"purl": given}, {"type": "operating-system", "name": "debian", "version": "11"}]
    assert read({"bomFormat": "CycloneDX", "components": components}).packages == (expected,)


def test_packages_without_urls_are_not_covered() -> None:
    inventory = read({"bomFormat": "CycloneDX", "components": [{"type": "library"}, {"purl": "a"}, {"purl": URL}]})
    assert inventory.not_covered == ("The SBOM has 2 packages without a valid package URL.",)
    assert read({"bomFormat": "CycloneDX"}).not_covered == ("The SBOM lists no package URLs.",)


@pytest.mark.parametrize(
    "document",
    [[], {}, "text", CYCLONEDX | {"components": [1]}, CYCLONEDX | {"components": [{"purl": 1}]}, *wrappers("spdx", {})],
)
def test_malformed_documents_fail(document: object) -> None:
    with pytest.raises(InspectionFailed, match="not valid CycloneDX or SPDX"):
        read(document)


def test_size_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sbom, "MAX_SBOM_BYTES", 10)
    with pytest.raises(InspectionFailed, match="larger than the limit"):
        read(CYCLONEDX)


@pytest.mark.parametrize("url", ["pkg:deb/debian/linux@{}", "pkg:deb/debian/image-{}@1?upstream=linux"])
def test_variants_of_one_package_are_limited(url: str) -> None:
    with pytest.raises(InspectionFailed, match="over 250 versions or variants of linux"):
        read({"bomFormat": "CycloneDX", "components": [{"purl": url.format(number)} for number in range(251)]})
