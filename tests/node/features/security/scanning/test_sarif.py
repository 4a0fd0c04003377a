"""Reports in SARIF match the format's schema, and never look clean when they are incomplete."""

import gzip
import json
from pathlib import Path
from typing import Any

import jsonschema
import pytest
from msgspec.structs import replace

from node.features.security.scanning import sarif
from node.features.security.scanning.coverage import CoverageGap
from node.features.security.scanning.findings import ScanFinding
from node.features.security.scanning.report import ScanReport

FINDING = ScanFinding(
    package="jinja",
    version="1.0",
    id="CVE-2024-1",
    aliases=("GHSA-1",),
    severity="high",
    fixed_in="1.2",
    score=7.5,
    epss=None,
    known_exploited=False,
    summary="",
    package_url="pkg:pypi/jinja@1.0",
    found=None,
)
CLEAN = ScanReport(
    repository="team/app",
    digest="sha256:1",
    status="completed",
    reason="",
    in_progress=False,
    scanned=None,
    advisories="sha256:2",
    os="",
    packages=1,
    counts={},
    findings=(),
    suppressed=(),
    not_covered=(),
    warnings=(),
    sboms=(),
)
SCORES = [
    ("high", 7.5, "7.5"),
    ("low", 9.8, "3.9"),
    ("critical", None, "9.0"),
    ("low", 0, "0.1"),
    ("unknown", None, None),
]
INCOMPLETE = [
    ({"status": "pending"}, False, "has not finished"),
    ({"in_progress": True, "has_timed_out": True}, False, "has not finished"),
    ({"status": "failed", "reason": "a layer is malformed"}, False, "a layer is malformed"),
    ({"advisories": ""}, False, "no advisories"),
    ({"in_progress": True}, True, "may change"),
    ({"not_covered": ("npm",)}, True, "Not covered: npm"),
    ({"gaps": (CoverageGap("stale_feed", "npm is stale"),)}, True, "Not covered: npm is stale"),
    ({"warnings": ("the findings are old",)}, True, "are old"),
    ({"suppressed": (replace(FINDING, suppressed_by="an exception"),)}, True, "Suppressed by an exception: jinja"),
]


def log_of(*findings: ScanFinding, has_timed_out: bool = False, **fields: Any) -> Any:
    return sarif.to_sarif(replace(CLEAN, findings=findings, **fields), has_timed_out=has_timed_out)


def run_of(*findings: ScanFinding, **fields: Any) -> Any:
    return log_of(*findings, **fields)["runs"][0]


def fingerprints(run: Any) -> list[str]:
    return [result["partialFingerprints"]["primaryLocationLineHash"] for result in run["results"]]


@pytest.mark.parametrize(("severity", "score", "expected"), SCORES)
def test_the_score_agrees_with_the_severity(severity: str, score: float | None, expected: str | None) -> None:
    (rule,) = run_of(replace(FINDING, severity=severity, score=score))["tool"]["driver"]["rules"]
    assert rule["properties"].get("security-severity") == expected


def test_a_vulnerability_has_one_rule_and_a_result_for_each_package() -> None:
    run = run_of(FINDING, replace(FINDING, version="1.1"), replace(FINDING, package="[a](b)", severity="low"))
    (rule,) = run["tool"]["driver"]["rules"]
    assert (rule["id"], rule["properties"]["security-severity"]) == ("CVE-2024-1", "7.5")
    assert len(set(fingerprints(run))) == 3
    assert [result["level"] for result in run["results"]] == ["note", "error", "error"]
    assert run["results"][0]["message"]["text"].startswith(r"\[a\](b) 1.0 has CVE-2024-1")
    assert run["results"][0]["locations"][0]["physicalLocation"]["artifactLocation"]["uri"] == "team/app"


def test_a_fingerprint_outlasts_a_rebuild() -> None:
    rebuilt = run_of(replace(FINDING, version="1.1"), digest="sha256:3")
    assert fingerprints(run_of(FINDING)) == fingerprints(rebuilt) != fingerprints(run_of(FINDING, repository="other"))


@pytest.mark.parametrize(("fields", "is_successful", "text"), INCOMPLETE)
def test_what_the_results_lack_is_stated(fields: dict[str, Any], is_successful: bool, text: str) -> None:
    run = run_of(**fields)
    (invocation,) = run["invocations"]
    (notification,) = invocation["toolExecutionNotifications"]
    assert (run["results"], invocation["executionSuccessful"]) == ([], is_successful)
    assert text in notification["message"]["text"]


def test_a_clean_image_has_no_notification() -> None:
    assert run_of()["invocations"] == [{"executionSuccessful": True, "toolExecutionNotifications": []}]


def test_only_the_most_urgent_findings_fit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sarif, "MAX_RESULTS", 1)
    run = run_of(FINDING, replace(FINDING, id="CVE-2020-1"))
    assert [result["ruleId"] for result in run["results"]] == ["CVE-2024-1"]
    assert "of 2 findings" in str(run["invocations"])


@pytest.mark.e2e
def test_logs_match_the_published_schema(test_data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    schema = json.loads(gzip.decompress((test_data / "vectors/sarif-2.1.0.schema.json.gz").read_bytes()))
    validator = jsonschema.Draft202012Validator(schema, format_checker=jsonschema.FormatChecker())
    findings = (FINDING, replace(FINDING, version="1.1"), replace(FINDING, package="[a](b)", severity="low"))

    validator.validate(log_of())
    validator.validate(log_of(*findings))
    for severity, score, _ in SCORES:
        validator.validate(log_of(replace(FINDING, severity=severity, score=score)))
    for fields, _, _ in INCOMPLETE:
        validator.validate(log_of(**fields))

    monkeypatch.setattr(sarif, "MAX_RESULTS", 1)
    validator.validate(log_of(*findings))
