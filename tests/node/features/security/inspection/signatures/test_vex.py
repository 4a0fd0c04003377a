"""Tests the parser of OpenVEX documents."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from node.features.security.inspection.model import VexStatement
from node.features.security.inspection.signatures.vex import parse_vex

FIXED = {"vulnerability": {"name": "CVE-1"}, "status": "fixed"}


def document(*statements: object) -> dict[str, object]:
    return {
        "@context": "https://openvex.dev/ns/v0.2.0",
        "timestamp": "1970-01-01T00:00:01Z",
        "statements": [*statements],
    }


def test_version_0_0_1() -> None:
    statement = {"vulnerability": "CVE-1", "status": "not_affected", "justification": "component_not_present"}
    parsed = parse_vex(
        document({**statement, "products": ["pkg:oci/app"], "subcomponents": ["pkg:pypi/a"]})
        | {"@context": "https://openvex.dev/ns"}
    )
    expected = VexStatement(
        ("CVE-1",), "not_affected", ("pkg:oci/app",), ("pkg:pypi/a",), "component_not_present", 1000
    )
    assert parsed == (expected,)


def test_subcomponents_apply_only_to_their_own_product() -> None:
    products = [
        {"@id": "pkg:oci/a", "subcomponents": [{"@id": "pkg:pypi/x"}]},
        {"@id": "https://example.com/b", "identifiers": {"purl": "pkg:oci/b"}},
        {"@id": "pkg:oci/c", "subcomponents": [{"identifiers": {"purl": "pkg:pypi/x"}}]},
    ]
    statement = {"vulnerability": {"name": "CVE-1", "aliases": ["GHSA-1"]}, "status": "not_affected"}
    details = {"impact_statement": "not\ncalled", "timestamp": "1970-01-01T01:00:02.123456789+01:00"}
    common = VexStatement(("CVE-1", "GHSA-1"), "not_affected", justification="not called", time_ms=2123)
    assert parse_vex(document({**statement, **details, "products": products})) == (
        replace(common, products=("pkg:oci/a", "pkg:oci/c"), subcomponents=("pkg:pypi/x",)),
        replace(common, products=("https://example.com/b", "pkg:oci/b")),
    )


def test_components_without_ids_do_not_widen_a_statement() -> None:
    unknown = {"hashes": {"sha-256": "00"}}
    (statement,) = parse_vex(document({**FIXED, "products": [{**unknown, "subcomponents": [unknown]}]}))
    assert (statement.products, statement.subcomponents) == (("unidentified",), ("unidentified",))


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (None, "Expected `object`"),
        (document() | {"@context": "https://openvex.dev/ns.example.com"}, "@context"),
        (document({**FIXED, "status": "\x1b" * 9000}), "Invalid enum value"),
        (document({"status": "fixed"}), "missing required field `vulnerability`"),
        (document({**FIXED, "timestamp": "yesterday"}), "timestamp"),
        (document({**FIXED, "products": ["x" * 1001]}), "products"),
        (document(*[FIXED] * 2001), "more than 2000 statements"),
        (document({**FIXED, "products": [{"subcomponents": [f"{n}"]} for n in range(2001)]}), "more than 2000"),
    ],
)
def test_invalid_documents(value: object, reason: str) -> None:
    with pytest.raises(ValueError, match=reason) as raised:
        parse_vex(value)
    assert (len(str(raised.value)) < 400, str(raised.value).isprintable()) == (True, True)
