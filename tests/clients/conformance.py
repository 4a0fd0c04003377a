"""Runs the OCI conformance suite against a temporary node.

Start it with `make conformance` or `python -m tests.clients.conformance`. The results are written to build/conformance.
The exit status is 0 only if the suite ran and reported no failure.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

from bench.harness.servers import meridian
from tests.clients.security import Security

PROGRAM = Path(sys.prefix) / "tools/bin/conformance"
RESULTS = Path("build/conformance")
TIMEOUT_SECONDS = 300.0


@dataclass(frozen=True)
class ConformanceResult:
    """The results of a conformance run: test counts, the names of the failed tests, and the suite's output."""

    tests: int
    failures: int
    errors: int
    skipped: int
    failed: tuple[str, ...]
    output: str

    @property
    def passed(self) -> bool:
        """Whether at least one test ran and there were no failures or errors."""
        return self.tests > 0 and self.failures == self.errors == 0


def run_conformance(registry: str, results: Path, security: Security | None = None) -> ConformanceResult:
    """Run the suite with its defaults for OCI 1.1 against `registry` (host:port), and parse its report.

    The suite writes its report files to `results`. With `security`, it uses TLS and the robot's credentials.
    """
    results.mkdir(parents=True, exist_ok=True)
    junit = results / "junit.xml"
    junit.unlink(missing_ok=True)
    environment = {
        "PATH": os.defpath,
        "HOME": str(results),
        "OCI_REGISTRY": registry,
        "OCI_TLS": "disabled",
        "OCI_VERSION": "1.1",
        "OCI_RESULTS_DIR": str(results.absolute()),
        "OCI_LOG": "error",
    }
    if security:
        environment |= {"OCI_TLS": "enabled", "SSL_CERT_FILE": str(security.certificate.path)}
        environment["OCI_USERNAME"], environment["OCI_PASSWORD"] = security.robot
    process = subprocess.run(
        [PROGRAM],
        cwd=results,
        env=environment,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_SECONDS,
        check=False,
        start_new_session=True,
    )
    output = process.stdout + process.stderr
    if not junit.exists():
        return ConformanceResult(0, 0, 0, 0, (), output)
    suites = ElementTree.parse(junit).getroot().findall("testsuite")
    tests, failures, errors, skipped = (
        sum(int(suite.get(name, "0")) for suite in suites) for name in ("tests", "failures", "errors", "skipped")
    )
    cases = [case for suite in suites for case in suite.findall("testcase")]
    failed = tuple(case.get("name", "") for case in cases if case.find("failure") is not None)
    return ConformanceResult(tests, failures, errors, skipped, failed, output)


def main() -> int:
    """Start a node, run the suite against it, print the results and return the exit status."""
    if not PROGRAM.exists():
        print(f"{PROGRAM} is not installed (.ci/install-clients conformance installs it)", file=sys.stderr)
        return 2
    with tempfile.TemporaryDirectory(prefix="meridian-") as directory, meridian(Path(directory)) as server:
        result = run_conformance(server.address, RESULTS)
    print(result.output)
    for name in result.failed:
        print(f"failed: {name}")
    print(f"{result.tests} tests, {result.failures} failures, {result.errors} errors, {result.skipped} skipped")
    print(f"results are in {RESULTS}/")
    return 0 if result.passed else 1


if __name__ == "__main__":
    sys.exit(main())
