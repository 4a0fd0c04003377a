"""The decision whether an image meets admission policies. It is a function of the state and the time."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from functools import cached_property
from typing import Literal, NamedTuple

import msgspec

from consensus.model import globs
from consensus.model.names import Digest, RepositoryName
from consensus.model.projects import NO_PROJECT, split_name
from consensus.state.commands.scans import Job
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from consensus.system.clock import NEVER_MS
from node.errors import TooLarge
from node.features.security.admission.cached_indexes import is_cached_index, is_older_than_policy, was_pulled
from node.features.security.admission.expression import SIGNATURE_FIELDS, ExpressionFailed, evaluate, uses_variable
from node.features.security.admission.kinds import AdmissionPolicy, ImageBlock, ProvenanceRule, VulnerabilityRule
from node.features.security.inspection.model import Claim
from node.features.security.scanning.findings import ScanFinding
from node.features.security.scanning.kinds import Signers
from node.features.security.scanning.report import ReportBuilder
from node.features.security.scanning.results import ContentStatus, check_content, checked_blobs, verification_job
from node.features.security.scanning.settings import ScanSettings
from node.features.security.scanning.signatures import ImageClaims
from node.features.security.scanning.suppression.products import parse_package
from node.features.security.scanning.verdict_inputs import VerdictInputs
from node.registry.images.manifests import ManifestInfo
from node.schemas.base import Schema
from node.telemetry.logs import timestamp

PULL_TIMES_MS = 600_000  # The lifetime of a verdict that depends on pull times, which do not outdate it.
MAX_NAMED = 3  # Findings in one reason.
UNCHECKED_ATTACHMENT = "its layers are still being checked"

Use = Literal["pull", "report", "copy"]
_Rule = Literal["blocked_digests", "require_signature", "require_provenance", "vulnerabilities", "expression", "error"]


class PolicyViolation(Schema, frozen=True):
    """A rule that an image breaks. `pending` means that a scan or a verification may still change that."""

    policy: str
    mode: Literal["enforce", "warn"]
    rule: _Rule
    reason: str
    pending: bool


class Verdict(NamedTuple):
    """The violations of an image, the jobs whose results are missing, and the time at which the verdict expires.

    `grace_ends_ms` is the Unix time at which the first running grace period of an enforcing policy ends.
    `build_cache` is the status of the config if the manifest is labeled as a build cache, and otherwise None.
    `block` is the entry of `blocks` that refuses the image, if any. The permission pull-unverified does not lift it.
    """

    violations: tuple[PolicyViolation, ...] = ()
    missing: tuple[Job, ...] = ()
    expires_ms: int = NEVER_MS
    grace_ends_ms: int = NEVER_MS
    build_cache: ContentStatus | None = None
    block: ImageBlock | None = None

    def for_writer(self) -> Verdict:
        """Return the verdict for a caller who may push to the repository, and may therefore use its build caches."""
        if self.build_cache not in (ContentStatus.AS_DECLARED, ContentStatus.UNCHECKED):
            return self

        violations = []
        for violation in self.violations:
            if violation.rule in ("blocked_digests", "error"):
                violations.append(violation)
            elif self.build_cache is ContentStatus.UNCHECKED:
                violations.append(msgspec.structs.replace(violation, pending=True))
        return self._replace(violations=tuple(violations))

    @property
    def enforced(self) -> list[PolicyViolation]:
        """The violations that refuse the image."""
        return [violation for violation in self.violations if violation.mode == "enforce"]

    @property
    def is_pending(self) -> bool:
        """Whether the image is refused only because a scan or a verification has not finished."""
        return bool(self.enforced) and all(violation.pending for violation in self.enforced)

    @property
    def admitted_until(self) -> str | None:
        """The RFC 3339 time from which the image is refused, if only a grace period admits it."""
        return None if self.enforced or self.grace_ends_ms == NEVER_MS else timestamp(self.grace_ends_ms)


class Criteria(NamedTuple):
    """The policies to check by qualified name, and the other settings. `target` is the target of a promotion.

    `use` matters for an index in a pull-through cache. A "copy" takes all platforms along, so none may be absent.
    A "pull" goes on to one platform, which gets a verdict of its own. A "report" is that of a pull, unless all of the
    stored platforms are refused.
    """

    policies: Mapping[str, AdmissionPolicy]
    settings: ScanSettings
    now_ms: int
    target: str = ""
    use: Use = "report"

    def is_promotion_from(self, repository: RepositoryName) -> bool:
        """Return whether the image is being copied from this repository into another one."""
        return self.target not in ("", repository.value)

    def new_inputs(self, txn: ReadTxn, repository: RepositoryName) -> VerdictInputs:
        """Return an empty cache for the work on one image under these criteria."""
        return VerdictInputs(txn, repository, self.settings, self.now_ms, self.target)


def decide(
    criteria: Criteria, repository: RepositoryName, digest: Digest, txn: ReadTxn, inputs: VerdictInputs | None = None
) -> Verdict:
    """Check a manifest of a repository against the policies, whether or not they select that repository.

    A caller that also shows the manifest's signatures or findings passes `inputs`, so that they are read only once.
    """
    inputs = inputs or criteria.new_inputs(txn, repository)
    decision = _Decision(inputs, digest, criteria)
    violations = []
    enforced_block = None
    for name, policy in criteria.policies.items():
        try:
            broken = list(decision.check(name, policy))
        except TooLarge as error:
            broken = [_BrokenRule("error", str(error))] if policy.concerns(txn, repository) else []

        note = f" ({policy.message})" if policy.message else ""
        for rule, reason, pending, block in broken:
            violations.append(PolicyViolation(name, policy.mode, rule, reason + note, pending))
            if block and policy.mode == "enforce":
                enforced_block = block

    inputs.reader.restart_steps()

    dependencies = decision.dependencies
    enforced = [policy.vulnerabilities for policy in criteria.policies.values() if policy.mode == "enforce"]
    grace_ends_ms = min((dependencies.grace_ends_ms.get(rule, NEVER_MS) for rule in enforced if rule), default=NEVER_MS)
    missing = tuple(dependencies.missing)
    expires_ms = dependencies.expires_ms
    return Verdict(tuple(violations), missing, expires_ms, grace_ends_ms, decision.build_cache, enforced_block)


def needs_scan(policy: AdmissionPolicy) -> bool:
    """Return whether the policy's verdicts depend on scans."""
    return bool(policy.vulnerabilities) or uses_variable(policy.expression, "scan")


