"""A client for Harbor's scanner adapter API, version 1 (https://github.com/goharbor/pluggable-scanner-spec)."""

from __future__ import annotations

import asyncio
import base64
from contextlib import suppress
from typing import Annotated, TypeVar
from urllib.parse import quote

import msgspec
from msgspec import Meta, Struct

from consensus.errors import DECODE_ERRORS
from consensus.state.scans.commands import MAX_BODY_BYTES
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
MIN_POLL_SECONDS = 1.0
MAX_POLL_SECONDS = 30.0

T = TypeVar("T")
_SEVERITIES: dict[str, Severity] = {"negligible": "low", **{each: each for each in SEVERITIES}}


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


class _AdapterClient:
    def __init__(self, config: Config, scanner: ExternalScanner) -> None:
        self._outbound = Outbound(config)
        self._scanner = scanner
        self._login = base64.b64encode(f"{scanner.registry_username}:{scanner.registry_password}".encode()).decode()
        password = scanner.registry_password
        self._secrets = [*filter(None, (password and self._login, password, scanner.authorization.split(" ", 1)[-1]))]

    async def scan(self, repository: str, digest: str, media_type: str) -> ExternalReport:
        response = await self._send("metadata", "application/vnd.scanner.adapter.metadata+json; version=1.0")
        metadata = self._decode(response, 200, _Metadata, "metadata")
        usable = (each for each in metadata.capabilities if media_type in each.consumes_mime_types)
        offered = {name.replace(" ", "") for each in usable for name in each.produces_mime_types}
        if not (accept := next((each for each in REPORT_TYPES if each.replace(" ", "") in offered), "")):
            raise InspectionFailed(f"the scanner offers no vulnerability report for manifests of type {media_type}")
        registry = {"url": self._scanner.registry_url.rstrip("/")}
        if self._scanner.registry_username:
            registry["authorization"] = f"Basic {self._login}"
        artifact = {"repository": repository, "digest": digest, "mime_type": media_type}
        body = msgspec.json.encode({"registry": registry, "artifact": artifact})
        response = await self._send("scan", "application/vnd.scanner.adapter.scan.response+json; version=1.0", body)
        path = f"scan/{quote(self._decode(response, 202, _Accepted, 'scan').id, safe='')}/report"
        while (response := await self._send(path, accept)).status == 302:
            delay = response.headers.get("Refresh-After", "")[:9]
            await asyncio.sleep(min(max(int(delay) if delay.isdecimal() else 0, MIN_POLL_SECONDS), MAX_POLL_SECONDS))
        findings = await asyncio.to_thread(self._read_findings, response, digest)
        return ExternalReport(self._redact(f"{metadata.scanner.name} {metadata.scanner.version}"), findings)

    async def _send(self, path: str, accept: str, body: bytes | None = None) -> OutboundResponse:
        scanner = self._scanner
        method = "POST" if body else "GET"
        headers = {"Accept": accept, **({"Authorization": scanner.authorization} if scanner.authorization else {})}
        if body:
            headers["Content-Type"] = "application/vnd.scanner.adapter.scan.request+json; version=1.0"
        url = f"{scanner.url.rstrip('/')}/api/v1/{path}"
        seconds = scanner.timeout_seconds
        limit = MAX_REPORT_BYTES if accept in REPORT_TYPES else MAX_RESPONSE_BYTES
        return await self._outbound.request(method, url, seconds=seconds, headers=headers, body=body, max_bytes=limit)

    def _decode(self, response: OutboundResponse, status: int, kind: type[T], request: str) -> T:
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
        if (other := report.artifact.digest) != digest:
            raise InspectionFailed(f"the scanner's report is about {self._redact(other)!r}, not {digest}")
        findings = tuple(dict.fromkeys(map(_to_finding, report.vulnerabilities or ())))
        # The caller adds times, and drops the summaries if necessary. Dropping findings could admit a bad image.
        sizes = (len(msgspec.msgpack.encode(each)) - len(each.summary.encode()) + 20 for each in findings)
        if sum(sizes) > MAX_BODY_BYTES:
            raise too_large
        return findings

    def _redact(self, text: str) -> str:
        for secret in self._secrets:
            text = text.replace(secret, "[secret]")
        return printable(text, 200)


def _to_finding(item: _Vulnerability) -> ExternalFinding:
    texts = (item.id, item.package, item.version, item.fix_version, item.description)
    name, package, version, fixed_in, summary = (printable(each or "", 200) for each in texts)
    severity = _SEVERITIES.get((item.severity or "").lower(), "unknown")
    scores = item.preferred_cvss or _Score()
    score = next((each for each in (scores.score_v3, scores.score_v2) if each and 0 < each <= 10), None)
    return ExternalFinding(name, package, version, severity, fixed_in, summary, score)
