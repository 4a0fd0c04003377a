"""Fixtures for the tests that use real advisories, scanners and packages."""

import json
import shutil
import zipfile
from pathlib import Path

import pytest

from tests.security import written_advisories
from tests.support.security.advisories import index_files


@pytest.fixture(scope="session")
def security_tools() -> Path:
    """Return the directory that has syft, trivy and osv-scanner."""
    directory = Path(__file__).parents[2] / ".venv/tools/security/bin"
    if not directory.is_dir():
        pytest.skip("syft, trivy and osv-scanner are not installed; run .ci/install-clients security")
    return directory


@pytest.fixture(scope="session")
def index(test_data: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return our index of the real and our own advisories. Its directory has the same for osv-scanner."""
    directory = tmp_path_factory.mktemp("advisories")
    exports = []
    for ecosystem in ("PyPI", "npm", "Go", "AlmaLinux", "Debian", "Maven"):
        export = directory / f"{ecosystem}.zip"
        if (real := test_data / "osv" / export.name).exists():
            shutil.copy(real, export)
        with zipfile.ZipFile(export, "a") as archive:
            for record in written_advisories.records(ecosystem):
                archive.writestr(f"{record['id']}.json", json.dumps(record))
        exports.append(export)

        (directory / "osv-scanner" / ecosystem).mkdir(parents=True)
        shutil.copy(export, directory / "osv-scanner" / ecosystem / "all.zip")

    assert index_files(directory / "index", *exports) == []
    return directory / "index"