class _BrokenRule(NamedTuple):
    rule: _Rule
    reason: str
    pending: bool = False
    block: ImageBlock | None = None


@dataclass
class _Dependencies:
    """The jobs whose results a decision lacks, and the time until which its facts hold."""

    missing: dict[Job, None] = field(default_factory=dict)
    expires_ms: int = NEVER_MS
    grace_ends_ms: dict[VulnerabilityRule, int] = field(default_factory=dict)

    def expire_at(self, time_ms: int | None) -> None:
        self.expires_ms = min(self.expires_ms, time_ms or NEVER_MS)


class _Scope(NamedTuple):
    """The project whose signers a policy uses, and whether any exception of a project counts against the policy."""

    project: str
    has_project_exceptions: bool


class _Decision:
    """The decision on a manifest, which includes that on each manifest that a copy of it would take along."""

    def __init__(self, inputs: VerdictInputs, digest: Digest, criteria: Criteria) -> None:
        self._inputs = inputs
        self._reader = inputs.reader
        self._digest = digest
        self._criteria = criteria
        self.dependencies = _Dependencies()
        self.build_cache: ContentStatus | None = None
        self._facts: dict[tuple[Digest, _Scope], _Facts] = {}
        self._scope = _Scope(NO_PROJECT, has_project_exceptions=False)  # That of the policy that is being checked.

    def check(self, name: str, policy: AdmissionPolicy) -> Iterator[_BrokenRule]:
        """Yield the rules that the manifest breaks, or else those that one of its entries breaks."""
        self._scope = self._scope_of(name, policy)
        reader = self._reader
        parts = reader.with_referenced(self._digest)
        if not parts:
            yield _BrokenRule("error", "it has just been deleted")
            return

        manifest, *entries = parts
        # A SOCI index is promoted with its image, and so with the indexes whose signatures cover that image.
        if self._criteria.is_promotion_from(reader.repository) and not manifest.is_soci_index:
            reader.limit_to(self._digest)

        yield from self._check_blocked(self._digest, policy)
        if manifest.is_build_cache and not entries:
            self.build_cache = checked_blobs(reader, manifest).status
            if self.build_cache is ContentStatus.UNCHECKED:
                self.dependencies.missing[verification_job(reader, manifest)] = None

        if reader.is_referrers_list(self._digest):
            broken = self._check_unless_documents(manifest, entries, policy)
        else:
            broken = self._check_part(manifest, policy)
        if self._criteria.use != "copy" and self._has_only_cached_indexes(parts):
            entries = self._entries_on_clients(entries, name, policy)
        yield from broken or self._check_entries(entries, policy)

    def _entries_on_clients(
        self, entries: list[ManifestInfo], name: str, policy: AdmissionPolicy
    ) -> list[ManifestInfo]:
        """Return the entries of a cached index that clients may already have. Such a client asks only for the index.

        The log lacks recent pulls. If no platform is admitted, those that may have been admitted earlier count too.
        """
        self.dependencies.expire_at(self._criteria.now_ms + PULL_TIMES_MS)
        pulled = [entry for entry in entries if was_pulled(self._reader, entry)]
        images = [entry for entry in entries if entry.kind == "image"]
        if not all(self._check_part(image, policy) for image in images):
            return pulled
        if self._criteria.use == "report":
            return entries

        for image in images:
            has_new_findings = needs_scan(policy) and self._facts_of(image.digest).has_new_findings
            if has_new_findings or is_older_than_policy(self._reader, image, name):
                pulled.append(image)
        return pulled

    def _has_only_cached_indexes(self, parts: list[ManifestInfo]) -> bool:
        indexes = [parts[0], *(part for part in parts if part.kind == "index")]
        return all(is_cached_index(self._reader, index) for index in indexes)

    def _check_blocked(self, digest: Digest, policy: AdmissionPolicy) -> Iterator[_BrokenRule]:
        repository = self._criteria.target or self._reader.repository.value
        blocks = {named: block for block in policy.blocks if block.covers(repository) for named in block.digests}
        if not (blocks or policy.blocked_digests):
            return

        relatives = {*map(str, self._reader.with_relatives(digest)), *self._reader.absent_entries(digest)}
        if blocked := min(relatives.intersection(blocks), default=None):
            block = blocks[blocked]
            reason = f"{block.reason} (the digest {block.digest} is blocked)"  # A status line has only the start of it.
            yield _BrokenRule("blocked_digests", reason, block=block)
        elif blocked := min(relatives.intersection(policy.blocked_digests), default=None):
            yield _BrokenRule("blocked_digests", f"the digest {blocked} is blocked")

    def _check_entries(self, entries: list[ManifestInfo], policy: AdmissionPolicy) -> list[_BrokenRule]:
        """Return the broken rules of one entry, and prefer an entry that no pending job can admit."""
        pending: list[_BrokenRule] = []
        for entry in entries:
            prefix = f"its manifest {str(entry.digest)[:19]} is refused, because "
            broken = [rule._replace(reason=prefix + rule.reason) for rule in self._check_part(entry, policy)]
            if not all(rule.pending for rule in broken):
                return broken
            pending = pending or broken
        return pending

    def _check_part(self, part: ManifestInfo, policy: AdmissionPolicy) -> list[_BrokenRule]:
        if part.kind == "attachment":
            return self._check_unless_documents(part, [part], policy)
        if part.is_soci_index and part.digest == self._digest:
            return self._check_soci_index(part, policy)
        if part.is_soci_index:  # The images of this index are checked as its entries.
            return self._check_soci_signers(part, self._reader.with_referenced(self._digest), policy)
        if self._criteria.use != "copy" and is_cached_index(self._reader, part):
            return list(self._facts_of(part.digest).check_without_platforms(policy))
        return list(self._facts_of(part.digest).check(policy))

    def _check_soci_index(self, soci_index: ManifestInfo, policy: AdmissionPolicy) -> list[_BrokenRule]:
        """Admit a SOCI index together with any of its images. Prefer a refusal that a pending job can change."""
        refusals = []
        for image in self._reader.images_of_soci_index(soci_index):
            prefix = f"its image {str(image.digest)[:19]} is refused, because "
            of_image = [*self._check_blocked(image.digest, policy), *self._check_part(image, policy)]
            broken = [rule._replace(reason=prefix + rule.reason) for rule in of_image]
            broken += self._check_soci_signers(soci_index, [image], policy)
            if not broken:
                return []
            refusals.append(broken)

        if not refusals:  # Without an image, it is an artifact like any other.
            return list(self._facts_of(soci_index.digest).check(policy))
        return max(refusals, key=lambda broken: all(rule.pending for rule in broken))

    def _check_soci_signers(
        self, soci_index: ManifestInfo, images: list[ManifestInfo], policy: AdmissionPolicy
    ) -> list[_BrokenRule]:
        """A SOCI index decides which files a container sees. An image's signers vouch for it only if it is named."""
        if any(image.names_soci_index(soci_index.digest) for image in images):
            return []
        return list(self._facts_of(soci_index.digest).check_signers(policy))

    def _check_unless_documents(
        self, manifest: ManifestInfo, attachments: list[ManifestInfo], policy: AdmissionPolicy
    ) -> list[_BrokenRule]:
        """Exempt a manifest if its attachments are known to be only documents, which clients must be able to read."""
        checks = [check_content(self._reader, attachment) for attachment in attachments]
        if all(check.status is ContentStatus.AS_DECLARED for check in checks):
            return []

        broken = list(self._facts_of(manifest.digest).check(policy))
        if not broken:
            return []
        for check in checks:
            if check.status is ContentStatus.NOT_AS_DECLARED:
                reason = f"it is not exempt as an attachment: {check.reason}"
                return [*broken, _BrokenRule("error", reason, broken[0].pending)]

        for attachment, check in zip(attachments, checks, strict=True):
            if check.status is ContentStatus.UNCHECKED:
                self.dependencies.missing[verification_job(self._reader, attachment)] = None
        return [_BrokenRule(broken[0].rule, UNCHECKED_ATTACHMENT, pending=True)]

    def _scope_of(self, name: str, policy: AdmissionPolicy) -> _Scope:
        project, _ = split_name(name)
        allows_project_exceptions = bool(project) or policy.allow_project_exceptions
        return _Scope(project, allows_project_exceptions and self._inputs.has_project_exceptions)

    def _facts_of(self, digest: Digest) -> _Facts:
        key = (digest, self._scope)
        if key not in self._facts:
            self._facts[key] = _Facts(self._inputs, digest, self._criteria, self.dependencies, self._scope)
        return self._facts[key]


