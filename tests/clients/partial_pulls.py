"""Partial pulls with Podman, which downloads only the files of a layer that it does not have yet."""

from __future__ import annotations

import json
import re
from pathlib import Path

from tests.clients.workspace import Workspace
from tests.support.content import noise

# Only the overlay driver supports partial pulls. Without `skip_mount_home`, it would leave a mount behind.
PARTIAL_PULLS = """
[storage]
driver = "overlay"
graphroot = "{root}/storage"
runroot = "{root}/run"
[storage.options]
pull_options = {{enable_partial_images = "true"}}
[storage.options.overlay]
skip_mount_home = "true"
"""
# On a busy machine, Podman 4.3 ends a few percent of its partial pulls with this error, also when it pulls from
# distribution. It then downloads the whole layer.
PODMAN_RACE = re.compile("Failed to retrieve partial blob: chmod .*: bad file descriptor")


def blob_bytes_served(access_logs: list[Path], repository: str) -> int:
    """Return the number of bytes that the nodes have sent in responses for the repository's blobs."""
    lines = (line for log in access_logs for line in log.read_text().split("\n")[:-1] if f'"{repository}"' in line)
    return sum(record["bytes_out"] for record in map(json.loads, lines) if record.get("route") == "blob")


def version_files(version: str) -> dict[str, bytes]:
    """Return 20 MB of files. Every tenth file depends on the version."""
    return {f"data/{n:03}": noise(100_000, n if n % 10 else f"{version}/{n}") for n in range(200)}


def pull_old_and_new(workspace: Workspace, target: str) -> bool:
    """Pull `old` and then `new` into an empty storage. Return False if Podman's own race ended a partial pull."""
    storage = Path(workspace.environment["CONTAINERS_STORAGE_CONF"])
    storage.write_text(PARTIAL_PULLS.format(root=workspace.directory / "overlay"))
    workspace.run("podman", "rmi", "--all", "--force")  # Podman would ignore another path for the storage.
    for version in ("old", "new"):
        pull = workspace.run_unchecked("podman", "--log-level=debug", "pull", "--quiet", f"{target}/{version}")
        assert pull.returncode == 0, pull.stderr
        if PODMAN_RACE.search(pull.stderr):
            return False
    return True
