"""The results of jobs, as they are stored in the state in msgpack. Fields are only ever added."""

from __future__ import annotations

import msgspec

from node.features.security.inspection.model import Severity, Verification


class _Stored(msgspec.Struct, frozen=True, omit_defaults=True):
    """The base class of the types in this module."""


class ScanResult(_Stored, frozen=True):
    """The result of listing the packages of an image or an SBOM. The packages themselves are in a table.

    Attributes:
        error: The reason why the scan failed, or "".
        policy_version: The version of the ScanPolicy with which the scan failed, or -1 if it should be retried anyway.
        sbom: The digest of the SBOM's manifest, or "" if none was stored.
    """

    error: str = ""
    policy_version: int = 0
    not_covered: tuple[str, ...] = ()
    os: str = ""
    engine: str = ""
    sbom: str = ""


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


class ExternalReport(_Stored, frozen=True):
    """The result of an external scan. `engine` is the scanner's name and version, and `error` is why it failed.

    `rescan_error` is why a later scan failed, in which case the findings are those of the last successful one.
    """

    engine: str = ""
    findings: tuple[ExternalFinding, ...] = ()
    error: str = ""
    rescan_error: str = ""


class SignatureResult(_Stored, frozen=True):
    """The result of verifying an attachment against the trusted signers whose fingerprint is `signers`.

    `content_problem` is why the attachment has content other than documents, or "" if it has only documents. It is None
    if the content has not been checked, as in all results of release 0.10.
    """

    signers: str
    verification: Verification
    content_problem: str | None = None
