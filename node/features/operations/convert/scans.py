"""The conversion of the results of scans and verifications, so that admission policies need no rescan."""

from __future__ import annotations

import hashlib

import msgspec

from consensus.db.metadata_prices import REFERENCE_BYTES
from consensus.state.commands.scans import JobKind
from consensus.system import sqlite
from node.features.operations.convert import queries
from node.features.security.inspection.model import Verification
from node.features.security.scanning.results import (
    UNCHECKED_CONTENT,
    CheckedContent,
    ContentStatus,
    ScanResult,
    SignatureResult,
)
from node.features.security.scanning.signatures import claims_by_subject


class _OldSignatureResult(msgspec.Struct, frozen=True):
    """`content_problem` is "" if the attachment has only documents, and None if that has not been checked."""

    signers: str
    verification: Verification
    content_problem: str | None = None

    @property
    def content(self) -> CheckedContent:
        if self.content_problem is None:
            return UNCHECKED_CONTENT
        status = ContentStatus.NOT_AS_DECLARED if self.content_problem else ContentStatus.AS_DECLARED
        return CheckedContent(status, self.content_problem)


def convert_results(connection: sqlite.Connection) -> None:
    """Store and charge each result as `consensus.state.apply.scans` would. The triggers must be on."""
    queries.refund_old_results(connection)
    for result in queries.old_results(connection):
        if result.kind == JobKind.SCAN:
            _add_scan(connection, result)
        elif result.kind == JobKind.SIGNATURE:
            _add_verification(connection, result)
        else:
            queries.add_result(connection, result, len(result.body))


def _add_scan(connection: sqlite.Connection, result: queries.JobResult) -> None:
    scan = msgspec.msgpack.decode(result.body, type=ScanResult)  # This drops the fields that no longer exist.
    body = msgspec.msgpack.encode(scan)
    queries.add_result(connection, result._replace(body=body), len(body))

    packages = queries.old_packages(connection, result.content)
    if packages:
        set_hash = hashlib.sha256(" ".join(sorted(packages)).encode()).digest()
        charged_bytes = sum(max(REFERENCE_BYTES, len(url)) for url in packages)
        queries.add_package_set(connection, result, set_hash, packages.values(), charged_bytes)


def _add_verification(connection: sqlite.Connection, result: queries.JobResult) -> None:
    old = msgspec.msgpack.decode(result.body, type=_OldSignatureResult)
    new = SignatureResult(old.signers, old.verification, old.content)
    body = msgspec.msgpack.encode(new)
    claims = claims_by_subject(new)
    queries.add_result(connection, result._replace(body=body), len(body) + REFERENCE_BYTES * len(claims))
    for subject, claim in claims:
        queries.add_claim(connection, result, subject.packed, claim)
