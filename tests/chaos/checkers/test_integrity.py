"""Tests the integrity checks for digests, missing blobs, list pages and status codes."""

from __future__ import annotations

import pytest

from chaos.checkers.integrity import check_blobs_exist, check_digests, check_pages, check_statuses
from chaos.checkers.operations import Operation
from chaos.checkers.suite import check_history
from tests.support.histories import digest, get, operation, page, put

pytestmark = pytest.mark.e2e

A, B = digest(1), digest(2)


def blob(number: int, start: float, end: float | None, name: str, **fields: object) -> Operation:
    return operation(number, start, end, **({"kind": "blob", "verb": "get", "name": name} | fields))


def test_digest_mismatch_is_reported() -> None:
    good = [
        blob(1, 0, 1, A, response_digest=A, header_digest=A),
        get(2, 0, 1, 1),
        blob(3, 0, 1, A, status=404),
        blob(4, 0, None, A),
    ]
    assert list(check_digests(good)) == []
    for bad in (
        blob(1, 0, 1, A, response_digest=B, header_digest=A),
        blob(1, 0, 1, A, response_digest=B, header_digest=B),
        get(1, 0, 1, 1, header_digest=B),
    ):
        (finding,) = check_digests([bad])
        assert finding.anomaly == "digest-mismatch"


@pytest.mark.parametrize(
    "evidence",
    [
        blob(1, 0, 1, A, verb="put"),
        blob(1, 0, 1, A, response_digest=A),
        put(1, 0, 1, 7, blob_digests=(A, B)),
        get(1, 0, 1, 7, blob_digests=(B, A)),
    ],
)
def test_missing_blob_is_reported_once_known_to_exist(evidence: Operation) -> None:
    (finding,) = check_blobs_exist([evidence, blob(2, 2, 3, A, status=404, region="us")])
    assert finding.operations[0] == evidence
    assert list(check_blobs_exist([evidence, blob(2, 0.5, 3, A, status=404)])) == []
    assert list(check_blobs_exist([evidence, blob(2, 2, 3, A, status=404, repository="other")])) == []
    assert list(check_blobs_exist([evidence, blob(2, 2, 3, A, status=503)])) == []


def test_indeterminate_push_does_not_require_blob_to_exist() -> None:
    assert list(check_blobs_exist([blob(1, 0, None, A, verb="put"), blob(2, 2, 3, A, status=404)])) == []


def test_malformed_pages_are_reported() -> None:
    assert list(check_pages([page(1, 0, 1, "ab"), page(2, 0, 1, "", after="z"), page(3, 0, 1, "", status=503)])) == []
    for bad in (
        page(1, 0, 1, "ba"),
        page(1, 0, 1, "aa"),
        page(1, 0, 1, "ab", after="a"),
        page(1, 0, 1, "abc", limit=2),
        page(1, 0, 1, "", has_more=True),
    ):
        assert [finding.anomaly for finding in check_pages([bad])] == ["invalid-page"]


def test_unexpected_statuses_are_reported() -> None:
    expected_statuses = [put(1, 0, 1, 1, status=503), get(2, 0, 1, None), blob(3, 0, 1, A, verb="put", status=507)]
    assert list(check_statuses(expected_statuses)) == []
    (finding,) = check_statuses([put(1, 0, 1, 1, status=400)])
    assert finding.anomaly == "manifest-rejected"
    (finding,) = check_statuses([get(1, 0, 1, 1, status=500)])
    assert finding.anomaly == "unexpected-status"


def test_manifest_reads_must_reflect_pushes_and_deletes() -> None:
    def manifest(number: int, start: float, verb: str, **fields: object) -> Operation:
        merged_fields = {"kind": "manifest", "name": digest(7), "verb": verb} | fields
        return operation(number, start, start + 1, **merged_fields)

    until_deleted = [put(1, 0, 1, 7), manifest(2, 2, "get", response_digest=digest(7)), manifest(3, 4, "delete")]
    assert check_history([*until_deleted, manifest(4, 6, "get", status=404)]) == []
    (finding,) = check_history([*until_deleted, manifest(4, 6, "get", response_digest=digest(7))])
    assert finding.subject.startswith("manifest app@")
    (finding,) = check_history([put(1, 0, 1, 7), manifest(2, 2, "get", status=404)])
    assert (finding.anomaly, [each.number for each in finding.operations]) == ("non-linearizable", [1, 2])
