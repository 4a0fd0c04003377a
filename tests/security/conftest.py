"""The tests of `make test-security`, which use real advisories, signature vectors, scanners and packages."""

import lzma
import shutil
from pathlib import Path

import pytest


@pytest.fixture(scope="session")
def test_data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a copy of `data/` with `osv/PyPI.zip`, which is too large for the repository without xz."""
    directory = tmp_path_factory.mktemp("data")
    shutil.copytree(Path(__file__).with_name("data"), directory, dirs_exist_ok=True)
    compressed = (directory / "osv/PyPI.zip.xz").read_bytes()
    (directory / "osv/PyPI.zip").write_bytes(lzma.decompress(compressed))
    return directory


@pytest.fixture(scope="session")
def security_tools() -> Path:
    """Return the directory that has syft, trivy and osv-scanner."""
    directory = Path(__file__).parents[2] / ".venv/tools/security/bin"
    if not directory.is_dir():
        pytest.skip("syft, trivy and osv-scanner are not installed; run .ci/install-clients security")
    return directory
