"""Exceptions and VEX statements that name packages."""

from datetime import UTC, datetime
from typing import Any
from unittest.mock import Mock

import pytest

from consensus.model.names import Digest
from consensus.version import MAX_CLUSTER_VERSION
from node.errors import InvalidRequest
from node.features.security.inspection.model import VexStatement
from node.features.security.scanning.kinds import EXCEPTION, VulnerabilityException
from node.features.security.scanning.suppression.products import parse_package
from node.features.security.scanning.suppression.vulnerability_exceptions import Suppressions
from node.resources.validation import validate
from node.schemas.resources import ResourceDocument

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
    sources = Mock(of=lambda _: {"vendor": Mock(signers=None)})
    settings = Mock(exceptions_of=lambda _: {}, vex=sources, statements=lambda _: [statement])
    reader = Mock(with_ancestors=lambda digest: [digest])
    suppressions = Suppressions(reader, Digest.parse("sha256:" + "0" * 64), settings, 0, "team/app")
    assert bool(suppressions.reason(["CVE-2024-1"], "openssl", "pkg:deb/debian/openssl@3?distro=debian-12")) == applies
