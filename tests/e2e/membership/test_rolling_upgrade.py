"""`meridian cluster upgrade` against three real members, which the test restarts when the command asks for it."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from chaos.harness.cluster import ProcessCluster
from tests.support.cli import MERIDIAN
from tests.support.nodes import running_cluster
from tests.support.oci_client import push_layers
from tests.support.upgrade.next_build import NEXT_RELEASE, create_next_build
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

MEMBERS = ("ap-1", "eu-1", "us-1")
# The command returns before the member stops, as one that only asks for a restart does.
REQUEST_RESTART = 'touch "requests/$MERIDIAN_MEMBER"'


@dataclass
class Operator:
    """Runs the command through the leader, and records the members that it asks to restart."""

    cluster: ProcessCluster
    directory: Path
    leader: str
    restarted: list[str] = field(default_factory=list)

    def restart(self, name: str) -> None:
        assert all(self.cluster[other].is_running for other in MEMBERS if other != name)
        if self.cluster[name].is_running:
            self.cluster[name].stop()
        self.cluster[name].start()

    def upgrade(self, *options: str, action: Callable[[str], object] | None = None) -> tuple[int, str]:
        """Return the exit code and the output. `action` replaces `restart`."""
        server = f"--server=unix://{self.cluster[self.leader].api_socket}"
        command = [*MERIDIAN, "cluster", "upgrade", server, f"--exec={REQUEST_RESTART}"]
        with (self.directory / "output").open("w") as output:
            process = subprocess.Popen(
                [*command, "--settle=0", *options], cwd=self.directory, stdout=output, stderr=output
            )

        def has_ended() -> bool:
            for request in (self.directory / "requests").iterdir():
                request.unlink()
                self.restarted.append(request.name)
                (action or self.restart)(request.name)
            return process.poll() is not None

        try:
            eventually(has_ended, 200)
        finally:
            process.kill()
        return process.wait(), (self.directory / "output").read_text()


@pytest.fixture
def operator(tmp_path: Path) -> Iterator[Operator]:
    (tmp_path / "requests").mkdir()
    with running_cluster(tmp_path, *MEMBERS, gateways=1, relayed=()) as cluster:
        cluster["ap-1"].api("/cluster/leader", {"member": "ap-1"}).raise_for_status()  # Its name sorts first.
        operator = Operator(cluster, tmp_path, "ap-1")
        eventually(lambda: operator.upgrade("--dry-run")[0] == 0)
        yield operator


def test_upgrade_stops_at_a_member_that_does_not_come_back_and_resumes(operator: Operator) -> None:
    assert operator.restarted == []

    code, output = operator.upgrade("--timeout=1s", action=lambda name: operator.cluster[name].kill())
    assert (code, operator.restarted) == (3, ["eu-1"]), output
    assert "eu-1 did not come back" in output

    code, output = operator.upgrade('--exec=[ "$MERIDIAN_MEMBER" = eu-1 ] && ' + REQUEST_RESTART)
    assert (code, operator.restarted) == (1, ["eu-1", "eu-1"]), output
    assert "the command for us-1 failed with exit code 1" in output

    code, output = operator.upgrade()
    assert (code, operator.restarted[2:]) == (0, ["us-1", "ap-1"]), output
    assert not (operator.directory / "meridian-upgrade.json").exists()


def test_only_copy_blocks_the_upgrade_until_a_drain_has_copied_it(operator: Operator) -> None:
    cluster = operator.cluster
    cluster["eu-1"].apply({"kind": "CopyRule", "name": "one", "spec": {"repositories": ["**"], "copies": 1}})
    with cluster["eu-1"].client() as client:
        push_layers(client, "v1", b"only in eu")
    eventually(lambda: "only copy" in operator.upgrade("--dry-run")[1])
    code, output = operator.upgrade("--timeout=1s")
    assert (code, operator.restarted) == (3, []), output
    assert "eu-1 was not stopped: eu-1 has the only copy of" in output

    build = create_next_build(operator.directory / "next")

    def install(name: str) -> None:
        assert cluster[name].api("/cluster/status").json()["drained_regions"] == [name[:2]]
        cluster[name].stop()
        cluster[name].use_source_root(build)
        operator.restart(name)

    code, output = operator.upgrade("--drain", f"--release={NEXT_RELEASE}", action=install)
    assert (code, operator.restarted) == (0, ["eu-1", "us-1", "ap-1"]), output
    assert cluster["eu-1"].api("/cluster/status").json()["drained_regions"] == []
    code, output = operator.upgrade(f"--release={NEXT_RELEASE}", "--json")
    assert (code, json.loads(output)) == (0, {"upgraded": []})