class _Facts:
    """The facts about one manifest. Each fact is read when the first rule needs it."""

    def __init__(
        self, inputs: VerdictInputs, digest: Digest, criteria: Criteria, dependencies: _Dependencies, scope: _Scope
    ) -> None:
        self._inputs = inputs
        self._reader = inputs.reader
        self._digest = digest
        self._criteria = criteria
        self._dependencies = dependencies
        self._scope = scope

    def check(self, policy: AdmissionPolicy) -> Iterator[_BrokenRule]:
        """Yield each broken rule, apart from `blocked_digests`."""
        yield from self.check_signers(policy)

        if policy.vulnerabilities:
            for reason in self._check_vulnerabilities(policy.vulnerabilities):
                yield _BrokenRule("vulnerabilities", reason, self._is_scan_pending)

        if policy.expression:
            yield from self._check_expression(policy, self._reader.absent_entries(self._digest))

    def check_without_platforms(self, policy: AdmissionPolicy) -> Iterator[_BrokenRule]:
        """Yield the rules that an index breaks whatever its platforms are. The other rules apply to each platform."""
        yield from self._check_signed(policy)
        if policy.expression and not uses_variable(policy.expression, "scan"):
            yield from self._check_expression(policy, absent=[])

    def _check_expression(self, policy: AdmissionPolicy, absent: list[str]) -> Iterator[_BrokenRule]:
        if reason := self._expression_problem(policy, absent):
            waits_for_signatures = uses_variable(policy.expression, "signatures") and bool(self._claims.pending)
            waits_for_scan = needs_scan(policy) and self._is_scan_pending
            yield _BrokenRule("expression", reason, waits_for_signatures or waits_for_scan)

    def check_signers(self, policy: AdmissionPolicy) -> Iterator[_BrokenRule]:
        """Yield the broken rules among `require_signature` and `require_provenance`."""
        yield from self._check_signed(policy)
        if policy.require_provenance:
            yield from self._check_provenance(policy.require_provenance)

    def _check_signed(self, policy: AdmissionPolicy) -> Iterator[_BrokenRule]:
        if policy.require_signature and (reason := self._check_signature(policy.require_signature)):
            yield _BrokenRule("require_signature", reason, bool(self._claims.pending))

    @property
    def has_new_findings(self) -> bool:
        """Whether any of its vulnerabilities became known after it was stored."""
        return any(finding.found for finding in self._builder.findings)

    @cached_property
    def _claims(self) -> ImageClaims:
        return self._claims_of(self._digest)

    @cached_property
    def _builder(self) -> ReportBuilder:
        builder = self._inputs.builder(self._digest, with_project_exceptions=self._scope.has_project_exceptions)
        self._dependencies.missing |= builder.missing
        self._dependencies.expire_at(builder.expires_ms)
        return builder

    @property
    def _is_scan_pending(self) -> bool:
        return self._builder.status == "pending" or self._builder.awaits_statements

    def _claims_of(self, digest: Digest) -> ImageClaims:
        trust = self._criteria.settings.signers.of(self._scope.project)
        found = self._inputs.claims(digest, trust)
        self._dependencies.missing |= dict.fromkeys(found.pending)
        for claim in found.claims:
            self._dependencies.expire_at(claim.expires_ms)
        self._dependencies.expire_at(min(found.starts_ms, default=None))
        return found

    def _check_signature(self, signers: Signers) -> str:
        """Return why the manifest lacks a signature by one of the signers, or ""."""
        trusted = self._claims.by(signers)
        if any(claim.type == "signature" for claim in trusted):
            return ""

        if self._claims.pending:
            return "its signatures are still being verified"
        if trusted:
            return "it has an attestation from a trusted signer, but no signature"
        if self._claims.rejected:
            return f"it has no valid signature from a trusted signer: {self._claims.rejected[0]}"
        if self._claims.claims:
            return "it has no valid signature from a trusted signer"
        return "it is not signed"

    def _check_provenance(self, rule: ProvenanceRule) -> Iterator[_BrokenRule]:
        """Require acceptable provenance for the manifest itself, or else for every one of its platforms."""
        reason = _provenance_problem(rule, self._claims)
        if not reason:
            return

        platforms = [self._claims_of(leaf.digest) for leaf in self._reader.leaves(self._digest)]
        has_all_platforms = bool(platforms) and not self._reader.absent_entries(self._digest)
        if not has_all_platforms or any(_provenance_problem(rule, claims) for claims in platforms):
            is_pending = any(claims.pending for claims in (self._claims, *platforms))
            yield _BrokenRule("require_provenance", reason, is_pending)

    def _check_vulnerabilities(self, rule: VulnerabilityRule) -> Iterator[str]:
        scan = self._builder
        if scan.status == "failed":
            if rule.unscanned == "deny" or not scan.lacks_scanner:
                yield f"its scan failed: {scan.reason}"
        elif scan.status == "pending" and rule.unscanned == "deny":
            yield "it has not been scanned yet"

        blocking = [finding for finding in scan.findings if self._blocks(rule, finding)]
        if blocking:
            named = ", ".join(map(_describe, blocking[:MAX_NAMED]))
            more = f" and {len(blocking) - MAX_NAMED} more" if len(blocking) > MAX_NAMED else ""
            yield f"it has vulnerabilities that the policy does not allow: {named}{more}"

        denied = [gap for gap in scan.gaps if rule.denies_gap(gap.reason)]
        if denied:
            yield f"the scan does not cover all of it: {min(gap.detail for gap in denied)}"

    def _blocks(self, rule: VulnerabilityRule, finding: ScanFinding) -> bool:
        if not rule.denies(finding.severity):
            return False
        if rule.only_fixable and not finding.fixed_in:
            return False

        times = [finding.found, *(rating.found for rating in finding.earlier_ratings if rule.denies(rating.severity))]
        found_ms = min(int(1000 * datetime.fromisoformat(time).timestamp()) if time else 0 for time in times)
        return not self._is_in_grace_period(rule, found_ms)

    def _is_in_grace_period(self, rule: VulnerabilityRule, found_ms: int | None) -> bool:
        """Return whether a grace period is running, and if so end the verdict with it. A promotion has none."""
        is_promotion = self._criteria.is_promotion_from(self._reader.repository)
        if is_promotion or not found_ms or not rule.grace_period_seconds:
            return False

        now_ms = self._criteria.now_ms
        ends_ms = found_ms + 1000 * rule.grace_period_seconds
        is_running = now_ms < ends_ms and not clock.is_future(found_ms, now_ms)
        if is_running:
            self._dependencies.expire_at(ends_ms)
            grace_ends_ms = self._dependencies.grace_ends_ms
            grace_ends_ms[rule] = min(ends_ms, grace_ends_ms.get(rule, NEVER_MS))
        return is_running

    def _expression_problem(self, policy: AdmissionPolicy, absent: list[str]) -> str:
        manifest = self._reader.get(self._digest)
        assert manifest
        check = check_content(self._reader, manifest)
        if check.status is not ContentStatus.AS_DECLARED:  # A client may see another type and other annotations.
            return f"the policy's expression cannot be evaluated: {check.reason}"

        if absent:
            reason = f"its entry {absent[0][:19]} is not a manifest in this repository"
            return f"the policy's expression cannot be evaluated: {reason}"

        variables: dict[str, object] = {"image": self._image_variable(manifest)}
        if uses_variable(policy.expression, "signatures"):
            variables["signatures"] = self._signatures_variable(policy)
        if not uses_variable(policy.expression, "scan"):
            return _why_false(policy.expression, variables)

        scan = self._builder
        if scan.status == "pending":
            return "it has not been scanned yet"
        if scan.status == "failed":
            return f"its scan failed: {scan.reason}"

        variables["scan"] = self._scan_variable()
        return _why_false(policy.expression, variables)

    def _image_variable(self, manifest: ManifestInfo) -> dict[str, object]:
        return {
            "repository": self._criteria.target or self._reader.repository.value,
            "digest": str(self._digest),
            "type": manifest.kind,
            "media_type": manifest.media_type,
            "annotations": manifest.annotations,
        }

    def _signatures_variable(self, policy: AdmissionPolicy) -> list[dict[str, str]]:
        claims: list[Claim] = []
        for signers in policy.signer_groups:
            claims += self._claims.by(signers)
        return [_claim_variable(claim) for claim in dict.fromkeys(claims)]

    def _scan_variable(self) -> dict[str, object]:
        """An external scanner lists no packages. An expression that needs them must fail, and not see an empty list."""
        report = self._builder.report
        scan: dict[str, object] = {
            "findings": [_finding_variable(finding) for finding in report.findings],
            "not_covered": list(report.not_covered),
        }
        if not report.external_scanner:
            packages = {parse_package(url) for url in self._builder.packages}
            scan["packages"] = [package._asdict() for package in sorted(packages)]
            scan["os"] = report.os
        return scan


def _claim_variable(claim: Claim) -> dict[str, str]:
    return {name: getattr(claim, name) for name in SIGNATURE_FIELDS}


def _finding_variable(finding: ScanFinding) -> dict[str, object]:
    return {
        **msgspec.structs.asdict(finding),
        "score": finding.score or 0.0,
        "epss": finding.epss or 0.0,
        "aliases": list(finding.aliases),
        "earlier_ratings": list(map(msgspec.structs.asdict, finding.earlier_ratings)),
    }


def _why_false(expression: str, variables: Mapping[str, object]) -> str:
    try:
        return "" if evaluate(expression, variables) else "the policy's expression is false"
    except ExpressionFailed as error:
        return f"the policy's expression cannot be evaluated: {error}"


def _provenance_problem(rule: ProvenanceRule, found: ImageClaims) -> str:
    """Return why none of the claims is provenance that the rule accepts, or ""."""
    mismatches = [_mismatch(rule, claim) for claim in found.by(rule) if claim.type == "provenance"]
    if "" in mismatches:
        return ""
    if found.pending:
        return "its attestations are still being verified"
    return mismatches[0] if mismatches else "it has no SLSA provenance from a trusted signer"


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
