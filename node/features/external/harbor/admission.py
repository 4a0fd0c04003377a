"""The conversion of the settings with which Harbor refuses pulls. The result may refuse more, but never less."""

from __future__ import annotations

from typing import Any

from consensus.model.projects import repositories_of
from node.features.external.harbor.draft import Draft
from node.features.external.harbor.model import HarborProject
from node.features.security.scanning.signatures import ADMISSION_KIND

# Harbor accepts a signature by anyone, so it has no signers to convert. No certificate has this issuer.
NO_SIGNERS = {"keyless": [{"issuer": "https://replace-this.invalid", "identity": "nobody"}]}

_SIGNATURE_POLICIES = {"enable_content_trust_cosign": "harbor-cosign", "enable_content_trust": "harbor-notation"}


def add_admission_policies(draft: Draft, project: HarborProject, target: str) -> None:
    """Add the policies of a project whose name in Meridian is `target`. Raises Unconvertible."""
    scope = {"repositories": [repositories_of(target)]}
    policies: list[tuple[str, dict[str, Any]]] = []
    if project.is_set("prevent_vul"):
        severity = project.metadata.get("severity", "").lower()
        rule = {"deny_severity": severity if severity in ("medium", "high", "critical") else "low"}
        policies.append(("harbor-vulnerabilities", scope | {"vulnerabilities": rule}))
        name = draft.free_name(ADMISSION_KIND, "harbor-vulnerabilities", target)
        reason = (
            f"the policy {name} also REFUSES the images in {target} that Meridian has not scanned or "
            "cannot judge, such as charts. Load advisories before you apply it"
        )
        draft.omit(project.name, "prevent_vul", reason)

    for setting, wanted in _SIGNATURE_POLICIES.items():
        if not project.is_set(setting):
            continue
        name = draft.free_name(ADMISSION_KIND, wanted, target)
        earlier = draft.imported_spec(ADMISSION_KIND, name, target)
        policies.append((wanted, earlier or scope | {"require_signature": NO_SIGNERS}))
        reason = f"Harbor knows no signers, so the policy {name} REFUSES all images in {target} until it lists yours"
        draft.omit(project.name, setting, reason)

    draft.add_all(ADMISSION_KIND, policies, target)
