"""Remote commands with pasted references, in a process that lacks what macOS or Windows lacks."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.harness.node import NodeProcess
from tests.clients.layouts import Layout
from tests.support.cli import MERIDIAN, clean_environment
from tests.support.project import other_system

PASSWORD = "the password of alice"


@pytest.fixture
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    node = NodeProcess(tmp_path_factory.mktemp("node"), {"node.gateways": 1, "auth.mode": "rbac"})
    try:
        node.start_and_wait()
        command = [*MERIDIAN, "user", "create", "alice", "--role=admin", "--password-stdin"]
        subprocess.run(command, cwd=node.directory, env=clean_environment({}), input=PASSWORD, text=True, check=True)
        yield node
    finally:
        node.kill()


def expectations(host: str, digest: str) -> list[tuple[str, int, str]]:
    """Return command lines in order, each with its exit code and a part of its output."""
    image = f"{host}/team/app:v1"
    return [
        ("serve --config x.toml", 1, "`meridian serve` needs Linux"),
        ("backup create here", 1, "needs Linux"),
        ("doctor", 2, "--server"),
        ("explain Quota", 0, "max_bytes"),
        (f"login {host} --username alice --password-stdin", 0, "alice"),
        ("image import oci:images --prefix team/app", 0, ""),
        ("apply -f rule.yaml", 0, "Quota/team created"),
        ("doctor", 0, "errors: 0"),
        ("status", 0, ""),
        (f"tag list {image}", 0, digest[:19]),
        (f"tag history docker://{image}@{digest}", 0, "tag.set"),
        (f"events --repository {image}", 0, "team/app"),
        (f"auth can-i pull http://{image}", 0, "yes"),
        (f"image replicate {image}", 0, "is complete"),
        (f"image promote {image}@{digest} --to {host}/docker.io/app", 0, "promoted 1 image"),
        ("tag list docker.io/app", 0, "v1"),
        (f"image export exported --repository {host}/team/app", 0, ""),
        (f"tag rollback {image}@sha256:{'0' * 64}", 1, "use --to"),
        (f"retention run --repository {image}", 2, "whole repository"),
        (f"image purge other.example:5000/team/app@{digest} --yes", 2, "add --server other.example:5000"),
        (f"image purge {image}@{digest} --dry-run", 0, "team/app"),
        (f"image purge {image}@{digest[:19]} --dry-run", 0, "team/app"),
        (f"image purge {digest[:19]} --dry-run", 0, "team/app"),
        (f"image purge {digest[:18]} --yes", 2, "at least 12 characters"),
        (f"image check {image}", 0, ""),
        (f"image diff {image} docker.io/app:v1", 0, ""),
        (f"repo delete {image} --yes", 2, "whole repository"),
        ("repo delete docker://docker.io/app --yes", 2, "add --server docker.io"),
        (f"tag delete {image}@{digest} --yes", 0, "deleted 1 tag"),
        ("logout", 0, ""),
    ]


def test_remote_commands_work_without_linux(node: NodeProcess, tmp_path: Path) -> None:
    images = Layout(tmp_path / "images")
    digest = images.tag("v1", images.add_image(seed="laptop"))
    (tmp_path / "rule.yaml").write_text("{kind: Quota, name: team, spec: {max_bytes: 1GiB}}")
    expected = expectations(node.address, digest)

    command = [sys.executable, "-P", other_system.__file__, json.dumps([line for line, _, _ in expected])]
    environment = clean_environment({"XDG_CONFIG_HOME": str(tmp_path), "STDIN": PASSWORD})
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr

    for (line, code, text), (actual_code, output) in zip(expected, json.loads(result.stdout), strict=True):
        assert (actual_code, text in output) == (code, True), f"{line}: {output}"
        assert "is not the address" not in output
    assert digest in (tmp_path / "exported/index.json").read_text()
