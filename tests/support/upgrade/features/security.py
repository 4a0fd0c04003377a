"""The security features of release 0.10. Each function sets one up, and returns its check."""

from __future__ import annotations

import json

from chaos.harness import oci
from chaos.harness.images import IMAGE_MANIFEST
from node.features.security.scanning.adapter import REPORT_TYPES
from tests.support.distribution.origin import new_image
from tests.support.distribution.servers import QuietHandler, serving
from tests.support.security import remote
from tests.support.security.advisories import osv_record, osv_zip
from tests.support.security.images import Pushable, python_image, referrer, tag_attachment
from tests.support.security.signing import SigningKey
from tests.support.upgrade.deployment import FAR_FUTURE, Check, Deployment, Stage, eventually

PROVENANCE = "https://slsa.dev/provenance/v1"
ADAPTER_TOKEN = "Bearer adapter-secret"
VEX = {
    "@context": "https://openvex.dev/ns/v0.2.0",
    "timestamp": "2026-01-01T00:00:00Z",
    "statements": [
        {
            "vulnerability": {"name": "PYSEC-jinja2"},
            "products": [{"@id": "pkg:pypi/jinja2@1.0"}],
            "status": "not_affected",
            "justification": "vulnerable_code_not_in_execute_path",
        }
    ],
}


class ScannerAdapter(QuietHandler):
    """Harbor's scanner adapter API. It requires ADAPTER_TOKEN, and finds EXTERNAL-1 in every image."""

    def do_POST(self) -> None:
        digest = json.loads(self.read_body())["artifact"]["digest"]
        status = 202 if self.headers["Authorization"] == ADAPTER_TOKEN else 401
        self.respond(status, json.dumps({"id": digest.removeprefix("sha256:")}).encode())

    def do_GET(self) -> None:
        if self.path.endswith("/metadata"):
            capability = {"consumes_mime_types": [IMAGE_MANIFEST], "produces_mime_types": REPORT_TYPES}
            self.respond(200, json.dumps({"scanner": {"name": "Test"}, "capabilities": [capability]}).encode())
            return
        finding = {"id": "EXTERNAL-1", "package": "other", "version": "1", "severity": "Low"}
        artifact = {"digest": f"sha256:{self.path.split('/')[-2]}"}
        self.respond(200, json.dumps({"artifact": artifact, "vulnerabilities": [finding]}).encode())


def verdict(deployment: Deployment, repository: str, reference: str) -> str:
    """Wait for scans and verifications, and return the reason for refusing an image, or ""."""
    with deployment.client() as client:
        return remote.final_refusal(client, repository, reference)


def advisories(deployment: Deployment) -> Check:
    records = [osv_record(f"PYSEC-{name}", "PyPI", name, severity="critical") for name in ("flask", "jinja2", "yarl")]
    feed = osv_zip(deployment.directory / "feed.zip", *records)

    class FeedServer(QuietHandler):
        def do_GET(self) -> None:
            self.respond(200, feed.read_bytes())

    address = deployment.stack.enter_context(serving(FeedServer))
    deployment.apply("AdvisorySource", "pypi", url=f"http://{address}/all.zip")
    deployment.push("scanned/watched", "v1", python_image(watched="1.0"))

    def is_found(advisory: str) -> bool:
        return bool(deployment.call("GET", "/search/contents", vulnerability=advisory)["items"])

    def check() -> None:
        advisory = f"PYSEC-{deployment.stage}"
        records.append(osv_record(advisory, "PyPI", "watched", severity="low"))
        osv_zip(feed, *records)
        deployment.apply("AdvisorySource", "pypi", url=f"http://{address}/{deployment.stage}/all.zip")
        eventually(lambda: is_found(advisory))

    return check


def scanning(deployment: Deployment) -> Check:
    scope = {"repositories": ["scanned/**"]}
    url = f"http://{deployment.stack.enter_context(serving(ScannerAdapter))}"
    deployment.apply("ScanPolicy", "default", **scope, store_sbom=True, use_syft=False)
    deployment.apply("ExternalScanner", "other", **scope, url=url, registry_url=url, authorization=ADAPTER_TOKEN)
    deployment.apply("VexSource", "vendor", **scope, document=json.dumps(VEX))
    accepted_risk = {"vulnerabilities": ["PYSEC-yarl"], "owner": "bob", "reason": "unused", "expires": FAR_FUTURE}
    deployment.apply("VulnerabilityException", "yarl", **scope, **accepted_risk)
    deployment.apply("AdmissionPolicy", "scanned", **scope, vulnerabilities={})

    accepted = deployment.push("scanned/app", "accepted", python_image(jinja2="1.0", yarl="1.0"))
    deployment.push("scanned/app", "vulnerable", python_image(flask="1.0"))
    eventually(lambda: "PYSEC-flask" in verdict(deployment, "scanned/app", "vulnerable"))
    eventually(lambda: not verdict(deployment, "scanned/app", "accepted"))
    deployment.always_refuse(oci.get_manifest("scanned/app", "vulnerable"), "PYSEC-flask")

    def findings(tag: str) -> set[str]:
        return {finding["id"] for finding in deployment.call("GET", "/scans/scanned/app", reference=tag)["findings"]}

    def check() -> None:
        deployment.assert_served("scanned/app", "accepted", accepted)
        deployment.push("scanned/app", deployment.stage, python_image(flask=f"2.{list(Stage).index(deployment.stage)}"))
        eventually(lambda: findings(deployment.stage) == {"PYSEC-flask", "EXTERNAL-1"})
        for client in deployment.clients():
            assert "PYSEC-flask" in remote.final_refusal(client, "scanned/app", deployment.stage)

    return check


def admission(deployment: Deployment) -> Check:
    key = SigningKey()
    signers = {"public_keys": [key.public_pem]}
    blocked = new_image()
    rules = {"require_signature": signers, "require_provenance": signers, "blocked_digests": [blocked.digest]}
    deployment.apply("AdmissionPolicy", "signed", repositories=["signed/**"], **rules)
    deployment.apply(
        "AdmissionPolicy", "origin", repositories=["origin/**"], expression="image.pushed_by == 'user:bob'"
    )

    def push_signed(tag: str, image: Pushable) -> Pushable:
        predicate = {"buildDefinition": {}, "runDetails": {"builder": {"id": "https://ci.example.com"}}}
        deployment.push("signed/app", tag, image)
        deployment.push("signed/app", image=tag_attachment(image, key.tag_signature(image.digest)))
        deployment.push(
            "signed/app", image=referrer(image, key.bundle_attestation(image.digest, PROVENANCE, predicate))
        )
        return image

    old_image = push_signed("old", new_image())
    push_signed("blocked", blocked)
    deployment.push("signed/app", "unsigned")
    deployment.push("origin/app", "v1")
    assert not verdict(deployment, "signed/app", "old")
    deployment.always_refuse(oci.get_manifest("signed/app", "blocked"), "is blocked")
    deployment.always_refuse(oci.get_manifest("signed/app", "unsigned"), "not signed")
    deployment.always_refuse(oci.get_manifest("origin/app", "v1"), "expression")

    def check() -> None:
        deployment.assert_served("signed/app", "old", old_image)
        image = push_signed(deployment.stage, new_image())
        for client in deployment.clients():
            assert not remote.final_refusal(client, "signed/app", deployment.stage)
            assert not remote.final_refusal(client, "signed/app", f"{image.digest.replace(':', '-')}.sig")

    return check


FEATURES = (advisories, scanning, admission)
