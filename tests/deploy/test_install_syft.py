"""The script that puts syft into the image and the bundle. `test_image.py` runs it with the real package."""

import subprocess
import sys
from pathlib import Path

import pytest

from deploy.install_syft import PACKAGES
from tests.support.deploy.tools import ROOT


@pytest.mark.e2e
def test_package_with_another_checksum_is_refused(tmp_path: Path) -> None:
    for directory in ("channel", "cache"):
        package = tmp_path / directory / PACKAGES["x86_64"].path
        package.parent.mkdir(parents=True)
        package.write_bytes(b"another package")

    options = ["--arch=x86_64", f"--channel={(tmp_path / 'channel').as_uri()}", "--cache=cache", "prefix"]
    command = [sys.executable, str(ROOT / "deploy/install_syft.py"), *options]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (result.returncode, "does not have the SHA-256 checksum" in result.stderr) == (1, True)
    assert not (tmp_path / "prefix").exists()
