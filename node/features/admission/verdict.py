"""The decision whether an image meets admission policies. It is a function of the state and the time."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from datetime import datetime
from functools import cache, cached_property
from typing import Any, Literal, NamedTuple

import msgspec

from consensus.model import globs
from consensus.model.names import Digest, RepositoryName
from consensus.state.scans.commands import Job
from consensus.state.view import ReadTxn
from node.errors import TooLarge
from node.features.admission.expression import SIGNATURE_FIELDS, ExpressionFailed, evaluate
from node.features.admission.kind import AdmissionPolicy, ProvenanceRule, VulnerabilityRule
from node.features.scanning.exceptions import parse_package
from node.features.scanning.kinds import Signers
from node.features.scanning.manifests import ManifestReader
from node.features.scanning.report import ReportBuilder, ScanFinding, ScanReport
from node.features.scanning.settings import ScanSettings
from node.features.scanning.signatures import ImageClaims, read_claims
from node.inspection.model import SEVERITIES, Claim
from node.schemas.replication import Schema

NEVER_MS = 1 << 62
AGE_STEP_MS = 60_000  # How long the verdict of an expression that uses an image's age stays valid.
MAX_NAMED = 3  # Findings in one reason.

_Rule = Literal["blocked_digests", "require_signature", "require_provenance", "vulnerabilities", "expression", "error"]


class PolicyViolation(Schema, frozen=True):
    """A rule that an image breaks. `pending` means that a scan or a verification may still change that."""

    policy: str
    mode: Literal["enforce", "warn"]
    rule: _Rule
    reason: str
    pending: bool


class Verdict(NamedTuple):
    """The violations of an image, the jobs whose results are missing, and the time at which the verdict expires."""

    violations: tuple[PolicyViolation, ...] = ()
    missing: tuple[Job, ...] = ()
    expires_ms: int = NEVER_MS

    @property
    def enforced(self) -> list[PolicyViolation]:
        """The violations that refuse the image."""
        return [each for each in self.violations if each.mode == "enforce"]


class Criteria(NamedTuple):
    """The policies to check by name, and the other settings. `target` is set for a promotion into that repository."""

    policies: Mapping[str, AdmissionPolicy]
    settings: ScanSettings
    now_ms: int
    target: str = ""


def decide(criteria: Criteria, repository: RepositoryName, digest: Digest, txn: ReadTxn) -> Verdict:
    """Check a manifest of a repository against the policies, whether or not they select that repository."""
    facts, violations = _Facts(ManifestReader(txn, repository), digest, criteria), []
    for name, policy in criteria.policies.items():
        try:
            broken = [*facts.check(policy)]
        except TooLarge as error:
            broken = [("error", str(error), False)]
        note = f" ({policy.message})" if policy.message else ""
        violations += [PolicyViolation(name, policy.mode, rule, why + note, waits) for rule, why, waits in broken]
    return Verdict(tuple(violations), tuple(facts.missing), facts.expires_ms)


def needs_scan(policy: AdmissionPolicy) -> bool:
    """Return whether the policy's verdicts depend on scans."""
    return bool(policy.vulnerabilities or re.search(r"\bscan\b", policy.expression))


