"""Tests the client for Harbor's scanner adapter API against an adapter whose responses each test chooses."""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import test_utils, web

from node.config.schema import Config, OutboundConfig
from node.features.security.inspection.sandbox import InspectionFailed
from node.features.security.scanning import adapter
from node.features.security.scanning.kinds import ExternalScanner
from node.features.security.scanning.results import ExternalFinding, ExternalReport
from tests.support.sleeps import replace_sleep

LOOPBACK = Config(outbound=OutboundConfig(allowed_networks=("127.0.0.0/8",)))
IMAGE, DIGEST = "application/vnd.oci.image.manifest.v1+json", "sha256:" + "a" * 64
PASSWORD, TOKEN = "registry-password", "adapter-token"
LOGIN = base64.b64encode(f"robot:trivy:{PASSWORD}".encode()).decode()
Reply = tuple[int, object]  # A status, and bytes or a JSON value.


def metadata(consumes: str = IMAGE, *produces: str) -> Reply:
    capability = {"consumes_mime_types": [consumes], "produces_mime_types": produces or adapter.REPORT_TYPES[::-1]}
    return 200, {"scanner": {"name": "Trivy", "version": "0.70"}, "capabilities": [capability]}


def report(*vulnerabilities: object, digest: str = DIGEST) -> Reply:
    return 200, {"artifact": {"digest": digest}, "vulnerabilities": vulnerabilities or None}


class ScriptedAdapter:
    """An adapter that returns the replies for the last segment of a path in turn, and repeats the last."""

    def __init__(self) -> None:
        self.url, self.refresh_after = "", "0"
        self.replies: dict[str, list[Reply]] = {"metadata": [metadata()], "report": [report()]}
        self.replies["scan"] = [(202, {"id": "7"})]
        self.requests: list[tuple[str, dict[str, str], bytes]] = []

    async def handle(self, request: web.BaseRequest) -> web.Response:
        self.requests.append((f"{request.method} {request.raw_path}", dict(request.headers), await request.read()))
        replies = self.replies[request.path.rpartition("/")[2]]
        status, body = replies.pop(0) if len(replies) > 1 else replies[0]
        content = body if isinstance(body, bytes) else json.dumps(body).encode()
        headers = {"Location": "/elsewhere", "refresh-after": self.refresh_after}
        return web.Response(status=status, body=content, headers=headers)

    async def scan(self, config: Config = LOOPBACK, **changes: Any) -> ExternalReport:
        fields: dict[str, Any] = {"url": self.url, "registry_url": "https://registry.example.com/"}
        fields |= {
            "authorization": f"Bearer {TOKEN}",
            "registry_username": "robot:trivy",
            "registry_password": PASSWORD,
        }
        scanner = ExternalScanner(repositories=("**",), **fields | changes)
        return await adapter.scan_externally(config, scanner, "team/app", DIGEST, IMAGE)


@pytest.fixture
async def server(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ScriptedAdapter]:
    monkeypatch.setattr(adapter, "MIN_POLL_SECONDS", 0.001)
    scripted = ScriptedAdapter()
    async with test_utils.RawTestServer(scripted.handle) as running:
        scripted.url = str(running.make_url("/"))
        yield scripted


async def test_a_scan_follows_the_protocol(server: ScriptedAdapter) -> None:
    item = {"id": "CVE-1", "package": "django", "version": "3.2", "fix_version": "3.2.1", "severity": "High"}
    item |= {"description": "SQL injection"}
    server.replies["report"] = [(302, b""), (302, b""), report({**item, "preferred_cvss": {"score_v3": 7.5}})]
    finding = ExternalFinding("CVE-1", "django", "3.2", "high", "3.2.1", "SQL injection", 7.5)
    assert await server.scan() == ExternalReport("Trivy 0.70", (finding,))
    lines, headers, bodies = zip(*server.requests, strict=True)
    assert lines == ("GET /api/v1/metadata", "POST /api/v1/scan", *["GET /api/v1/scan/7/report"] * 3)
    assert {each["Authorization"] for each in headers} == {f"Bearer {TOKEN}"}
    assert headers[1]["Content-Type"] == "application/vnd.scanner.adapter.scan.request+json; version=1.0"
    assert headers[-1]["Accept"] == "application/vnd.security.vulnerability.report; version=1.1"
    assert json.loads(bodies[1]) == {
        "registry": {"url": "https://registry.example.com", "authorization": f"Basic {LOGIN}"},
        "artifact": {"repository": "team/app", "digest": DIGEST, "mime_type": IMAGE},
    }


