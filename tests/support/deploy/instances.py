"""Containers with systemd that stand in for EC2 instances, and run the user data that Terraform gave to moto."""

from __future__ import annotations

import base64
import json
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.deploy.aws import AWS_CLI, AWS_VARIABLES, BRIDGE, Moto
from tests.support.deploy.containers import BASE_IMAGE, Podman, private_podman
from tests.support.deploy.tools import run
from tests.support.waiting import eventually

CONFIG = "--config=/etc/meridian/meridian.toml"
_AWS_COMMAND = '#!/bin/sh\nPYTHONPATH=/opt/awscli exec python3 -m awscli "$@"\n'


@dataclass
class Instance:
    """One node. `node` is its entry in the output `nodes`. Its data volume is a loop device."""

    name: str
    node: dict[str, str]
    user_data: str
    moto: Moto
    podman: Podman
    device: str

    @property
    def address(self) -> str:
        return self.node["private_ip"]

    def boot(self) -> None:
        """Start a new instance with a new root file system, and run the user data as cloud-init would."""
        directory, volume = self.moto.directory, self.node["volume_id"].replace("-", "")
        self.podman(
            *("run", "--detach", f"--name={self.name}", "--network=none", "--systemd=always", "--cap-add=SYS_ADMIN"),
            f"--device={self.device}:/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_{volume}",
            f"--volume={AWS_CLI}:/opt/awscli:ro",
            f"--volume={directory}/aws:/usr/local/bin/aws:ro",
            f"--volume={directory}/aws.conf:/etc/systemd/system.conf.d/aws.conf:ro",
            *(f"--env={name}={value}" for name, value in AWS_VARIABLES.items()),
            *(BASE_IMAGE, "/lib/systemd/systemd"),
        )
        pid = self.podman("inspect", "--format={{.State.Pid}}", self.name)
        # An ENI keeps its MAC address too.
        mac = "02:00:" + ":".join(f"{int(each):02x}" for each in self.address.split("."))
        self._ip("link", "add", self.name, "type", "veth", "peer", "name", "eth0", "address", mac, "netns", pid)
        self._ip("link", "set", self.name, "master", BRIDGE, "up")
        run("nsenter", f"--target={pid}", "--net", "ip", "-batch", "-", stdin=self._network_commands)
        eventually(lambda: self.succeeds("systemctl", "is-active", "multi-user.target"), 120)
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

    def isolate(self, isolated: bool) -> None:
        """Cut or restore the instance's network."""
        self._ip("link", "set", self.name, *(("nomaster",) if isolated else ("master", BRIDGE)))

    def run(self, *command: str) -> str:
        return self.podman("exec", self.name, *command)

    def succeeds(self, *command: str) -> bool:
        return self.podman.unchecked("exec", self.name, *command).returncode == 0

    def meridian(self, *arguments: str) -> Any:
        """Return the JSON output of a command, whatever its exit status, or None if it has none."""
        output = self.podman.unchecked("exec", self.name, "meridian", *arguments, CONFIG, "--json").stdout
        return json.loads(output or "null")

    def events(self, name: str) -> list[str]:
        """Return the node's log lines for an event, since this instance was created."""
        journal = self.run("journalctl", "--unit=meridian", "--output=cat")
        return [line for line in journal.splitlines() if f'"{name}"' in line]

    @property
    def _network_commands(self) -> str:
        return f"address add {self.address}/8 dev eth0\nlink set eth0 up\n"

    def _ip(self, *arguments: str) -> None:
        run(*self.moto.prefix, "ip", *arguments)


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
            result[name] = Instance(name, node, user_data, moto, podman, devices[name])
        try:
            yield result
        finally:
            for name in result:
                journal = podman.unchecked("exec", name, "journalctl", "--unit=meridian", "--output=cat")
                (moto.directory / f"{name}.log").write_text(journal.stdout)
