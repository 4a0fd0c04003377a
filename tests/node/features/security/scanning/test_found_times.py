"""A rescan must not make a known finding look new, because a grace period would then admit a blocked image."""

from itertools import permutations

from node.features.security.inspection.model import PackageList
from node.features.security.scanning.jobs import _with_found_times
from node.features.security.scanning.queries import PackageRow
from node.features.security.scanning.results import (
    EarlierScan,
    ExternalFinding,
    ExternalReport,
    ScanResult,
    addition_times,
)

URLS = ("pkg:pypi/flask@1.0", "pkg:pypi/flask@1.0?distro=a", "pkg:pypi/flask@1.0?distro=b")


def rescan(earlier: EarlierScan, urls: tuple[str, ...], now_ms: int) -> EarlierScan:
    result = ScanResult(added_ms=addition_times(earlier, PackageList(packages=urls), now_ms))
    return EarlierScan(result, [PackageRow(0, url, None) for url in urls])


def test_package_that_was_listed_twice_keeps_its_first_time() -> None:
    for first, second in permutations(URLS, 2):
        both = rescan(EarlierScan(ScanResult(), [PackageRow(0, first, None)]), (first, second), 10)
        for kept in (first, second):
            assert rescan(both, (kept,), 20).result.time_added_ms(kept) == 0, (first, second, kept)


def test_external_finding_is_new_only_if_its_severity_rises() -> None:
    high = ExternalReport(findings=(ExternalFinding("CVE-1", "flask", "1.0", "high", found_ms=5),))
    critical = ExternalReport(findings=(ExternalFinding("CVE-1", "flask", "1.0", "critical", found_ms=7),))
    assert _with_found_times(high, critical, 20).findings[0].found_ms == 7
    assert _with_found_times(critical, high, 20).findings[0].found_ms == 20
