"""A scan report in SARIF 2.1.0 (https://docs.oasis-open.org/sarif/sarif/v2.1.0/), as GitHub code scanning reads it."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from hashlib import sha256
from typing import Any
from urllib.parse import quote

from consensus.version import SEMANTIC_VERSION
from node.features.security.inspection.model import SEVERITIES
from node.features.security.scanning.findings import ScanFinding
from node.features.security.scanning.report import ScanReport

SCHEMA = "https://docs.oasis-open.org/sarif/sarif/v2.1.0/errata01/os/schemas/sarif-schema-2.1.0.json"
MAX_RESULTS = 25_000  # GitHub refuses a run that has more.
MAX_DESCRIPTION_CHARACTERS = 1000

_LEVELS = {"critical": "error", "high": "error", "medium": "warning", "low": "note", "unknown": "warning"}
# GitHub derives its severity from a score, with the ranges of CVSS.
_SCORE_RANGES = {"critical": (9.0, 10.0), "high": (7.0, 8.9), "medium": (4.0, 6.9), "low": (0.1, 3.9)}

_Object = dict[str, Any]


def to_sarif(report: ScanReport, *, has_timed_out: bool = False) -> _Object:
    """Return a log with one run. `has_timed_out` means that the caller has waited in vain for a newer report.

    Suppressed findings are notifications, not results, because GitHub ignores `suppressions` and would open alerts.
    """
    findings = report.findings[:MAX_RESULTS]  # The most urgent ones come first.
    by_severity = sorted(findings, key=lambda finding: SEVERITIES.index(finding.severity))
    worst_by_id = {finding.id: finding for finding in by_severity}
    rules = [_rule(worst_by_id[name]) for name in sorted(worst_by_id)]

    notifications = list(_notifications(report, has_timed_out=has_timed_out))
    invocation = {
        # GitHub closes the alerts that a successful run lacks, and keeps them after an unsuccessful one.
        "executionSuccessful": all(notification["level"] != "error" for notification in notifications),
        "toolExecutionNotifications": notifications,
    }
    run = {
        "tool": {"driver": {"name": "Meridian", "semanticVersion": SEMANTIC_VERSION, "rules": rules}},
        "invocations": [invocation],
        "results": list(_results(report.repository, findings)),
        "properties": {"repository": report.repository, "digest": report.digest, "advisories": report.advisories},
    }
    return {"$schema": SCHEMA, "version": "2.1.0", "runs": [run]}


def _rule(finding: ScanFinding) -> _Object:
    description = (finding.summary or finding.id)[:MAX_DESCRIPTION_CHARACTERS]
    properties: _Object = {"tags": ["security", "vulnerability"]}
    if finding.severity in _SCORE_RANGES:
        # A distribution's rating can differ from the score, and then counts instead of it.
        lowest, highest = _SCORE_RANGES[finding.severity]
        score = min(max(finding.score or lowest, lowest), highest)
        properties["security-severity"] = f"{score:.1f}"

    return {
        "id": finding.id,
        "shortDescription": {"text": finding.id},
        "fullDescription": {"text": description},
        "help": {"text": f"{description}\nIdentifiers: {', '.join((finding.id, *finding.aliases))}"},
        "helpUri": f"https://osv.dev/vulnerability/{quote(finding.id, safe=':')}",
        "defaultConfiguration": {"level": _LEVELS[finding.severity]},
        "properties": properties,
    }


def _results(repository: str, findings: Sequence[ScanFinding]) -> Iterator[_Object]:
    """Yield the results. A fingerprint omits the digest and the version, so an alert lasts until it is fixed."""
    # GitHub requires a file and a line. A report has no paths, so the image's repository stands for the file.
    region = {"startLine": 1, "startColumn": 1, "endLine": 1, "endColumn": 1}
    location = {"physicalLocation": {"artifactLocation": {"uri": quote(repository)}, "region": region}}

    occurrences: Counter[str] = Counter()
    for finding in sorted(findings, key=lambda finding: (finding.id, finding.package, finding.version)):
        fingerprint = sha256(f"{repository}\n{finding.id}\n{finding.package}".encode()).hexdigest()[:32]
        occurrences[fingerprint] += 1
        yield {
            "ruleId": finding.id,
            "level": _LEVELS[finding.severity],
            "message": _message(_describe(finding)),
            "locations": [location],
            "partialFingerprints": {"primaryLocationLineHash": f"{fingerprint}:{occurrences[fingerprint]}"},
            "properties": {"packageUrl": finding.package_url, "severity": finding.severity},
        }


def _describe(finding: ScanFinding) -> str:
    sentences = [f"{finding.package} {finding.version} has {finding.id}, whose severity is {finding.severity}."]
    sentences.append(f"It is fixed in {finding.fixed_in}." if finding.fixed_in else "No fix is known.")
    if finding.known_exploited:
        sentences.append("It is known to be exploited.")
    return " ".join(sentences)


def _notifications(report: ScanReport, *, has_timed_out: bool) -> Iterator[_Object]:
    """Yield everything that the results leave out. An error means that they say nothing reliable about the image."""
    if report.status == "failed":
        yield _notification("error", f"The scan failed: {report.reason}")
    elif report.status == "pending" or has_timed_out:
        yield _notification("error", "The scan has not finished.")
    elif report.status == "completed" and not report.can_have_findings:
        yield _notification("error", "The cluster has no advisories. Run `meridian advisories setup`.")
    elif report.in_progress:
        yield _notification("warning", "Another scan is in progress, so the findings may change.")

    if len(report.findings) > MAX_RESULTS:
        yield _notification(
            "warning", f"Only the {MAX_RESULTS} most urgent of {len(report.findings)} findings are listed."
        )
    for content in report.not_covered:
        yield _notification("warning", f"Not covered: {content}")
    for gap in report.gaps:
        if gap.reason != "scan_failed" and gap.detail not in report.not_covered:
            yield _notification("warning", f"Not covered: {gap.detail}")
    for warning in report.warnings:
        yield _notification("warning", warning)
    for finding in report.suppressed:
        yield _notification("note", f"Suppressed by {finding.suppressed_by}: {_describe(finding)}")


def _notification(level: str, text: str) -> _Object:
    return {"level": level, "message": _message(text)}


def _message(text: str) -> _Object:
    """Escape links and placeholders (sections 3.11.5 and 3.11.6), because the image's author chooses package names."""
    without_links = re.sub(r"[\\\[\]]", r"\\\g<0>", text)
    return {"text": without_links.replace("{", "{{").replace("}", "}}")}
