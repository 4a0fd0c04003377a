"""A client for Harbor's scanner adapter API, version 1 (https://github.com/goharbor/pluggable-scanner-spec)."""

from __future__ import annotations

import asyncio
import base64
from contextlib import suppress
from typing import Annotated
from urllib.parse import quote

import msgspec
from msgspec import Meta, Struct

from consensus.errors import DECODE_ERRORS
from consensus.state.commands.scans import MAX_BODY_BYTES
from node.config.schema import Config
from node.features.security.inspection.model import SEVERITIES, Severity
from node.features.security.inspection.sandbox import InspectionFailed
from node.features.security.inspection.signatures.vex import printable
from node.features.security.scanning.kinds import ExternalScanner
from node.features.security.scanning.results import ExternalFinding, ExternalReport
from node.outbound import Outbound, OutboundError, OutboundResponse

REPORT_TYPES = (  # In order of preference. Both have the same schema.
    "application/vnd.security.vulnerability.report; version=1.1",
    "application/vnd.scanner.adapter.vuln.report.harbor+json; version=1.0",
)
MAX_RESPONSE_BYTES = 64 * 1024
MAX_REPORT_BYTES = 32 * 1024**2
MAX_REPORT_OBJECTS = 300_000  # Decoding a small JSON object takes far more memory than its text.
PING_SECONDS = 5.0
MIN_POLL_SECONDS = 1.0
MAX_POLL_SECONDS = 30.0
MAX_TEXT_CHARACTERS = 200

_SEVERITIES: dict[str, Severity] = {"negligible": "low", **{severity: severity for severity in SEVERITIES}}


class _Identity(Struct):
    """The fields that are read of a scanner, an artifact or an error."""

    name: str = ""
    version: str = ""
    digest: str = ""
    message: str = ""


class _Capability(Struct):
    consumes_mime_types: list[str]
    produces_mime_types: list[str]


class _Metadata(Struct):
    scanner: _Identity
    capabilities: list[_Capability]


class _Accepted(Struct):
    id: Annotated[str, Meta(min_length=1, max_length=1000)]


class _Score(Struct):
    score_v3: float | None = None
    score_v2: float | None = None


class _Vulnerability(Struct):
    id: Annotated[str, Meta(min_length=1)]
    package: str = ""
    version: str = ""
    fix_version: str | None = None
    severity: str | None = None
    description: str | None = None
    preferred_cvss: _Score | None = None


class _Report(Struct):
    artifact: _Identity
    vulnerabilities: list[_Vulnerability] | None = None


async def scan_externally(
    config: Config, scanner: ExternalScanner, repository: str, digest: str, media_type: str
) -> ExternalReport:
    """Request a scan of a manifest, and wait for the report. Every failure raises InspectionFailed."""
    try:
        async with asyncio.timeout(scanner.timeout_seconds):
            return await _AdapterClient(config, scanner).scan(repository, digest, media_type)
    except TimeoutError:
        raise InspectionFailed(f"the scanner returned no report within {scanner.timeout_seconds:g} s") from None
    except (OutboundError, OSError) as error:
        raise InspectionFailed(f"a request to the scanner failed: {error}") from None


async def ping_scanner(config: Config, scanner: ExternalScanner) -> str:
    """Request a scanner's metadata. Return the reason why that failed, or ""."""
    try:
        async with asyncio.timeout(PING_SECONDS):
            await _AdapterClient(config, scanner).read_metadata()
    except TimeoutError:
        return f"the scanner did not respond within {PING_SECONDS:g} s"
    except (OutboundError, OSError) as error:
        return f"a request to the scanner failed: {error}"
    except InspectionFailed as error:
        return str(error)
    return ""


