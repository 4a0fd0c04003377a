"""Checkers that examine each response alone, or together with one other.

They report these anomalies:

- `digest-mismatch`: the returned bytes do not match the requested digest or the digest header.
- `missing-blob`: a blob is not found in some region, although it was pushed or a visible manifest references it.
- `manifest-rejected`: a manifest is rejected for a missing blob, although all its blobs were pushed before.
- `invalid-page`: a page of tags is unsorted, does not start after the requested tag, or exceeds the requested size.
- `unexpected-status`: a healthy registry never returns this status for this request.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence

from chaos.checkers.finding import Finding
from chaos.checkers.operations import Operation, abbreviate

_UNAVAILABLE_STATUSES = frozenset({0, 503, 507})  # No response, no quorum, no disk space.
_EXPECTED_STATUSES = {
    ("tag", "put"): {201, 412},
    ("tag", "delete"): {202, 404, 412},
    ("tag", "get"): {200, 404},
    ("manifest", "put"): {201},
    ("manifest", "delete"): {202, 404},
    ("manifest", "get"): {200, 404},
    ("blob", "put"): {201},
    ("blob", "get"): {200, 404},
    ("tags", "list"): {200, 404},
}


def check_digests(history: Iterable[Operation]) -> Iterator[Finding]:
    """Yield a `digest-mismatch` finding for each read whose digests disagree."""
    for operation in history:
        if operation.verb != "get" or not operation.is_ok:
            continue
        digests = {operation.header_digest, operation.response_digest} - {None}
        if operation.kind != "tag":
            digests.add(operation.name)
        if len(digests) > 1:
            subject = f"{operation.kind} {operation.repository}:{abbreviate(operation.name)}"
            detail = f"{len(digests)} different digests: {', '.join(map(abbreviate, digests))}"
            yield Finding("digest-mismatch", subject, detail, (operation,))


def check_blobs_exist(history: Iterable[Operation]) -> Iterator[Finding]:
    """Yield a `missing-blob` finding for each 404 on a blob that was known to exist.

    The history must not delete blobs.
    """
    operations = list(history)
    evidence_by_blob = _earliest_evidence(operations)
    for operation in operations:
        is_missing_blob = operation.kind == "blob" and operation.verb == "get" and operation.is_not_found
        evidence = evidence_by_blob.get((operation.repository, operation.name))
        if is_missing_blob and evidence and evidence.until < operation.since:
            detail = "the blob existed earlier" if evidence.kind == "blob" else "a visible manifest references the blob"
            yield Finding(
                "missing-blob",
                f"blob {operation.repository}:{abbreviate(operation.name)}",
                detail,
                (evidence, operation),
            )


def _earliest_evidence(operations: Sequence[Operation]) -> dict[tuple[str, str], Operation]:
    """Map each (repository, digest) to the first operation to complete that shows that the blob exists."""
    evidence_by_blob: dict[tuple[str, str], Operation] = {}
    for operation in operations:
        if not operation.is_ok or operation.verb not in {"put", "get"}:
            continue
        digests = (operation.name,) if operation.kind == "blob" else operation.blob_digests
        for digest in digests:
            previous = evidence_by_blob.get((operation.repository, digest))
            if operation.until < (previous.until if previous else math.inf):
                evidence_by_blob[operation.repository, digest] = operation
    return evidence_by_blob


def check_pages(history: Iterable[Operation]) -> Iterator[Finding]:
    """Yield an `invalid-page` finding for each malformed page of a tag list."""
    for operation in history:
        if operation.verb != "list" or not operation.is_ok:
            continue
        names = list(operation.names)
        is_in_order = names == sorted(set(names)) and all(name > operation.after for name in names)
        if not is_in_order or len(names) > operation.limit or (operation.has_more and not names):
            yield Finding("invalid-page", f"list of {operation.repository}", f"page {names}", (operation,))


def check_statuses(history: Iterable[Operation]) -> Iterator[Finding]:
    """Yield an `unexpected-status` or `manifest-rejected` finding for each unexpected status code."""
    for operation in history:
        if (
            operation.status in _UNAVAILABLE_STATUSES
            or operation.status in _EXPECTED_STATUSES[operation.kind, operation.verb]
        ):
            continue
        anomaly = "manifest-rejected" if operation.verb == "put" and operation.status == 400 else "unexpected-status"
        yield Finding(
            anomaly,
            f"{operation.kind} {operation.repository}:{abbreviate(operation.name)}",
            f"status {operation.status}",
            (operation,),
        )
