"""The tests of `make test-security`, which use real advisories, signature vectors, scanners and packages."""

import os
from pathlib import Path

import pytest


@pytest.fixture(scope="session")
def test_data() -> Path:
    """Return the directory that has `osv/` and `vectors/`. docs/development/testing.md describes it."""
    if not (directory := os.environ.get("MERIDIAN_TEST_DATA")):
        pytest.skip("MERIDIAN_TEST_DATA is not set")
    return Path(directory).absolute()


@pytest.fixture(scope="session")
def security_tools() -> Path:
    """Return the directory that has syft, trivy and osv-scanner."""
    directory = Path(__file__).parents[2] / ".venv/tools/security/bin"
    if not directory.is_dir():
        pytest.skip("syft, trivy and osv-scanner are not installed; run .ci/install-clients security")
    return directory
