"""Starts the WAN lab with a client process in each region."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from bench.harness.load import LoadFailed
from bench.transfers import region_client
from chaos.lab.cluster import Lab, create_lab
from chaos.lab.topology import CongestionControl, load_topology

LINK_BYTES_PER_SECOND = 200e6 / 8  # The bandwidth of each WAN link.


class RegionClientProcess:
    """A `region_client` process that runs commands inside one region of the lab."""

    def __init__(self, lab: Lab, region: str) -> None:
        self._process = subprocess.Popen(
            lab.command(region, sys.executable, "-P", "-m", region_client.__name__),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])},
        )

    def call(self, command: str, **arguments: object) -> dict[str, Any]:
        """Run one command in the client process and return its result.

        Raises:
            LoadFailed: the command failed, or the process has exited.
        """
        assert self._process.stdin
        assert self._process.stdout
        print(json.dumps((command, arguments)), file=self._process.stdin, flush=True)
        result: dict[str, Any] = json.loads(self._process.stdout.readline() or '{"error": "the client exited"}')
        if "error" in result:
            raise LoadFailed(f"{command} {arguments}: {result['error']}")
        return result

    def close(self) -> None:
        """Stop the process and wait for it to exit."""
        assert self._process.stdin
        assert self._process.stdout
        self._process.stdin.close()
        self._process.wait(10)
        self._process.stdout.close()


@contextmanager
def lab_cluster(
    congestion_control: CongestionControl, directory: Path
) -> Iterator[tuple[Lab, dict[str, RegionClientProcess]]]:
    """Start a lab of three regions, with one client process in each."""
    topology = load_topology()
    topology = replace(topology, congestion_control=dict.fromkeys(topology.regions, congestion_control))
    with create_lab(topology, directory, kind="namespaces") as running_lab, ExitStack() as stack:
        asyncio.run(running_lab.start())
        clients = {region: RegionClientProcess(running_lab, region) for region in topology.regions}
        for client in clients.values():
            stack.callback(client.close)
        yield running_lab, clients
