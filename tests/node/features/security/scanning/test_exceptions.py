"""Exceptions and VEX statements that name packages."""

import json
from datetime import UTC, datetime
from typing import Any
from unittest.mock import Mock

import pytest

from consensus.model.names import Digest
from consensus.version import INITIAL_CLUSTER_VERSION, LARGE_VEX_VERSION, MAX_CLUSTER_VERSION
from node.errors import InvalidRequest
from node.features.security.inspection.model import VexStatement, index_statements
from node.features.security.scanning import queries
from node.features.security.scanning.kinds import EXCEPTION, VEX_SOURCE, VulnerabilityException
from node.features.security.scanning.settings import ScanSettings
from node.features.security.scanning.suppression.products import can_match, parse_package
from node.features.security.scanning.suppression.vulnerability_exceptions import Suppressions
from node.resources.validation import validate
from node.schemas.resources import ResourceDocument
from tests.support.management import document as resource
from tests.support.management import managed_node

EXPIRES = datetime(2099, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize(
    ("pattern", "url", "applies"),
    [
        ("glibc", "pkg:deb/debian/libc6@2?distro=debian-12&upstream=glibc%402.36", True),
        ("libc6", "pkg:deb/debian/libc6@2?distro=debian-12&upstream=glibc", True),
        ("libc6", "pkg:deb/debian/libc-bin@2?distro=debian-12&upstream=glibc", False),
        ("gtk+*", "pkg:deb/debian/libgtk@2?upstream=gtk%2B3.0", True),
        ("@babel/*", "pkg:npm/%40babel/core@1", True),
        ("org.acme:*", "pkg:maven/org.acme/core@1", True),
        ("org.acme:*", "pkg:maven/org.acme.other/core@1", False),
        ("example.com/**", "pkg:golang/example.com/a/b@v1", True),
    ],
)
def test_a_package_is_selected_by_name_source_or_glob(pattern: str, url: str, applies: bool) -> None:
    exception = VulnerabilityException(("**",), owner="alice", reason="unused", expires=EXPIRES, packages=(pattern,))
    settings = Mock(exceptions_of=lambda _: {"unused": exception}, vex=Mock(of=lambda _: {}))
    reader = Mock(with_ancestors=lambda digest: [digest])
    suppressions = Suppressions(reader, Digest.parse("sha256:" + "0" * 64), settings, 0, "team/app")
    assert bool(suppressions.reason(["CVE-2024-1"], parse_package(url).name, url)) == applies


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({}, "vulnerabilities or packages is required"),
        ({"packages": ["a", "**"]}, "only wildcards"),
        ({"packages": ["[a-z]*"]}, "only wildcards"),
    ],
)
def test_invalid_exceptions(fields: dict[str, Any], problem: str) -> None:
    spec = {"repositories": ["**"], "owner": "alice", "reason": "unused", "expires": EXPIRES.isoformat(), **fields}
    document = ResourceDocument(kind=EXCEPTION.name, name="unused", spec=spec)
    with pytest.raises(InvalidRequest, match=problem):
        validate(document, {EXCEPTION.name: EXCEPTION}, MAX_CLUSTER_VERSION)


@pytest.mark.parametrize(
    ("product", "applies"),
    [
        ("pkg:deb/debian/openssl", True),
        ("pkg:deb/ubuntu/openssl", False),
        ("pkg:oci/app", True),
        ("pkg:oci/app?arch=amd64&tag=v2", False),
        ("pkg:OCI/app?TAG=v2", False),
        ("pkg:oci/app?repository_url=registry.example:5000%2Fteam%2Fapp", True),
        ("pkg:oci/app?repository_url=https://registry.example/team/", True),
        ("pkg:docker/team/app?repository_url=registry.example", True),
        ("pkg:oci/app?repository_url=registry.example/other/app", False),
        ("pkg:oci/app?repository_url=registry.example/app", False),
        (f"pkg:oci/app@sha256:{'0' * 64}?repository_url=registry.example/other/app", True),
        (f"pkg:oci/app@sha256:{'0' * 64}?tag=v2", True),
    ],
)
def test_a_statement_about_another_distribution_or_a_tag_clears_nothing(product: str, applies: bool) -> None:
    statement = VexStatement(vulnerabilities=("CVE-2024-1",), status="fixed", products=(product,))
    assert clears(statement, "pkg:deb/debian/openssl@3?distro=debian-12") == applies


def clears(statement: VexStatement, url: str, *others: str, upstream_name: str = "") -> bool:
    """Return whether the statement clears a finding of the package `url`, in an image that also has `others`."""
    sources = Mock(of=lambda _: {"vendor": Mock(signers=None)})
    settings = Mock(exceptions_of=lambda _: {}, vex=sources, statements=lambda _: index_statements([statement]))
    settings.upstream_names.return_value = frozenset({upstream_name})
    reader = Mock(with_ancestors=lambda digest: [digest])
    digest = Digest.parse("sha256:" + "0" * 64)
    packages = list(map(parse_package, (url, *others)))
    suppressions = Suppressions(reader, digest, settings, 0, "team/app", packages=lambda: packages)
    return bool(suppressions.reason(["CVE-2024-1"], parse_package(url).name, url))


