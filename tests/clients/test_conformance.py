"""Runs the OCI conformance suite against a single node and against three regions with TLS and credentials."""

import re
from pathlib import Path

import pytest

from tests.clients.conformance import PROGRAM, run_conformance
from tests.clients.security import Security

pytestmark = pytest.mark.timeout(300)  # Long enough for a busy machine.


def test_oci_conformance_suite_passes(registry: str, security: Security | None, tmp_path: Path) -> None:
    if not PROGRAM.exists():
        pytest.skip("the OCI conformance program is not installed")
    result = run_conformance(registry, tmp_path, security)
    assert result.passed, "\n".join([*result.failed, result.output])
    # A mount without `from` is optional. It could read from any repository, which is beyond the scope of a token.
    assert re.search(rf"Blob anonymous mount\.*: +{'Skip' if security else 'Pass'}", result.output), result.output
    assert result.skipped == (4 if security else 0), result.output
