"""Admission on the production HTTP server with authentication: the fast path, and who is exempt."""

from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from chaos.harness.access import binding
from node.features.security.scanning.suppression.products import parse_package
from node.http.cycle import MAX_REASON_CHARACTERS
from node.telemetry.audit import AuditType
from tests.support.access import SecuredNode, advance_wall_clock, headers_of, secured_node
from tests.support.management import document
from tests.support.security.advisories import osv_record
from tests.support.security.images import INDEX, python_image, referrer
from tests.support.security.node import ScanningNode, speed_up
from tests.support.security.signing import SigningKey

KEY, IMAGE = SigningKey(), python_image(flask="1.0")
PATH = "/v2/prod/app/manifests/v1"
SIGNED = {"repositories": ["prod/**"], "require_signature": {"public_keys": [KEY.public_pem]}}


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SecuredNode]:
    speed_up(monkeypatch)
    async with secured_node(tmp_path) as node:
        await ScanningNode(node.admin).push("prod/app", IMAGE, "v1")
        yield node


@pytest.mark.e2e
async def test_fast_path_follows_every_change_to_a_verdict(node: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> None:
    scanning, reader = ScanningNode(node.admin), await node.robot("reader", "reader", "**")
    async with scanning.controllers(), node.real_server() as server:

        async def expect(status: int) -> None:
            assert (await server.send(PATH, reader)).status_code == status  # This one meets what the fast path cached.
            for target in (PATH, PATH.replace("v1", IMAGE.digest)):
                for method in ("GET", "HEAD"):
                    assert (await server.send(target, reader, method)).status_code == status
            if status == 200:  # The fast path is used, unless a controller's write has just outdated the verdict.
                before = server.app_requests
                for _ in range(20):
                    await server.send(PATH, reader)
                assert server.app_requests < before + 10

        await expect(200)
        await node.admin.apply(document("AdmissionPolicy", "signed", SIGNED))
        await expect(403)
        signature = await scanning.push("prod/app", referrer(IMAGE, KEY.bundle_signature(IMAGE.digest)))
        await expect(200)
        await scanning.advise(osv_record("PYSEC-0", "PyPI", "other"))
        await node.admin.apply(document("AdmissionPolicy", "safe", {"repositories": ["**"], "vulnerabilities": {}}))
        await expect(200)
        await scanning.advise(osv_record("PYSEC-1", "PyPI", "flask", severity="critical"))
        await expect(403)
        exception = {"repositories": ["**"], "vulnerabilities": ["PYSEC-1"], "owner": "alice", "reason": "unused"}
        exception["expires"] = (datetime.now(UTC) + timedelta(seconds=600)).isoformat()
        await node.admin.apply(document("VulnerabilityException", "flask", exception))
        await expect(200)
        with monkeypatch.context() as patch:
            advance_wall_clock(patch, 601)
            await expect(403)
        await node.admin.client.delete("/resources/AdmissionPolicy/safe")
        await expect(200)
        await node.admin.node.client.delete(f"/v2/prod/app/manifests/{signature}")
        await expect(403)
    assert any(each.type is AuditType.REQUEST_DENIED and "not signed" in each.fields["detail"] for each in node.audited)


@pytest.mark.parametrize(
    ("role", "repositories", "status"), [("signer", "prod/**", 200), ("signer", "dev/**", 403), ("admin", "**", 403)]
)
async def test_blocked_image_is_served_only_with_pull_unverified(
    node: SecuredNode, role: str, repositories: str, status: int
) -> None:
    await node.admin.apply(
        document("AdmissionPolicy", "signed", SIGNED),
        document("Role", "signer", {"actions": ["pull", "pull-unverified"]}),
        binding("everyone", "authenticated", "reader", "**"),
    )
    credentials = await node.robot("client", role, repositories)
    for headers in (headers_of(credentials), await node.bearer(credentials, "repository:prod/app:pull")):
        response = await node.client.get(PATH, headers=headers | {"user-agent": "cosign/3"})
        assert response.status_code == status
        assert ("warning" in response.headers) == (status == 200)
        assert ("needs the permission pull-unverified" in response.text) == (status == 403)


async def test_refused_head_has_the_reason_in_its_status_line(node: SecuredNode) -> None:
    await node.admin.apply(document("AdmissionPolicy", "signed", SIGNED | {"message": "é" * 200}))
    async with node.real_server() as server:
        response = await server.send(PATH, await node.robot("reader", "reader"), "HEAD")
    line = response.extensions["reason_phrase"]
    assert line.startswith(b"Forbidden (prod/app:v1 is blocked by AdmissionPolicy signed: it is not signed (???")
    assert len(line) == len("Forbidden ()") + MAX_REASON_CHARACTERS


async def test_only_the_existence_check_of_a_push_gets_404(node: SecuredNode) -> None:
    await node.admin.apply(document("AdmissionPolicy", "signed", SIGNED), binding("public", "anonymous", "reader"))
    writer, by_digest = await node.robot("writer", "writer", "**"), PATH.replace("v1", IMAGE.digest)
    pushing, pulling = [await node.bearer(writer, f"repository:prod/app:{each}") for each in ("pull,push", "pull")]
    containerd, oras = {"accept": f"{IMAGE.media_type}, */*"}, {"accept": f"{IMAGE.media_type}, {INDEX}"}
    for method, path, headers, status in (
        ("HEAD", PATH, pushing | containerd, 404),
        ("HEAD", by_digest, pushing | oras, 404),
        ("HEAD", PATH, pushing | oras, 403),
        ("HEAD", by_digest, pushing, 403),
        ("HEAD", PATH, pushing | {"accept": f"{INDEX}, {IMAGE.media_type}, */*"}, 403),
        ("HEAD", by_digest, pulling | oras, 404),
        ("HEAD", by_digest, headers_of(await node.robot("reader", "reader")) | oras, 403),
        ("HEAD", PATH, containerd, 401),
        ("GET", PATH, pushing | containerd, 403),
    ):
        assert (await node.client.request(method, path, headers=headers)).status_code == status, (method, path, headers)


async def test_a_search_does_not_examine_hidden_images(node: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> None:
    scanning = ScanningNode(node.admin)
    async with scanning.controllers():
        await scanning.scan("prod/app", "v1")
    reader = await node.robot("reader", "reader", "dev/**")
    examined = Mock(wraps=parse_package)
    monkeypatch.setattr("node.features.security.scanning.search.api.parse_package", examined)

    for query in ({"package": "flask"}, {"vulnerability": "CVE-2024-1"}):
        assert (await node.call(reader, "GET", "/search/contents", **query)).json()["items"] == []
    assert not examined.called
    assert await node.admin.items("/search/contents", package="flask")
    assert examined.called


async def test_reports_and_searches_need_the_permission_pull(node: SecuredNode) -> None:
    scanning = ScanningNode(node.admin)
    async with scanning.controllers():
        await scanning.push("dev/app", IMAGE, "v1")
        await scanning.scan("prod/app", "v1")
    reader = await node.robot("reader", "reader", "dev/**")
    found = (await node.call(reader, "GET", "/search/contents", package="flask")).json()["items"]
    assert [each["repository"] for each in found] == ["dev/app"]
    assert (await node.call(reader, "GET", "/scans/prod/app", reference="v1")).status_code == 403
    assert (await node.call(reader, "GET", "/scans/dev/app", reference="v1")).status_code == 200
    assert (await node.call(reader, "POST", "/scans/dev/app", reference="v1")).status_code == 403
