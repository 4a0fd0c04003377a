"""A rescan must not make a known finding look new, because a grace period would then admit a blocked image."""

from node.features.security.scanning.jobs import _with_found_times
from node.features.security.scanning.results import (
    ExternalFinding,
    ExternalReport,
)


def test_external_finding_is_new_only_if_its_severity_rises() -> None:
    high = ExternalReport(findings=(ExternalFinding("CVE-1", "flask", "1.0", "high", found_ms=5),))
    critical = ExternalReport(findings=(ExternalFinding("CVE-1", "flask", "1.0", "critical", found_ms=7),))
    assert _with_found_times(high, critical, 20).findings[0].found_ms == 7
    assert _with_found_times(critical, high, 20).findings[0].found_ms == 20