class _AdapterClient:
    def __init__(self, config: Config, scanner: ExternalScanner) -> None:
        self._outbound = Outbound(config)
        self._scanner = scanner
        self._login = base64.b64encode(f"{scanner.registry_username}:{scanner.registry_password}".encode()).decode()

        self._secrets: list[str] = []
        if scanner.registry_password:
            self._secrets += [self._login, scanner.registry_password]
        token = scanner.authorization.split(" ", 1)[-1]  # Without a scheme such as Bearer.
        if token:
            self._secrets.append(token)

    async def read_metadata(self) -> _Metadata:
        response = await self._send("metadata", "application/vnd.scanner.adapter.metadata+json; version=1.0")
        return self._decode(response, 200, _Metadata, "metadata")

    async def scan(self, repository: str, digest: str, media_type: str) -> ExternalReport:
        metadata = await self.read_metadata()
        report_type = _choose_report_type(metadata, media_type)

        scan_id = await self._request_scan(repository, digest, media_type)
        response = await self._wait_for_report(scan_id, report_type)

        findings = await asyncio.to_thread(self._read_findings, response, digest)
        engine = self._redact(f"{metadata.scanner.name} {metadata.scanner.version}")
        return ExternalReport(engine, findings)

    async def _request_scan(self, repository: str, digest: str, media_type: str) -> str:
        registry = {"url": self._scanner.registry_url.rstrip("/")}
        if self._scanner.registry_username:
            registry["authorization"] = f"Basic {self._login}"
        artifact = {"repository": repository, "digest": digest, "mime_type": media_type}
        body = msgspec.json.encode({"registry": registry, "artifact": artifact})

        response = await self._send("scan", "application/vnd.scanner.adapter.scan.response+json; version=1.0", body)
        return self._decode(response, 202, _Accepted, "scan").id

    async def _wait_for_report(self, scan_id: str, report_type: str) -> OutboundResponse:
        path = f"scan/{quote(scan_id, safe='')}/report"
        while True:
            response = await self._send(path, report_type)
            if response.status != 302:  # The adapter API uses this status for a report that is not ready.
                return response

            refresh_after = response.headers.get("Refresh-After", "")[:9]
            requested_seconds = int(refresh_after) if refresh_after.isdecimal() else 0
            await asyncio.sleep(min(max(requested_seconds, MIN_POLL_SECONDS), MAX_POLL_SECONDS))

    async def _send(self, path: str, accept: str, body: bytes | None = None) -> OutboundResponse:
        headers = {"Accept": accept}
        if self._scanner.authorization:
            headers["Authorization"] = self._scanner.authorization
        if body:
            headers["Content-Type"] = "application/vnd.scanner.adapter.scan.request+json; version=1.0"

        return await self._outbound.request(
            "POST" if body else "GET",
            f"{self._scanner.url.rstrip('/')}/api/v1/{path}",
            seconds=self._scanner.timeout_seconds,
            headers=headers,
            body=body,
            max_bytes=MAX_REPORT_BYTES if accept in REPORT_TYPES else MAX_RESPONSE_BYTES,
        )

    def _decode[T](self, response: OutboundResponse, status: int, kind: type[T], request: str) -> T:
        if response.status != status:
            reason = f"the scanner returned status {response.status} for the {request} request"
            with suppress(*DECODE_ERRORS, KeyError):
                error = msgspec.json.decode(response.body[:MAX_RESPONSE_BYTES], type=dict[str, _Identity])["error"]
                reason += f": {self._redact(error.message)}"
            raise InspectionFailed(reason)
        try:
            return msgspec.json.decode(response.body, type=kind)
        except DECODE_ERRORS as error:
            raise InspectionFailed(f"the scanner's {request} response is invalid: {self._redact(str(error))}") from None

    def _read_findings(self, response: OutboundResponse, digest: str) -> tuple[ExternalFinding, ...]:
        too_large = InspectionFailed("the scanner's report has too many findings to store")
        if response.body.count(b"{") > MAX_REPORT_OBJECTS:
            raise too_large

        report = self._decode(response, 200, _Report, "report")
        other = report.artifact.digest
        if other != digest:
            raise InspectionFailed(f"the scanner's report is about {self._redact(other)!r}, not {digest}")

        findings = tuple(dict.fromkeys(map(_to_finding, report.vulnerabilities or ())))
        # The caller adds times, and drops the summaries if necessary. Dropping findings could admit a bad image.
        sizes = (len(msgspec.msgpack.encode(finding)) - len(finding.summary.encode()) + 20 for finding in findings)
        if sum(sizes) > MAX_BODY_BYTES:
            raise too_large
        return findings

    def _redact(self, text: str) -> str:
        for secret in self._secrets:
            text = text.replace(secret, "[secret]")
        return _shorten(text)


def _choose_report_type(metadata: _Metadata, media_type: str) -> str:
    offered: set[str] = set()
    for capability in metadata.capabilities:
        if media_type in capability.consumes_mime_types:
            offered.update(name.replace(" ", "") for name in capability.produces_mime_types)

    for report_type in REPORT_TYPES:
        if report_type.replace(" ", "") in offered:
            return report_type
    raise InspectionFailed(f"the scanner offers no vulnerability report for manifests of type {media_type}")


def _to_finding(vulnerability: _Vulnerability) -> ExternalFinding:
    cvss = vulnerability.preferred_cvss or _Score()
    valid_scores = [score for score in (cvss.score_v3, cvss.score_v2) if score and 0 < score <= 10]
    return ExternalFinding(
        id=_shorten(vulnerability.id),
        package=_shorten(vulnerability.package),
        version=_shorten(vulnerability.version),
        severity=_SEVERITIES.get((vulnerability.severity or "").lower(), "unknown"),
        fixed_in=_shorten(vulnerability.fix_version),
        summary=_shorten(vulnerability.description),
        score=valid_scores[0] if valid_scores else None,
    )


def _shorten(text: str | None) -> str:
    return printable(text or "", MAX_TEXT_CHARACTERS)
