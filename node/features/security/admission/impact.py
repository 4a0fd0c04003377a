"""The images whose verdict a change to the security settings would alter, or that scanners would read."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName
from consensus.model.policy import RESIDENCY_KIND
from consensus.model.project_limits import ADVISORY_REPOSITORY
from consensus.state.read import catalog
from consensus.state.read.catalog import ListedRepository
from consensus.system import clock
from node.cluster.settings import SETTINGS_KIND
from node.features.security.admission.kinds import AdmissionPolicy, admission_policies
from node.features.security.admission.verdict import (
    UNCHECKED_ATTACHMENT,
    Criteria,
    PolicyViolation,
    Verdict,
    decide,
    needs_scan,
)
from node.features.security.advisories.sources import SOURCE
from node.features.security.scanning.kinds import EXTERNAL_SCANNER
from node.features.security.scanning.settings import SETTINGS_KINDS, ScanSettings
from node.registry.images.queries import child_edges
from node.resources.comparison import PAGE_SIZE, TAG, UNTAGGED, Comparison, Effect, ImpactCheck

_BLOCKED = Effect("block", "admission would block {}")
_PENDING = Effect("block", "admission would block {} until a scan or verification decides")
_BLOCKED_LATER = Effect("block", "admission would block {} when a grace period ends")
_ADMITTED = Effect("admit", "admission would no longer block {}")
_WARNED = Effect("warn", "pulls of {} would get a warning, and would be blocked with mode: enforce")
_EXPOSED = Effect("expose", "external scanners would read {}")

_ENTRY_PREFIX = re.compile(r"^its manifest \S+ is refused, because ")
_SEVERITY = re.compile(r"\((unknown|low|medium|high|critical)\b")


class _Image(NamedTuple):
    """A tag or an untagged manifest. The digests are packed."""

    reference: str
    digest: bytes
    unit: str
    subject: bytes | None = None


def _compare(comparison: Comparison) -> None:
    changes_feeds = bool(comparison.changed(SOURCE.name))  # Without its feed, an ecosystem is not covered.
    changes_only_feeds = changes_feeds and not comparison.changed(SETTINGS_KIND, *SETTINGS_KINDS)
    if changes_only_feeds and not _enforces_scans(admission_policies(comparison.before).all):
        return  # No verdict can change, so the repositories need not be read.

    now_ms = clock.cluster_ms()
    old_settings = ScanSettings(comparison.before)
    new_settings = ScanSettings(comparison.after)
    affected = []
    for repository in comparison.repositories():
        if repository.name == ADVISORY_REPOSITORY:  # The cluster reads its feeds without admission.
            continue
        old = Criteria(admission_policies(comparison.before).of(repository.name), old_settings, now_ms)
        new = Criteria(admission_policies(comparison.after).of(repository.name), new_settings, now_ms)
        if (old.policies or new.policies) and _inputs(old, repository.name) != _inputs(new, repository.name):
            affected.append((repository, old, new))
        if changes_feeds and _enforces_scans(new.policies):
            comparison.unchecked.add("admission may block images for findings or gaps that appear after the change")

    comparison.total_tags = sum(repository.tags for repository, _, _ in affected)
    for repository, old, new in affected:
        compare_images(comparison, repository, old, new)


def compare_images(comparison: Comparison, repository: ListedRepository, old: Criteria, new: Criteria) -> None:
    """Count the changed verdicts. An untagged manifest counts only if its index or subject does not show the change."""
    name = RepositoryName(repository.name)
    children = defaultdict[bytes, list[bytes]](list)
    for parent, child in child_edges(comparison.before, comparison.id_of(repository)):
        children[parent].append(child)

    covered = set[bytes]()  # The entries of the indexes that have been counted or stay admitted.
    counted = set[bytes]()
    for image in _images(comparison, repository):
        is_covered = image.unit == UNTAGGED and image.digest in covered
        is_counted = image.subject in counted or (is_covered and image.digest in counted)
        if not (is_covered or is_counted):
            digest = Digest.from_bytes(image.digest)
            before = decide(old, name, digest, comparison.before)
            after = decide(new, name, digest, comparison.after)
            effect, reasons = _difference(before, after)
            if image.subject:  # A document, such as an SBOM, is exempt as soon as it has been checked.
                reasons = [reason for reason in reasons if UNCHECKED_ATTACHMENT not in reason]
            comparison.add(effect, image.reference, reasons, unit=image.unit)
            if after.missing and not (after.enforced or image.subject) and _enforces_scans(new.policies):
                comparison.unchecked.add("some images await a scan or verification, after which they may be blocked")
            is_covered = not after.enforced
            is_counted = bool(reasons) and effect in (_BLOCKED, _PENDING)

        if is_counted:
            counted.update([image.digest], children[image.digest])
        if is_counted or is_covered:
            covered.update(children[image.digest])


def _inputs(criteria: Criteria, repository: str) -> tuple[object, ...]:
    """Return the resources on which the verdicts in a repository depend."""
    settings = criteria.settings
    exceptions = settings.exceptions_of(repository)
    return criteria.policies, settings.policy, exceptions, settings.vex.of(repository), settings.scanner_of(repository)


def _enforces_scans(policies: Mapping[str, AdmissionPolicy]) -> bool:
    return any(policy.mode == "enforce" and needs_scan(policy) for policy in policies.values())


def _images(comparison: Comparison, repository: ListedRepository) -> Iterator[_Image]:
    """Yield the tags, the other manifests with the newest first, and then the referrers with the oldest first."""
    for tag in comparison.tags(repository):
        yield _Image(f"{repository.name}:{tag.name}", tag.digest, TAG)

    untagged = []
    position = 0
    while page := catalog.manifests(comparison.before, comparison.id_of(repository), position, PAGE_SIZE):
        position = page[-1].content
        untagged += [manifest for manifest in comparison.until_deadline(page) if not manifest.tags]

    untagged.sort(key=lambda manifest: manifest.content if manifest.subject else -manifest.content)
    for manifest in comparison.until_deadline(untagged):
        reference = f"{repository.name}@{Digest.from_bytes(manifest.digest)}"
        yield _Image(reference, manifest.digest, UNTAGGED, manifest.subject)


def _difference(before: Verdict, after: Verdict) -> tuple[Effect, list[str]]:
    """Return the change to one image's verdict. It has no reasons if nothing changes."""
    was_blocked = any(not violation.pending for violation in before.enforced)
    final = [violation for violation in after.enforced if not violation.pending]
    if final:
        return _BLOCKED, [] if was_blocked else list(map(_reason, final))
    if after.enforced:
        return _PENDING, [] if before.enforced else list(map(_reason, after.enforced))
    if before.enforced:
        return _ADMITTED, list(map(_reason, before.enforced))
    if after.grace_ends_ms < before.grace_ends_ms:
        return _BLOCKED_LATER, ["it has a finding or a gap that became known after its push"]
    return _WARNED, [_reason(violation) for violation in after.violations if violation not in before.violations]


