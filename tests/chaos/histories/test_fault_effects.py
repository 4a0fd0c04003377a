"""Tests the effect of each process and disk fault on clients.

A fault must fail requests in its own region, at most delay requests in other regions, and have no effect once healed.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from chaos.disk.control import LossyMount, fuse_unavailable_reason
from chaos.histories.faults import FaultEnvironment, NemesisFault, make_injection
from chaos.histories.recorder import HistoryClient, HistoryRecorder, RequestNotSent
from chaos.histories.run import LOW_LATENCY_TOPOLOGY
from chaos.lab.cluster import LabSettings, create_lab
from chaos.lab.topology import parse_topology
from consensus.system.clock import monotonic
from tests.support.waiting import TIMEOUT_SECONDS, until

pytestmark = [
    pytest.mark.skipif(bool(fuse_unavailable_reason()), reason=f"FUSE: {fuse_unavailable_reason()}"),
    pytest.mark.timeout(300),
]

REFUSED, IN_DOUBT = -1, 0
EXPECTED_STATUS = {
    "disk-full": 507,
    "freeze": IN_DOUBT,
    "freeze-gateway": IN_DOUBT,
    "freeze-metadata": IN_DOUBT,
    "kill": REFUSED,
    "drain": REFUSED,
}
KILLED_PROCESS = {"kill-gateway": "gateway", "kill-metadata": "metadata", "kill-replicator": "replicator"}


@pytest.fixture
async def environment(tmp_path: Path) -> AsyncIterator[FaultEnvironment]:
    topology = parse_topology(LOW_LATENCY_TOPOLOGY)
    with contextlib.ExitStack() as stack:
        disks = {name: stack.enter_context(LossyMount(tmp_path / f"disk-{name}")) for name in topology.regions}
        settings = LabSettings(data={name: disk.directory for name, disk in disks.items()})
        lab = stack.enter_context(create_lab(topology, tmp_path / "lab", kind="loopback", settings=settings))
        try:
            await lab.start()
            yield FaultEnvironment(lab, disks)
        finally:
            await lab.close()


async def _push(environment: FaultEnvironment, region: str, content: str) -> int:
    """Push the first blob of a new repository. A write intent would let later ones succeed without the log."""
    repository = f"app-{secrets.token_hex(8)}"
    addresses = {name: node.address for name, node in environment.lab.nodes.items()}
    async with HistoryClient("c1", addresses, HistoryRecorder()) as client:
        try:
            return (await client.push(region, repository, content.encode())).status
        except RequestNotSent:
            return REFUSED


async def _push_succeeds(environment: FaultEnvironment, region: str, content: str) -> bool:
    """Return whether a push succeeds. Retry while a leader is elected and the faulty member's lease expires."""
    deadline = monotonic() + TIMEOUT_SECONDS
    while (status := await _push(environment, region, content)) in {IN_DOUBT, 503} and monotonic() < deadline:
        pass
    return status == 201


async def test_fault_fails_requests_only_in_its_region_until_healed(environment: FaultEnvironment) -> None:
    for kind, status in EXPECTED_STATUS.items():
        injection = make_injection(NemesisFault(kind, "us", 0, 0), "us", environment)
        await injection.inject()
        assert await _push(environment, "us", f"{kind} local") == status, kind
        assert await _push_succeeds(environment, "eu", f"{kind} remote"), kind
        if status != IN_DOUBT:
            assert await _push(environment, "us", f"{kind} local, while lagging") == status, kind
        await injection.heal()
        await environment.lab.wait_ready("us")
        assert await _push_succeeds(environment, "us", f"{kind} healed"), kind


async def test_node_restarts_child_process_killed_by_fault(environment: FaultEnvironment) -> None:
    node = environment.lab.nodes["us"]
    for fault, kind in KILLED_PROCESS.items():
        (before,) = node.pids_of(kind)
        died = node.count_events("process_died")
        await make_injection(NemesisFault(fault, "us", 0, 0), "us", environment).inject()
        await until(lambda: node.count_events("process_died") > died)  # noqa: B023
        await environment.lab.wait_ready("us")
        assert node.pids_of(kind) != [before]