async def test_an_older_adapter_without_credentials(server: ScriptedAdapter) -> None:
    server.replies["metadata"] = [metadata(IMAGE, adapter.REPORT_TYPES[1].replace(" ", ""))]
    assert await server.scan(authorization="", registry_username="", registry_password="") == ExternalReport(
        "Trivy 0.70"
    )
    assert server.requests[-1][1]["Accept"] == adapter.REPORT_TYPES[1]
    assert "authorization" not in str(server.requests).lower()


async def test_odd_findings_are_normalized(server: ScriptedAdapter) -> None:
    odd = {"id": "A\x1b[2J", "package": "p" * 9000, "severity": "Apocalyptic", "preferred_cvss": {"score_v3": 1e300}}
    minor = {"id": "B", "severity": "Negligible", "description": None, "preferred_cvss": {"score_v2": 2}}
    server.replies["report"] = [report(odd, minor, odd)]
    expected = (ExternalFinding("A [2J", "p" * 200, ""), ExternalFinding("B", "", "", "low", score=2))
    assert (await server.scan()).findings == expected


async def test_the_scan_id_stays_within_its_path_segment(server: ScriptedAdapter) -> None:
    server.replies["scan"] = [(202, {"id": "../../admin?x=#"})]
    await server.scan()
    assert server.requests[-1][0] == "GET /api/v1/scan/..%2F..%2Fadmin%3Fx=%23/report"


ECHO = {"error": {"message": f"bad login\n{LOGIN} {PASSWORD} {TOKEN} {'x' * 5000}"}}
FAILURES: dict[str, tuple[str, Reply, str]] = {
    "unauthorized": ("metadata", (401, b"<html>"), "status 401 for the metadata request$"),
    "redirect": ("metadata", (302, b""), "status 302 for the metadata request"),
    "other manifests": ("metadata", metadata("application/x-other"), "no vulnerability report for manifests of type"),
    "only SBOMs": ("metadata", metadata(IMAGE, "application/spdx+json"), "no vulnerability report"),
    "large metadata": ("metadata", (200, b" " * 70_000), "larger than 65536 bytes"),
    "no id": ("scan", (202, {"id": ""}), "scan response is invalid"),
    "echoed secrets": ("scan", (422, ECHO), r"422 for the scan request: bad login \[secret\] \[secret\] \[secret\] x"),
    "forgotten": ("report", (404, {}), "status 404 for the report request$"),
    "other digest": ("report", report(digest="sha256:bb"), f"about 'sha256:bb', not {DIGEST}"),
    "no artifact": ("report", (200, {}), "missing required field `artifact`"),
    "not UTF-8": ("report", (200, b'{"artifact": {"digest": "\xff"}}'), "report response is invalid"),
    "deep": ("report", (200, b'{"x":' + b"[" * 100_000), "report response is invalid"),
    "no vulnerability id": ("report", report({"package": "a"}), "missing required field `id`"),
    "many objects": ("report", (200, b"{}," * 400_000), "too many findings"),
    "many findings": ("report", report(*({"id": f"{n:0200}"} for n in range(4000))), "too many findings"),
    "large report": ("report", (200, b" " * 2_000_001), "larger than 2000000 bytes"),
}


@pytest.mark.parametrize("name", FAILURES)
async def test_failures_have_short_reasons_without_secrets(
    server: ScriptedAdapter, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(adapter, "MAX_REPORT_BYTES", 2_000_000)
    step, reply, reason = FAILURES[name]
    server.replies[step] = [reply]
    with pytest.raises(InspectionFailed, match=reason) as raised:
        await server.scan()
    text = str(raised.value)
    assert (len(text) < 400, text.isprintable()) == (True, True)
    assert not [secret for secret in (PASSWORD, TOKEN, LOGIN) if secret in text]


async def test_polling_ends_at_the_time_limit(server: ScriptedAdapter) -> None:
    server.replies["report"] = [(302, b"")]
    with pytest.raises(InspectionFailed, match=r"no report within 0\.05 s"):
        await server.scan(timeout_seconds=0.05)


@pytest.mark.parametrize(
    ("header", "seconds"), [("7", 7), ("9" * 5000, 30), ("-1", 0.001), ("nan", 0.001), ("²", 0.001)]
)
async def test_refresh_after_is_followed_within_limits(
    server: ScriptedAdapter, monkeypatch: pytest.MonkeyPatch, header: str, seconds: float
) -> None:
    delays = []

    async def record(delay: float) -> None:
        delays.append(delay)
        await asyncio.sleep(0)

    replace_sleep(monkeypatch, adapter, record)
    server.replies["report"], server.refresh_after = [(302, b""), report()], header
    await server.scan()
    assert [*filter(None, delays)] == [seconds]


async def test_an_address_that_is_not_allowed_is_not_contacted(server: ScriptedAdapter) -> None:
    with pytest.raises(InspectionFailed, match=r"outbound\.allowed_networks"):
        await server.scan(Config())
    assert not server.requests
