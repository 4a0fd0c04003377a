"""The quick start on the oldest and the newest supported Python, which `.ci/install-clients pythons` installs."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import httpx
import pytest

from chaos.harness.ports import free_base_port
from node.local.cluster import LocalCluster
from tests.support.cli import clean_environment
from tests.support.waiting import eventually

ROOT = Path(__file__).parents[3]
SUPPORTED = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())
OLDEST = SUPPORTED[0]
NEWEST = SUPPORTED[-1]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def environment_of(version: str) -> Path:
    directory = ROOT / f".venv/python{version}"
    if not (directory / ".runtime").exists():
        pytest.skip(f"Python {version} is not installed; run .ci/install-clients pythons")
    return directory


@pytest.mark.parametrize("version", [OLDEST, NEWEST])
def test_cluster_runs_the_demo_describes_its_api_and_scans(version: str, tmp_path: Path) -> None:
    base_port = free_base_port()
    settings = {"BASE_PORT": str(base_port), "MERIDIAN_DATA": str(tmp_path), "REGIONS": "eu,us", "MAKEFLAGS": ""}
    environment = clean_environment(settings | {"SYFT_CHANNEL": (tmp_path / "no-channel").as_uri()})
    # The empty RUNTIME keeps make from installing anything.
    make = ["make", "--silent", "-C", str(ROOT), f"VENV={environment_of(version)}", "RUNTIME="]

    with subprocess.Popen([*make, "up"], env=environment, stdout=subprocess.PIPE, text=True) as up:
        try:
            assert up.stdout is not None
            assert any(line.startswith("ready") for line in up.stdout)
            assert "Sample resources: " in subprocess.check_output([*make, "demo"], env=environment, text=True)

            login = ("admin", LocalCluster.from_environment(settings).admin_password())
            url = f"http://127.0.0.1:{base_port + 2}/api/v1"
            with httpx.Client(base_url=url, auth=login, timeout=60, trust_env=False) as api:
                assert "/advisories/feeds" in api.get("/openapi.json").raise_for_status().text
                eventually(lambda: "DEMO-2026-" in api.get("/scans/demo/shop/web?reference=1.8.0").text, 120)
        finally:
            up.terminate()
            up.communicate()


def test_make_replaces_the_environment_of_another_python(tmp_path: Path) -> None:
    oldest = environment_of(OLDEST) / "bin/python"
    newest = environment_of(NEWEST) / "bin/python"
    subprocess.run([oldest, "-m", "venv", "--without-pip", tmp_path], check=True)
    (tmp_path / ".runtime").touch()
    (tmp_path / "tools").mkdir()

    def make(python: Path) -> str:
        installers = ["INSTALL=echo installing", "PIP=echo installing"]
        command = ["make", f"PYTHON={python}", f"VENV={tmp_path}", *installers, f"{tmp_path}/.runtime"]
        return subprocess.check_output(command, cwd=ROOT, env=clean_environment({"MAKEFLAGS": ""}), text=True)

    assert "installing" not in make(oldest)
    assert "installing" in make(newest)
    assert f"Python {NEWEST}." in subprocess.check_output([tmp_path / "bin/python", "--version"], text=True)
    assert (tmp_path / "tools").exists()
