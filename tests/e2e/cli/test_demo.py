"""Runs `meridian local demo` repeatedly on a real local cluster. tests/test_smoke.py covers its first steps."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.local.machine import Machine, read_until, with_cleanup

pytestmark = pytest.mark.slow


def test_second_demo_adds_nothing_and_refused_resources_are_a_warning(tmp_path: Path) -> None:
    for machine in with_cleanup(Machine(tmp_path, "eu,us")):
        read_until(machine.up(), "ready")
        assert "8 pushed, 0 already present" in machine.cli("local", "demo")
        assert "DEMO-2026-0001" in machine.cli("image", "scan", "demo/shop/web:2.0.0", "--wait")
        assert "admitted with warnings" in machine.cli("image", "check", "demo/shop/web:2.0.0")
        status = machine.cli("advisories", "status")
        assert "older release" not in status
        assert "stale" not in status
        machine.cli("tag", "rollback", "demo/shop/web:latest")
        tags = machine.cli("tag", "list", "demo/shop/web", "--brief", "--json")

        output = machine.cli("local", "demo")

        assert "0 pushed, 8 already present" in output
        assert "ReplicationRule/demo/web" in output
        assert machine.cli("tag", "list", "demo/shop/web", "--brief", "--json") == tags
        host = machine.cluster.regions[1].directory.url().removeprefix("http://")
        assert "in region us" in machine.cli("image", "check", f"{host}/demo/shop/web:2.0.0").splitlines()[0]
        socket = f"--config={machine.cluster.regions[0].directory.config_file}"  # Only it can remove the last one.
        machine.cli("delete", "RoleBinding", "user-admin", socket)
        assert "warning: the sample resources were not applied" in machine.cli("local", "demo")
