"""A small scenario for the tests of the CLI and the console: a signed, vulnerable image and a harmless one."""

from __future__ import annotations

from consensus.system import clock
from node.telemetry.logs import timestamp
from tests.support.management import document
from tests.support.security.advisories import osv_record
from tests.support.security.images import python_image, referrer
from tests.support.security.node import ScanningNode
from tests.support.security.signing import SigningKey
from tests.support.waiting import until

TEAM = {"repositories": ["team/**"]}
SOURCE, BUILDER, REVISION = "https://git.example.com/app", "https://ci.example.com", "5" * 40
MARKUP = "<xss>"  # The fields that a feed or a signer chooses contain this.


async def set_up_shop(node: ScanningNode) -> None:
    """Push team/app:bad, with a critical, a low and a suppressed finding, and team/app:good. A policy blocks `bad`."""
    key, bad = SigningKey(), python_image(jinja="1.0")
    exception = {"vulnerabilities": ["CVE-2024-3"], "owner": "shop", "reason": "unused", **TEAM}
    policy = {"vulnerabilities": {}, **TEAM}
    signed = {"require_signature": {"public_keys": [key.public_pem]}, "repositories": ["prod/**"]}
    await node.api.apply(
        document("VulnerabilityException", "unused", {"expires": "2099-01-01T00:00:00Z", **exception}),
        document("AdmissionPolicy", "safe", policy),
        document("AdmissionPolicy", "signed", signed),
    )
    yesterday = timestamp(clock.cluster_ms() - 86_400_000)  # Advisories of that age are not stale.
    await node.advise(
        osv_record("CVE-2024-1", "PyPI", "jinja", fixed="1.1", severity="low"),
        osv_record("CVE-2024-2", "PyPI", "jinja", fixed="1.2", severity="critical", summary=MARKUP),
        osv_record("CVE-2024-3", "PyPI", "jinja", severity="high", modified=yesterday),
    )
    await node.push("team/app", bad, "bad")
    await node.push("team/app", python_image(click="8.0"), "good")
    source = {"uri": SOURCE, "digest": {"sha1": REVISION}}
    predicate = {"builder": {"id": BUILDER + MARKUP}, "invocation": {"configSource": source}}
    provenance = key.bundle_attestation(bad.digest, "https://slsa.dev/provenance/v0.2", predicate)
    await node.push("team/app", referrer(bad, provenance))
    for tag in ("bad", "good"):
        await node.report("team/app", tag)

    async def is_verified() -> bool:
        return bool((await node.api.get("/admissions/team/app", reference="bad"))["verified"])

    await until(is_verified)
