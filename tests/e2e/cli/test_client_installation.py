"""The wheel without the extra `server`, in a new environment."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from hatchling.builders.wheel import WheelBuilder

from tests.clients.layouts import Layout
from tests.support.cli import MERIDIAN, clean_environment
from tests.support.nodes import running_node

ROOT = Path(__file__).parents[3]
PACKAGES = ROOT / ".venv/tools/client-packages"
UV = Path(sys.executable).with_name("uv")
MAX_CLIENT_BYTES = 80_000_000
PASSWORD = "the password of alice"


@pytest.fixture
def client(tmp_path: Path) -> Path:
    """A new environment without pip and setuptools, in which the client is installed with its bytecode."""
    if not PACKAGES.exists() or not UV.exists():
        pytest.skip("run `make .venv/.runtime` and `.ci/install-clients client`")

    environment = tmp_path / "venv"
    (wheel,) = WheelBuilder(str(ROOT)).build(directory=str(tmp_path), versions=["standard"])
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", environment], check=True)
    options = ["--no-config", "--no-cache", "--no-index", f"--find-links={PACKAGES}", "--compile-bytecode"]
    subprocess.run([UV, "pip", "install", f"--python={environment}", *options, wheel], check=True)
    return environment


def test_client_is_small_and_manages_images(client: Path, tmp_path: Path) -> None:
    size_bytes = sum(file.stat().st_size for file in (client / "lib").rglob("*") if file.is_file())
    assert size_bytes <= MAX_CLIENT_BYTES

    images = Layout(tmp_path / "images")
    digest = images.tag("v1", images.add_image(seed="laptop"))
    (tmp_path / "quota.yaml").write_text("{kind: Quota, name: team, spec: {max_bytes: 1GiB}}")
    variables = {"XDG_CONFIG_HOME": str(tmp_path), "DOCKER_CONFIG": str(tmp_path), "PYTHONPATH": ""}

    def run(program: list[str], line: str, stdin: str = "") -> str:
        command = [*program, *line.split()]
        return subprocess.check_output(command, cwd=tmp_path, env=clean_environment(variables), input=stdin, text=True)

    meridian = [str(client / "bin/meridian")]
    helper = [str(client / "bin/docker-credential-meridian")]
    with running_node(tmp_path / "node", gateways=1, settings={"auth.mode": "rbac"}) as node:
        run(MERIDIAN, f"user create alice --role admin --password-stdin --config {node.config_file}", PASSWORD)
        run(meridian, f"login {node.address} --username alice --password-stdin --docker", PASSWORD)
        run(MERIDIAN, "image import oci:images --prefix team/app")

        assert json.loads(run(helper, "get", node.address))["Username"] == "alice"
        assert "team/app" in run(meridian, "repo list")
        assert "Quota/team created" in run(meridian, "apply -f quota.yaml")
        assert "promoted 1 image" in run(meridian, "image promote team/app:v1 --to team/released")
        assert digest[:19] in run(meridian, "tag list team/released")
        assert digest in run(meridian, "image check team/released:v1 --json")
