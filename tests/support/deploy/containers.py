"""Podman with storage of its own, so that tests neither see nor change the machine's images and containers."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.deploy.tools import DEPLOY_TOOLS, require_root, run, run_unchecked

BASE_IMAGE = "localhost/base:bookworm"
DOWNLOADS = DEPLOY_TOOLS / "downloads"  # The packages of requirements.lock, for `pip --no-index --find-links`.
# Podman's default limits can be above those that this process is allowed to set.
_CONTAINERS_CONF = """
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
runtime = "runc"
tmp_dir = "{directory}/tmp"
[network]
network_config_dir = "{directory}/networks"
"""
# Without `skip_mount_home`, any Podman process can leave a mount behind, even one that cleans up in the background.
_STORAGE_CONF = """
[storage]
driver = "{driver}"
graphroot = "{directory}/storage"
runroot = "{directory}/run"
[storage.options.overlay]
skip_mount_home = "true"
"""


@dataclass(frozen=True)
class Podman:
    """Runs `podman ARGUMENTS...` when called. `variables` makes buildah and skopeo use the same storage."""

    directory: Path

    @property
    def variables(self) -> dict[str, str]:
        return {
            "CONTAINERS_CONF": str(self.directory / "containers.conf"),
            "CONTAINERS_STORAGE_CONF": str(self.directory / "storage.conf"),
        }

    def __call__(self, *arguments: str | Path, stdin: str = "") -> str:
        return run("podman", *arguments, variables=self.variables, stdin=stdin)

    def unchecked(self, *arguments: str | Path, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return run_unchecked("podman", *arguments, variables=self.variables, stdin=stdin)


@contextmanager
def empty_podman(driver: str = "overlay") -> Iterator[Podman]:
    """Yield a Podman that has no images."""
    require_root()
    with TemporaryDirectory(prefix="podman-") as directory:  # Podman limits the length of these paths.
        podman = Podman(Path(directory))
        (podman.directory / "containers.conf").write_text(_CONTAINERS_CONF.format(directory=directory))
        (podman.directory / "storage.conf").write_text(_STORAGE_CONF.format(directory=directory, driver=driver))
        yield podman


@contextmanager
def private_podman() -> Iterator[Podman]:
    """Yield a Podman that has BASE_IMAGE, which is Debian with Python and systemd. Remove its containers on exit."""
    if not (DEPLOY_TOOLS / "base.tar").exists():
        pytest.skip("the base image is not installed; run `make test-deploy`")
    with empty_podman() as podman:
        try:
            podman("import", "--quiet", DEPLOY_TOOLS / "base.tar", BASE_IMAGE)
            yield podman
        finally:
            podman.unchecked("rm", "--all", "--force", "--time=0")