class _Facts:
    """The facts about one manifest. Each fact is read when the first rule needs it."""

    def __init__(self, reader: ManifestReader, digest: Digest, criteria: Criteria) -> None:
        self._reader, self._digest, self._criteria = reader, digest, criteria
        self.missing, self.expires_ms = dict[Job, None](), NEVER_MS
        self._claims_of = cache(self._read_claims)

    def check(self, policy: AdmissionPolicy) -> Iterator[tuple[_Rule, str, bool]]:
        """Yield each broken rule, its reason and whether it is pending."""
        reader, digest = self._reader, self._digest
        if not (parts := reader.with_descendants(digest)):
            yield "error", "it has just been deleted", False
            return
        if self._criteria.target not in ("", reader.repository.value):
            reader.limit_to(digest)
        if policy.blocked_digests:
            relatives = {*map(str, reader.with_relatives(digest)), *self._absent}
            for each in sorted(relatives.intersection(policy.blocked_digests))[:1]:
                yield "blocked_digests", f"the digest {each} is blocked", False
        if {each.kind for each in parts} - {"index"} == {"attachment"} and not self._absent:
            return  # Clients must be able to read signatures and SBOMs, which cannot be run.
        if policy.require_signature and (reason := self._check_signature(policy.require_signature)):
            yield "require_signature", reason, bool(self._claims.pending)
        if (rule := policy.require_provenance) and (reason := self._check_provenance(rule, self._claims)):
            platforms = [self._claims_of(each.digest) for each in reader.leaves(digest)]
            if not platforms or self._absent or any(self._check_provenance(rule, each) for each in platforms):
                yield "require_provenance", reason, any(each.pending for each in (self._claims, *platforms))
        if policy.vulnerabilities:
            for reason in self._check_vulnerabilities(policy.vulnerabilities):
                yield "vulnerabilities", reason, self._is_scan_pending
        if policy.expression and (reason := self._check_expression(policy)):
            waits_for_signatures = "signatures" in policy.expression and bool(self._claims.pending)
            yield "expression", reason, waits_for_signatures or (needs_scan(policy) and self._is_scan_pending)

    @cached_property
    def _absent(self) -> list[str]:
        return self._reader.absent_entries(self._digest)

    @cached_property
    def _claims(self) -> ImageClaims:
        return self._claims_of(self._digest)

    @cached_property
    def _builder(self) -> ReportBuilder:
        criteria = self._criteria
        builder = ReportBuilder(self._reader, self._digest, criteria.settings, criteria.now_ms, criteria.target)
        self.missing |= builder.missing
        self._expire_at(builder.expires_ms)
        return builder

    @cached_property
    def _report(self) -> ScanReport:
        return self._builder.build()

    @property
    def _is_scan_pending(self) -> bool:
        return self._report.status == "pending" or self._builder.awaits_statements

    def _read_claims(self, digest: Digest) -> ImageClaims:
        found = read_claims(self._reader, digest, self._criteria.settings.trust.fingerprint, self._criteria.now_ms)
        self.missing |= dict.fromkeys(found.pending)
        for claim in found.claims:
            self._expire_at(claim.expires_ms)
        return found

    def _expire_at(self, time_ms: int | None) -> None:
        self.expires_ms = min(self.expires_ms, time_ms or NEVER_MS)

    def _check_signature(self, signers: Signers) -> str:
        found = self._claims
        if any(each.type == "signature" for each in found.by(signers)):
            return ""
        if found.pending:
            return "its signatures are still being verified"
        if found.by(signers):
            return "it has an attestation from a trusted signer, but no signature"
        if found.claims or found.rejected:
            return "it has no valid signature from a trusted signer" + "".join(f": {e}" for e in found.rejected[:1])
        return "it is not signed"

    def _check_provenance(self, rule: ProvenanceRule, found: ImageClaims) -> str:
        reasons = [_mismatch(rule, each) for each in found.by(rule) if each.type == "provenance"]
        if "" in reasons:
            return ""
        if found.pending:
            return "its attestations are still being verified"
        return reasons[0] if reasons else "it has no SLSA provenance from a trusted signer"

    def _check_vulnerabilities(self, rule: VulnerabilityRule) -> Iterator[str]:
        report = self._report
        if report.status == "failed":
            yield f"its scan failed: {report.reason}"
        elif report.status == "pending" and rule.unscanned == "deny":
            yield "it has not been scanned yet"
        if blocking := [each for each in report.findings if self._blocks(rule, each)]:
            named = ", ".join(map(_describe, blocking[:MAX_NAMED]))
            more = f" and {len(blocking) - MAX_NAMED} more" if len(blocking) > MAX_NAMED else ""
            yield f"it has vulnerabilities that the policy does not allow: {named}{more}"
        if report.not_covered and rule.not_covered == "deny":
            yield f"the scan does not cover all of it: {report.not_covered[0]}"

    def _blocks(self, rule: VulnerabilityRule, finding: ScanFinding) -> bool:
        is_severe = SEVERITIES.index(finding.severity) >= SEVERITIES.index(rule.deny_severity)
        if not (rule.unknown_severity == "deny" if finding.severity == "unknown" else is_severe):
            return False
        if rule.only_fixable and not finding.fixed_in:
            return False
        if finding.found and rule.grace_period_seconds and self._criteria.target in ("", self._reader.repository.value):
            ends_ms = int(1000 * (datetime.fromisoformat(finding.found).timestamp() + rule.grace_period_seconds))
            if self._criteria.now_ms < ends_ms:
                self._expire_at(ends_ms)
                return False
        return True

    def _check_expression(self, policy: AdmissionPolicy) -> str:
        variables = {"image": self._image_variable(policy)}
        if "signatures" in policy.expression:
            groups = filter(None, (policy.require_signature, policy.require_provenance))
            claims = dict.fromkeys(each for group in groups for each in self._claims.by(group))
            variables["signatures"] = [{name: getattr(each, name) for name in SIGNATURE_FIELDS} for each in claims]
        if re.search(r"\bscan\b", policy.expression):
            if (status := self._report.status) != "completed":
                return (
                    "it has not been scanned yet" if status == "pending" else f"its scan failed: {self._report.reason}"
                )
            variables["scan"] = self._scan_variable()
        try:
            return "" if evaluate(policy.expression, variables) else "the policy's expression is false"
        except ExpressionFailed as error:
            return f"the policy's expression cannot be evaluated: {error}"

    def _image_variable(self, policy: AdmissionPolicy) -> Any:
        manifest, now_ms = self._reader.get(self._digest), self._criteria.now_ms
        assert manifest
        if "age_seconds" in policy.expression:
            self._expire_at(now_ms + AGE_STEP_MS)
        return {
            "repository": self._criteria.target or self._reader.repository.value,
            "digest": str(self._digest),
            "type": manifest.kind,
            "media_type": manifest.media_type,
            "annotations": manifest.annotations,
            "pushed_by": manifest.pushed_by,
            "age_seconds": max(0, now_ms - manifest.pushed_ms) // 1000,
        }

    def _scan_variable(self) -> Any:
        report = self._report
        findings = [
            msgspec.structs.asdict(e) | {"score": e.score or 0.0, "epss": e.epss or 0.0} for e in report.findings
        ]
        return {
            "os": report.os,
            "packages": [each._asdict() for each in sorted({*map(parse_package, self._builder.packages)})],
            "findings": [each | {key: [*each[key]] for key in ("aliases", "scanners")} for each in findings],
            "not_covered": [*report.not_covered],
        }


def _mismatch(rule: ProvenanceRule, claim: Claim) -> str:
    if rule.builders and not globs.matches(rule.builders, claim.builder):
        return f"its provenance names the builder {claim.builder!r}, which the policy does not allow"
    if rule.sources and not globs.matches(rule.sources, claim.source):
        return f"its provenance names the source {claim.source!r}, which the policy does not allow"
    return ""


def _describe(finding: ScanFinding) -> str:
    fix = f", fixed in {finding.fixed_in}" if finding.fixed_in else ""
    severity = "unknown severity" if finding.severity == "unknown" else finding.severity
    return f"{finding.id} in {finding.package} {finding.version} ({severity}{fix})"
