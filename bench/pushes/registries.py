"""Starts Meridian, zot and distribution in the regions of one lab, all with TLS and authentication."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.harness import servers
from bench.harness.credentials import HTPASSWD, HTPASSWD_ACCOUNT
from bench.harness.load import LoadFailed
from bench.harness.servers import DISTRIBUTION_3, ZOT, ServerSpec
from chaos.harness.access import RBAC, create_robot
from chaos.lab.cluster import Lab, LabSettings, create_lab
from chaos.lab.topology import load_topology
from consensus.version import RELEASE
from node.cluster.settings import ClusterSettings

ORIGIN = "eu"  # The region of Meridian's leader, and of the other registries' only writable server.
OTHER_PRODUCTS = (DISTRIBUTION_3, ZOT)
_PORTS = {DISTRIBUTION_3.name: 6000, ZOT.name: 6001}
_USER, _PASSWORD = HTPASSWD_ACCOUNT


@dataclass(frozen=True)
class Endpoint:
    """The HOST:PORT of a registry, and the user name and secret of an account that may pull and push."""

    address: str
    credentials: tuple[str, str]


class RegistryLab:
    """A running lab. `meridian` has the endpoint of each region, and every server presents `certificate`."""

    def __init__(self, lab: Lab, directory: Path, stack: ExitStack) -> None:
        self.lab = lab
        self.directory = directory
        self.certificate = directory / "tls.crt"
        self.meridian: dict[str, Endpoint] = {}
        self._key = directory / "tls.key"
        self._stack = stack

    def host(self, region: str) -> str:
        """Return the IP address of a region."""
        return self.lab.nodes[region].address.rpartition(":")[0]

    async def start_meridian(self) -> None:
        """Create the certificate, start a node in each region with the leader in `ORIGIN`, and create a robot."""
        addresses = ",".join(f"IP:{self.host(region)}" for region in self.lab.nodes)
        options = (
            "-x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=bench -out tls.crt -keyout tls.key"
        )
        command = [servers.program("openssl"), "req", *options.split(), "-addext", f"subjectAltName={addresses}"]
        await asyncio.to_thread(subprocess.run, command, cwd=self.directory, check=True, capture_output=True)

        tls = {"listen.tls_certificate": str(self.certificate), "listen.tls_key": str(self._key)}
        for node in self.lab.nodes.values():
            node.configure({**RBAC, **tls, "listen.allow_remote_admin": True})
        await self.lab.start()
        await self.lab.move_leader(ORIGIN)
        robot = create_robot(self.lab.nodes[ORIGIN], _USER, "maintainer")
        self.meridian = {region: Endpoint(node.address, robot) for region, node in self.lab.nodes.items()}

    def start_other(self, product: ServerSpec, region: str, *, mirror_of: Endpoint | None = None) -> Endpoint:
        """Start zot or distribution in a region. As a mirror, it fetches the images that clients ask for.

        Raises:
            ServerMissing: the program is not installed.
            ServerFailed: the server did not start.
        """
        directory = self.directory / f"{product.name}-{region}"
        directory.mkdir()
        (directory / "htpasswd").write_text(HTPASSWD)
        configure = self._zot_config if product is ZOT else self._distribution_config
        address = f"{self.host(region)}:{_PORTS[product.name]}"
        config_file = directory / "config.json"
        config_file.write_text(json.dumps(configure(directory, address, mirror_of)))

        command = self.lab.command(region, servers.program(product.program), "serve", str(config_file))
        environment = {"PATH": servers.PATH, "HOME": str(directory), **self.trust, **product.environment}
        self._stack.enter_context(servers.running(command, directory, f"https://{address}/v2/", environment))
        return Endpoint(address, (_USER, _PASSWORD))

    @property
    def trust(self) -> Mapping[str, str]:
        """The environment variables that make a program trust only `certificate`."""
        return {"SSL_CERT_FILE": str(self.certificate), "SSL_CERT_DIR": os.devnull}

    def _distribution_config(self, directory: Path, address: str, mirror_of: Endpoint | None) -> dict[str, Any]:
        config = {
            "version": "0.1",
            "storage": {
                "filesystem": {"rootdirectory": str(directory / "data")},
                "cache": {"blobdescriptor": "inmemory"},
            },
            "http": {"addr": address, "tls": {"certificate": str(self.certificate), "key": str(self._key)}},
            "auth": {"htpasswd": {"realm": "bench", "path": str(directory / "htpasswd")}},
        }
        if mirror_of:
            config["proxy"] = {"remoteurl": f"https://{mirror_of.address}", "username": _USER, "password": _PASSWORD}
        return config

    def _zot_config(self, directory: Path, address: str, mirror_of: Endpoint | None) -> dict[str, Any]:
        host, _, port = address.rpartition(":")
        config: dict[str, Any] = {
            "storage": {"rootDirectory": str(directory / "data"), "gcDelay": "24h"},
            "http": {
                "address": host,
                "port": port,
                "tls": {"cert": str(self.certificate), "key": str(self._key)},
                "auth": {"htpasswd": {"path": str(directory / "htpasswd")}},
            },
        }
        if mirror_of:
            credentials_file = directory / "credentials.json"
            credentials_file.write_text(json.dumps({mirror_of.address: {"username": _USER, "password": _PASSWORD}}))
            upstream = {"urls": [f"https://{mirror_of.address}"], "onDemand": True, "tlsVerify": True}
            config["extensions"] = {"sync": {"credentialsFile": str(credentials_file), "registries": [upstream]}}
        return config


@contextmanager
def registry_lab(directory: Path) -> Iterator[RegistryLab]:
    """Run Meridian in the default lab for the duration of the block, and stop all servers afterwards.

    Raises:
        LoadFailed: the leader is no longer in `ORIGIN` at the end, so the measurements do not count.
    """
    settings = LabSettings(default_copies=ClusterSettings().default_copies)
    with create_lab(load_topology(), directory, kind="namespaces", settings=settings) as lab, ExitStack() as stack:
        registries = RegistryLab(lab, directory, stack)
        asyncio.run(registries.start_meridian())
        yield registries
        leader = asyncio.run(lab.leader())
        if leader != ORIGIN:
            raise LoadFailed(
                f"the leader moved from {ORIGIN} to {leader} during the run. Repeat it on an idle machine."
            )


def describe_setup() -> str:
    """Return a paragraph about the lab and the servers."""
    others = " and ".join(f"{product.name} {servers.version(product)}" for product in OTHER_PRODUCTS)
    return (
        "The lab's links carry 200 Mbit/s, with round trips of 80 ms (eu-us), 150 ms (us-ap) and 220 ms (eu-ap). "
        f"Every server uses TLS. Meridian {RELEASE} has its leader in {ORIGIN}, and issues tokens to a robot. As by "
        "default, a push returns when a second region has its layers. "
        f"The other registries, {others}, keep one copy. They use basic authentication, which saves their clients the "
        "request for a token."
    )