UNUSABLE_STATEMENT = {"vulnerability": "CVE-2024-1", "status": "fixed", "products": ["Our App"]}
TOOL = "pkg:golang/example.com/tool"


@pytest.mark.parametrize(
    ("product", "subcomponent", "installed", "applies"),
    [
        (TOOL, "pkg:golang/stdlib", f"{TOOL}@v1.5.0", True),
        (f"{TOOL}@v1.5.0", "pkg:golang/stdlib@v1.27.5", f"{TOOL}@v1.5.0", True),
        (f"{TOOL}@1.5.0", "pkg:golang/stdlib@go1.27.5", f"{TOOL}@v1.5.0", True),
        (f"{TOOL}@v1.4.0", "pkg:golang/stdlib", f"{TOOL}@v1.5.0", False),
        (TOOL, "pkg:golang/stdlib@v1.27.4", f"{TOOL}@v1.5.0", False),
        (TOOL, "pkg:golang/example.com/library", f"{TOOL}@v1.5.0", False),
        (TOOL, "pkg:golang/stdlib", "pkg:golang/example.com/other@v1.5.0", False),
    ],
)
def test_a_statement_about_a_package_covers_its_subcomponents_in_images_that_have_it(
    product: str, subcomponent: str, installed: str, applies: bool
) -> None:
    statement = VexStatement(("CVE-2024-1",), "not_affected", products=(product,), subcomponents=(subcomponent,))
    assert clears(statement, "pkg:golang/stdlib@1.27.5", installed) == applies


@pytest.mark.parametrize(("host", "applies"), [("vendor.example", True), ("other.example", False)])
def test_a_statement_covers_the_cached_copy_of_its_image(host: str, applies: bool) -> None:
    statement = VexStatement(("CVE-2024-1",), "fixed", products=(f"pkg:oci/app?repository_url={host}/app",))
    assert clears(statement, "pkg:npm/a@1", upstream_name="vendor.example/app") == applies


@pytest.mark.parametrize(
    ("product", "expected"),
    [(TOOL, True), ("pkg:oci/app", True), ("pkg:oci/app?tag=v1", False), ("pkg:oci/app@v1", False), ("App", False)],
)
def test_a_statement_that_can_match_nothing_is_recognized(product: str, expected: bool) -> None:
    assert can_match(VexStatement(("CVE-2024-1",), "fixed", products=(product,))) == expected


@pytest.mark.parametrize(("count", "first_version"), [(300, INITIAL_CLUSTER_VERSION), (1700, LARGE_VEX_VERSION)])
def test_a_document_can_be_as_large_as_vendors_publish_it(count: int, first_version: int) -> None:
    product = {"@id": f"{TOOL}@v1.5.0", "subcomponents": [{"@id": "pkg:golang/stdlib@v1.27.5"}]}
    statement = {"products": [product], "status": "not_affected", "impact_statement": "x" * 180}
    statements = [{"vulnerability": {"name": f"CVE-2024-{number}"}, **statement} for number in range(count)]
    text = json.dumps({"@context": "https://openvex.dev/ns/v0.2.0", "statements": statements}, indent=2)
    document = ResourceDocument(kind=VEX_SOURCE.name, name="vendor", spec={"repositories": ["**"], "document": text})

    stored = validate(document, {VEX_SOURCE.name: VEX_SOURCE}, first_version)
    assert json.loads(stored["document"]) == json.loads(text)
    with pytest.raises(InvalidRequest, match="needs cluster version"):
        validate(document, {VEX_SOURCE.name: VEX_SOURCE}, first_version - 1)


async def test_settings_know_cached_names_and_leave_out_the_images_of_drills(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(queries, "has_resources", lambda *_: True)  # There are advisories.
    async with managed_node(tmp_path) as api:
        hub = {"url": "https://registry-1.docker.io", "prefix": "hub"}
        await api.apply(resource("Upstream", "hub", hub))
        settings = await api.services.read(ScanSettings)

        text = json.dumps({"@context": "https://openvex.dev/ns", "statements": [UNUSABLE_STATEMENT]})
        applied = await api.apply(resource("VexSource", "vendor", {"repositories": ["**"], "document": text}))
    assert "1 of the 1 statements of VexSource vendor can match nothing" in applied["warnings"][0]
    assert "docker.io/library/nginx" in settings.upstream_names("hub/library/nginx")
    assert not settings.upstream_names("team/nginx")
    assert [settings.scans_on_push(name) for name in ("team/app", "meridian-drill/canary")] == [True, False]
