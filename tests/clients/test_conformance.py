"""Runs the OCI conformance suite against a single node and against three regions."""

from pathlib import Path

import pytest

from tests.clients.conformance import PROGRAM, run_conformance

pytestmark = pytest.mark.timeout(300)  # Long enough for a busy machine.


def test_oci_conformance_suite_passes(registry: str, tmp_path: Path) -> None:
    if not PROGRAM.exists():
        pytest.skip("the OCI conformance program is not installed")
    result = run_conformance(registry, tmp_path)
    assert result.passed, "\n".join([*result.failed, result.output])
    assert result.skipped == 0, result.output
