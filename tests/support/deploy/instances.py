"""Containers with systemd that stand in for EC2 instances, and run the user data that Terraform gave to moto."""

from __future__ import annotations

import base64
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.deploy.aws import AWS_CLI, AWS_VARIABLES, Moto
from tests.support.deploy.containers import private_podman
from tests.support.deploy.hosts import Host
from tests.support.deploy.tools import run
from tests.support.waiting import eventually

_AWS_COMMAND = '#!/bin/sh\nPYTHONPATH=/opt/awscli exec python3 -m awscli "$@"\n'


@dataclass
class Instance(Host):
    """One node. Its data volume is a loop device."""

    user_data: str
    directory: Path
    volume_id: str
    device: str

    def boot(self) -> None:
        """Start a new instance with a new root file system, and run the user data as cloud-init would."""
        self.start(
            f"--device={self.device}:/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_{self.volume_id.replace('-', '')}",
            f"--volume={AWS_CLI}:/opt/awscli:ro",
            f"--volume={self.directory}/aws:/usr/local/bin/aws:ro",
            f"--volume={self.directory}/aws.conf:/etc/systemd/system.conf.d/aws.conf:ro",
            *(f"--env={name}={value}" for name, value in AWS_VARIABLES.items()),
        )
        self.podman("exec", "--interactive", self.name, "tee", "/user-data", stdin=self.user_data)
        self.run("bash", "/user-data")

    def terminate(self, *, lose_volume: bool) -> None:
        """Kill the instance, and optionally replace its volume with a blank one."""
        self._ip("link", "delete", self.name)  # Closing sockets can keep the old network namespace alive.
        self.podman("rm", "--force", "--time=0", self.name)
        if lose_volume:
            # The kernel unmounts the volume some time after the container has gone.
            eventually(lambda: _is_unused(self.device))
            run("blkdiscard", "--force", "--zeroout", self.device)


def _is_unused(device: str) -> bool:
    try:
        os.close(os.open(device, os.O_RDONLY | os.O_EXCL))
    except OSError:
        return False
    return True


@contextmanager
def _blank_volume(path: Path) -> Iterator[str]:
    run("truncate", "--size=2G", path)
    device = run("losetup", "--find", "--show", path)
    try:
        yield device
    finally:
        run("losetup", "--detach", device)
        path.unlink()


@contextmanager
def instances(moto: Moto, nodes: dict[str, dict[str, str]], regions: dict[str, str]) -> Iterator[dict[str, Instance]]:
    """Yield an instance that has not booted yet for each node. `regions` maps region names to AWS regions."""
    (moto.directory / "aws").write_text(_AWS_COMMAND)
    (moto.directory / "aws").chmod(0o755)
    assignments = " ".join(f"{name}={value}" for name, value in AWS_VARIABLES.items())
    (moto.directory / "aws.conf").write_text(f"[Manager]\nDefaultEnvironment={assignments}\n")
    with ExitStack() as stack:
        devices = {name: stack.enter_context(_blank_volume(moto.directory / f"{name}.img")) for name in nodes}
        podman, result = stack.enter_context(private_podman()), {}
        for name, node in nodes.items():
            query = (
                "ec2",
                "describe-instance-attribute",
                "--attribute=userData",
                f"--instance-id={node['instance_id']}",
            )
            user_data = base64.b64decode(moto(*query, region=regions[node["region"]])["UserData"]["Value"]).decode()
            result[name] = Instance(
                name,
                node["private_ip"],
                podman,
                moto.prefix,
                user_data,
                moto.directory,
                node["volume_id"],
                devices[name],
            )
        try:
            yield result
        finally:
            for name, instance in result.items():
                (moto.directory / f"{name}.log").write_text(instance.journal())
