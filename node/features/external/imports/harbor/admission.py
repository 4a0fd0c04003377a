"""The conversion of the settings with which Harbor refuses pulls. The result may refuse more, but never less."""

from __future__ import annotations

from datetime import UTC, datetime

from consensus.model.projects import qualified_name
from consensus.system import clock
from node.features.external.imports.harbor.draft import Draft, Unconvertible
from node.features.external.imports.harbor.model import HarborProject
from node.features.external.imports.harbor.settings import ProjectExport
from node.features.security.scanning.kinds import EXCEPTION
from node.features.security.scanning.signatures import ADMISSION_KIND

# Harbor accepts a signature by anyone, so it has no signers to convert. No certificate has this issuer.
NO_SIGNERS = {"keyless": [{"issuer": "https://replace-this.invalid", "identity": "nobody"}]}
MAX_EXCEPTION_IDS = 256
LATEST_EXPIRY = datetime(2100, 1, 1, tzinfo=UTC)  # An exception must expire, but an allowlist need not.

_SIGNATURE_POLICIES = {"enable_content_trust_cosign": "harbor-cosign", "enable_content_trust": "harbor-notation"}
_CONSOLE_LABELS = {
    "enable_content_trust_cosign": "Deployment security: Cosign",
    "enable_content_trust": "Deployment security: Notation",
    "prevent_vul": "Prevent vulnerable images from running",
}


def refusing_settings(project: HarborProject) -> str:
    """Name the settings with which Harbor refuses some of a project's manifests, as its console does, or return ""."""
    return " and ".join(f'"{label}" ({key})' for key, label in _CONSOLE_LABELS.items() if project.is_set(key))


def add_admission_policies(draft: Draft, export: ProjectExport, target: str) -> None:
    """Add the policies of a project whose name in Meridian is `target`. Raises Unconvertible."""
    if export.project.is_set("prevent_vul"):
        _add_vulnerability_policy(draft, export.project, target)
        try:
            _add_exceptions(draft, export, target)
        except Unconvertible as error:
            draft.ask(export.name, "CVE allowlist", error)

    for setting, wanted in _SIGNATURE_POLICIES.items():
        if not export.project.is_set(setting):
            continue
        name = draft.free_name(ADMISSION_KIND, wanted, target)
        stored = draft.stored(ADMISSION_KIND, name, target)
        spec = stored.spec if stored else {"require_signature": NO_SIGNERS}
        draft.add(ADMISSION_KIND, wanted, spec, target)
        if spec.get("require_signature") == NO_SIGNERS:
            command = f"meridian edit {ADMISSION_KIND} {qualified_name(target, name)}"
            text = f"Harbor knows no signers, so Meridian REFUSES all images until you enter yours with `{command}`"
            draft.ask(export.name, setting, text)


def _add_vulnerability_policy(draft: Draft, project: HarborProject, target: str) -> None:
    severity = project.metadata.get("severity", "").lower()
    rule = {"deny_severity": severity if severity in ("medium", "high", "critical") else "low"}
    name = draft.add(ADMISSION_KIND, "harbor-vulnerabilities", {"vulnerabilities": rule}, target)
    if not draft.stored(ADMISSION_KIND, name, target):
        text = (
            f"the policy {name} also REFUSES what Meridian has not scanned or cannot judge. Run `meridian advisories "
            "setup`, or keep Harbor's scanner as an ExternalScanner. With `not_covered: allow`, the policy admits what "
            "the scanner cannot judge"
        )
        draft.ask(project.name, "prevent_vul", text)


def _add_exceptions(draft: Draft, export: ProjectExport, target: str) -> None:
    allowlist = export.allowlist
    expires_seconds = min(allowlist.expires_at or LATEST_EXPIRY.timestamp(), LATEST_EXPIRY.timestamp())
    if 1000 * expires_seconds <= clock.wall_ms():
        return

    expires = datetime.fromtimestamp(expires_seconds, UTC)
    fields = {"owner": "Harbor", "reason": "Harbor's CVE allowlist", "expires": expires}
    ids = sorted({item.cve_id for item in allowlist.items if item.cve_id})
    batches = [ids[start : start + MAX_EXCEPTION_IDS] for start in range(0, len(ids), MAX_EXCEPTION_IDS)]
    specs = [("harbor-allowlist", fields | {"vulnerabilities": batch}) for batch in batches]
    draft.add_all(EXCEPTION.name, specs, target)