def _reason(violation: PolicyViolation) -> str:
    """Describe a violation without the details of one image, and name any default that causes it."""
    cause, _, details = _ENTRY_PREFIX.sub("", violation.reason).partition(": ")
    if violation.rule == "blocked_digests":
        cause = "it is in blocked_digests"
    elif cause.startswith("it has vulnerabilities"):
        is_unrated = set(_SEVERITY.findall(details)) == {"unknown"}
        cause = "it has a finding at or above deny_severity"
        if is_unrated:
            cause = "it has a finding without a severity (unknown_severity: deny)"
    elif cause.startswith("the scan does not cover"):
        cause += " (not_covered: deny)"
    elif cause.startswith("it has not been scanned") and violation.rule == "vulnerabilities":
        cause += " (unscanned: deny)"
    return f"AdmissionPolicy {violation.policy}: {cause}"


def _compare_scanners(comparison: Comparison) -> None:
    before = ScanSettings(comparison.before)
    after = ScanSettings(comparison.after)
    for repository in comparison.repositories():
        old = before.scanner_of(repository.name)
        new = after.scanner_of(repository.name)
        if new and (old is None or old.spec.url != new.spec.url):
            comparison.add_repository(_EXPOSED, repository, [f"ExternalScanner {new.name} selects it"])


CHECK = ImpactCheck("admission", (SETTINGS_KIND, *SETTINGS_KINDS, SOURCE.name), _compare)
SCANNERS_CHECK = ImpactCheck("external scanners", (EXTERNAL_SCANNER.name, RESIDENCY_KIND), _compare_scanners)
