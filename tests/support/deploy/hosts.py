"""Containers that run systemd and are connected by a bridge, in place of servers."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

from tests.support.deploy.containers import BASE_IMAGE, Podman
from tests.support.deploy.tools import run
from tests.support.waiting import eventually

BRIDGE = "hosts0"  # It has the address 10.0.0.1/8, so it reaches every host.
CONFIG = "--config=/etc/meridian/meridian.toml"


@dataclass
class Host:
    """One server. `network` is the command that runs its arguments in the network namespace of the bridge."""

    name: str
    address: str
    podman: Podman
    network: tuple[str, ...]

    def start(self, *options: str) -> None:
        """Start the host with a new root file system, and with further options of `podman run`."""
        self.podman(
            *("run", "--detach", f"--name={self.name}", "--network=none", "--systemd=always", "--cap-add=SYS_ADMIN"),
            *(*options, BASE_IMAGE, "/lib/systemd/systemd"),
        )
        pid = self.podman("inspect", "--format={{.State.Pid}}", self.name)
        # A replacement keeps the MAC address, as an ENI does.
        mac = "02:00:" + ":".join(f"{int(octet):02x}" for octet in self.address.split("."))
        self._ip("link", "add", self.name, "type", "veth", "peer", "name", "eth0", "address", mac, "netns", pid)
        self._ip("link", "set", self.name, "master", BRIDGE, "up")
        commands = f"address add {self.address}/8 dev eth0\nlink set eth0 up\n"
        run("nsenter", f"--target={pid}", "--net", "ip", "-batch", "-", stdin=commands)
        eventually(lambda: self.succeeds("systemctl", "is-active", "multi-user.target"), 120)

    def isolate(self, isolated: bool) -> None:
        """Cut or restore the host's network."""
        self._ip("link", "set", self.name, *(("nomaster",) if isolated else ("master", BRIDGE)))

    def run(self, *command: str) -> str:
        return self.podman("exec", self.name, *command)

    def succeeds(self, *command: str) -> bool:
        return self.podman.unchecked("exec", self.name, *command).returncode == 0

    def meridian(self, *arguments: str) -> Any:
        """Return the JSON output of a command, whatever its exit status, or None if it has none."""
        output = self.podman.unchecked("exec", self.name, "meridian", *arguments, CONFIG, "--json").stdout
        return json.loads(output or "null")

    def journal(self) -> str:
        """Return the node's log since this host was started, or "" if the host is not running."""
        return self.podman.unchecked("exec", self.name, "journalctl", "--unit=meridian", "--output=cat").stdout

    def events(self, name: str) -> list[str]:
        """Return the lines of the node's log for an event."""
        return [line for line in self.journal().splitlines() if f'"{name}"' in line]

    def _ip(self, *arguments: str) -> None:
        run(*self.network, "ip", *arguments)
