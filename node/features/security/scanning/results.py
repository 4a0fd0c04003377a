"""The results of jobs, as they are stored in the state in msgpack. Fields are only ever added."""

from __future__ import annotations

from enum import StrEnum, auto
from typing import NamedTuple

import msgspec

from consensus.state.commands.scans import Job, JobKind
from consensus.state.read.view import ReadTxn
from node.features.security.inspection.model import Severity, Verification
from node.features.security.scanning import queries
from node.features.security.scanning.queries import PackageRow
from node.registry.images.graph import ManifestReader
from node.registry.images.manifests import ManifestInfo

ALWAYS_RETRY = -1  # The scan settings never have this version.
NO_SYFT = "syft is not installed on a member that may read this repository. An administrator can run `meridian doctor`"


class _Stored(msgspec.Struct, frozen=True, omit_defaults=True):
    """The base class of the types in this module."""


class ScanResult(_Stored, frozen=True):
    """The result of listing the packages of an image or an SBOM. The packages themselves are in a table.

    Attributes:
        error: The reason why the scan failed, or "".
        policy_version: The version of the scan settings with which the scan failed, or ALWAYS_RETRY.
        engine: The version of syft, as in "syft 1.44.0". It is empty for an attached SBOM.
        sbom: The digest of the SBOM's manifest, or "" if none was stored.
        rescan_error: Why a later scan failed. The other fields are from the last successful one.
    """

    error: str = ""
    policy_version: int = 0
    not_covered: tuple[str, ...] = ()
    os: str = ""
    engine: str = ""
    sbom: str = ""
    rescan_error: str = ""


class ExternalFinding(_Stored, frozen=True):
    """A vulnerability that an external scanner reports. The fields are those of `inspection.model.Advisory`."""

    id: str
    package: str
    version: str
    severity: Severity = "unknown"
    fixed_in: str = ""
    summary: str = ""
    score: float | None = None
    found_ms: int = 0
    lower_ratings_ms: tuple[tuple[Severity, int], ...] = ()


class ExternalReport(_Stored, frozen=True):
    """The result of an external scan. `engine` is the scanner's name and version, and `error` is why it failed.

    `rescan_error` is why a later scan failed, in which case the findings are those of the last successful one.
    """

    engine: str = ""
    findings: tuple[ExternalFinding, ...] = ()
    error: str = ""
    rescan_error: str = ""


class ContentStatus(StrEnum):
    """Whether a manifest is of the kind that its media types declare."""

    AS_DECLARED = auto()
    NOT_AS_DECLARED = auto()
    UNCHECKED = auto()  # Its `verification_job` has not checked its blobs yet.


class CheckedContent(NamedTuple):
    """The status of a manifest's content, with the reason unless that is AS_DECLARED."""

    status: ContentStatus
    reason: str = ""


UNCHECKED_CONTENT = CheckedContent(ContentStatus.UNCHECKED, "its layers have not been checked")


class SignatureResult(_Stored, frozen=True):
    """The result of verifying an attachment against the trusted signers whose fingerprint is `signers`.

    `content` tells whether the attachment has only documents. A chart, a model or a build cache has such a result too,
    in which `content` tells whether its config differs from that of an image.
    """

    signers: str
    verification: Verification
    content: CheckedContent = UNCHECKED_CONTENT

    def is_current(self, fingerprint: str, now_ms: int) -> bool:
        """Return whether the result is for these trusted signers, and its rejections hold at this Unix time."""
        return self.signers == fingerprint and self.verification.applies_at(now_ms)


class StoredResult[T](NamedTuple):
    """The result of a job, and the Unix time at which it was stored."""

    result: T
    time_ms: int


def stored_result[T](
    reader: ManifestReader, manifest: ManifestInfo, kind: JobKind, result_type: type[T], scanner: str = ""
) -> StoredResult[T] | None:
    """Return the result of a job, or None if there is none. Raise TooLarge beyond the reader's limits."""
    row = queries.job_result(reader.txn, manifest.content, kind, scanner)
    reader.count_read(len(row.body) if row else 0)
    if row is None:
        return None
    return StoredResult(msgspec.msgpack.decode(row.body, type=result_type), row.time_ms)


def check_content(reader: ManifestReader, manifest: ManifestInfo) -> CheckedContent:
    """Return whether anything in the state contradicts the kind that a manifest's media types declare."""
    if manifest.resembles_image:
        reason = f"it has the fields of an image, but the unsupported media type {manifest.media_type}"
        return CheckedContent(ContentStatus.NOT_AS_DECLARED, reason)
    if manifest.kind != "attachment":
        return CheckedContent(ContentStatus.AS_DECLARED)
    return checked_blobs(reader, manifest)


def checked_blobs(reader: ManifestReader, manifest: ManifestInfo) -> CheckedContent:
    """Return what the `verification_job` of an attachment, a chart, a model or a build cache found in its blobs."""
    stored = stored_result(reader, manifest, JobKind.SIGNATURE, SignatureResult)
    return stored.result.content if stored else UNCHECKED_CONTENT


def verification_job(reader: ManifestReader, attachment: ManifestInfo, project: str = "") -> Job:
    """Return the job that checks the content of an attachment and verifies its signatures.

    With a project, the job only verifies the signatures, and uses that project's signers.
    """
    return Job(JobKind.SIGNATURE, reader.repository, attachment.digest, project)


class EarlierScan(NamedTuple):
    """The last successful scan of a manifest."""

    result: ScanResult
    packages: list[PackageRow]


def successful_scan(job: Job, txn: ReadTxn) -> EarlierScan | None:
    """Return the successful scan that a job would replace, if there is one."""
    reader = ManifestReader(txn, job.repository)
    manifest = reader.get(job.digest)
    if manifest is None:
        return None

    stored = stored_result(reader, manifest, JobKind.SCAN, ScanResult)
    if stored is None or stored.result.error:
        return None
    return EarlierScan(stored.result, queries.packages_of(txn, manifest.content))
