"""Runs `meridian cluster upgrade` against real members, and restarts them when the command asks for it."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from chaos.harness.cluster import ProcessCluster
from tests.support.cli import MERIDIAN
from tests.support.waiting import eventually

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
        assert all(self.cluster[other].is_running for other in self.cluster.nodes if other != name)
        if self.cluster[name].is_running:
            self.cluster[name].stop()
        self.cluster[name].start()

    def upgrade(self, *options: str, action: Callable[[str], object] | None = None) -> tuple[int, str]:
        """Return the exit code and the output. `action` replaces `restart`."""
        (self.directory / "requests").mkdir(exist_ok=True)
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
            eventually(has_ended, 600)
        finally:
            process.kill()
        return process.wait(), (self.directory / "output").read_text()
