"""Runs crane against a node that holds its port but has no gateway."""

from pathlib import Path

import pytest

from tests.clients.layouts import Layout
from tests.clients.workspace import Workspace
from tests.support.nodes import running_node
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def test_crane_push_fails_instead_of_waiting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "uvloop.py").write_text("import signal\nprint('importing', flush=True)\nsignal.pause()")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    layout = Layout(tmp_path / "image")
    layout.tag("v1", layout.add_image(seed="single"))
    with running_node(tmp_path / "node", start=False) as node:
        node.start()
        eventually(lambda: "importing" in node.log_tail())
        result = Workspace(tmp_path / "home", node.address).run_unchecked(
            "crane", "push", "--insecure", tmp_path / "image", f"{node.address}/team/app:v1"
        )
        assert result.returncode == 1
        assert "UNAVAILABLE: this node is starting" in result.stderr
        assert node.is_running
