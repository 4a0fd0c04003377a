"""Tests cluster members whose disks are full, failing or corrupt.

No acknowledged write may be lost, and a member that cannot trust its log must stop.
"""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator
from pathlib import Path
from statistics import median

import httpx
import pytest

from chaos.disk.control import LossyMount, fuse_unavailable_reason
from chaos.disk.faults import Fault
from chaos.harness.client import NO_TLS
from chaos.harness.cluster import REGION_NAMES, ProcessCluster, loopback_cluster
from consensus.leases import LEASE_SECONDS
from consensus.system.clock import monotonic
from tests.support.waiting import TIMEOUT_SECONDS, until

pytestmark = [
    pytest.mark.skipif(bool(fuse_unavailable_reason()), reason=f"FUSE: {fuse_unavailable_reason()}"),
    pytest.mark.timeout(300),
]

MEDIA_TYPE = "application/vnd.example.plain"
DISK_FULL = [Fault(operation, "ENOSPC") for operation in ("write", "create", "mkdir")]
REJECTION_STATUSES = {503, 507}


class FaultyDiskCluster:
    """Three members on lossy file systems, and the manifests that they have acknowledged."""

    def __init__(self, process_cluster: ProcessCluster) -> None:
        self.regions = process_cluster
        self.acknowledged: dict[str, bytes] = {}
        self._numbers = itertools.count()

    def set_faults(self, name: str, *faults: Fault) -> None:
        self.regions.mounts[name].set_faults(faults)

    async def request(self, name: str, method: str, path: str, content: bytes = b"") -> httpx.Response:
        address = self.regions.nodes[name].address
        async with httpx.AsyncClient(
            base_url=f"http://{address}", timeout=60, trust_env=False, verify=NO_TLS
        ) as client:
            return await client.request(
                method, f"/v2/app/{path}", content=content, headers={"content-type": MEDIA_TYPE}
            )

    async def push(self, name: str) -> int:
        """Push a new manifest and return the status, which must be 201, or 503 or 507 with an OCI error."""
        number = next(self._numbers)
        tag, content = f"t{number}", b"image %d" % number * 40
        response = await self.request(name, "PUT", f"manifests/{tag}", content)
        if response.status_code == 201:
            self.acknowledged[tag] = content
        else:
            assert response.status_code in REJECTION_STATUSES, response.text
            assert response.json()["errors"][0]["message"]
        return response.status_code

    async def push_until_acknowledged(self, name: str) -> None:
        deadline = monotonic() + TIMEOUT_SECONDS
        while await self.push(name) != 201:
            assert monotonic() < deadline, self.regions.log_tails()

    async def heal_and_verify(self) -> None:
        """Clear all disk faults, and check that every member recovers, has every acknowledged write, and converges."""
        for name in REGION_NAMES:
            self.set_faults(name)
        await self.regions.wait_ready()
        for name in REGION_NAMES:
            await self.push_until_acknowledged(name)
        for name in REGION_NAMES:
            for tag, content in self.acknowledged.items():
                assert (await self.request(name, "GET", f"manifests/{tag}")).content == content
        assert len(set((await self.regions.wait_converged()).values())) == 1

    async def lose_power(self) -> None:
        """Cut the power to all members at once, so that only synced data remains, and restart them."""
        self.regions.kill(REGION_NAMES)
        for mount in self.regions.mounts.values():
            mount.crash()
        await self.regions.start()


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[FaultyDiskCluster]:
    with loopback_cluster(tmp_path, mount=LossyMount) as process_cluster:
        try:
            await process_cluster.start()
            yield FaultyDiskCluster(process_cluster)
        finally:
            await process_cluster.close()


async def test_follower_with_full_disk_does_not_block_writes(cluster: FaultyDiskCluster) -> None:
    leader = await cluster.regions.leader()
    full, other = (name for name in REGION_NAMES if name != leader)
    await cluster.push_until_acknowledged(full)
    cluster.set_faults(full, *DISK_FULL)
    durations = []
    for name in (leader, other) * 20:
        started = monotonic()
        assert await cluster.push(name) == 201
        durations.append(monotonic() - started)
    assert median(durations) < LEASE_SECONDS / 2, "writes kept waiting for the follower's lease to expire"
    await cluster.push(full)  # This push may be rejected. If it is acknowledged, it must not be lost.
    for name in (leader, other):
        assert await cluster.regions.leader() == leader
        assert await cluster.push(name) == 201
    await cluster.heal_and_verify()
    await cluster.lose_power()
    await cluster.heal_and_verify()


async def test_writes_continue_when_leader_disk_is_full(cluster: FaultyDiskCluster) -> None:
    leader = await cluster.regions.leader()
    others = [name for name in REGION_NAMES if name != leader]
    await cluster.push_until_acknowledged(leader)
    cluster.set_faults(leader, *DISK_FULL)
    for name in others:
        await cluster.push_until_acknowledged(name)
        for _ in range(10):
            await cluster.push_until_acknowledged(name)
    await cluster.push(leader)
    await cluster.heal_and_verify()
    await cluster.lose_power()
    await cluster.heal_and_verify()


async def test_writes_are_rejected_while_all_disks_are_full(cluster: FaultyDiskCluster) -> None:
    """Once there is free space again, writes succeed and the earlier data is still readable."""
    await cluster.push_until_acknowledged(REGION_NAMES[0])
    for name in REGION_NAMES:
        cluster.set_faults(name, *DISK_FULL)
    statuses = [await cluster.push(name) for name in REGION_NAMES]
    assert 201 not in statuses
    await cluster.heal_and_verify()
    await cluster.lose_power()
    await cluster.heal_and_verify()


@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_member_restarts_metadata_server_after_wal_fsync_failure(cluster: FaultyDiskCluster, role: str) -> None:
    leader = await cluster.regions.leader()
    failing = next(name for name in REGION_NAMES if (name == leader) == (role == "leader"))
    others = [name for name in REGION_NAMES if name != failing]
    await cluster.push_until_acknowledged(failing)
    metadata = await cluster.regions.metadata_pid(failing)
    cluster.set_faults(failing, Fault("fsync", "EIO", match="/wal/"))
    for name in others * 5:
        await cluster.push_until_acknowledged(name)
    await cluster.push(failing)
    cluster.set_faults(failing)
    await cluster.regions.wait_ready()
    assert await cluster.regions.metadata_pid(failing) != metadata, "the metadata server kept its failed log"
    await cluster.heal_and_verify()
    await cluster.lose_power()
    await cluster.heal_and_verify()


async def test_member_with_corrupt_wal_serves_only_stale_reads_while_others_continue(
    cluster: FaultyDiskCluster,
) -> None:
    leader = await cluster.regions.leader()
    corrupt = next(name for name in REGION_NAMES if name != leader)
    for name in REGION_NAMES * 5:
        await cluster.push_until_acknowledged(name)
    await cluster.regions.wait_converged()
    node = cluster.regions.nodes[corrupt]
    node.kill()
    segment = max((node.data_dir / "wal").glob("*.log"))
    good = segment.read_bytes()
    middle = good.index(b"image ", len(good) // 2)
    segment.write_bytes(good[:middle] + b"IMAGE" + good[middle + 5 :])
    counts = {event: node.count_events(event) for event in ("metadata_failed", "gateway_serving")}
    node.start()
    await until(lambda: all(node.count_events(event) > before for event, before in counts.items()))
    assert segment.name in node.log_tail()
    for name in REGION_NAMES:
        if name != corrupt:
            assert await cluster.push(name) == 201
    response = await cluster.request(corrupt, "GET", "manifests/t0")
    assert response.status_code == 200, response.text
    assert "meridian-stale" in response.headers
    assert (await cluster.request(corrupt, "GET", "manifests/unknown")).status_code == 503
    assert await cluster.push(corrupt) == 503
    node.kill()
    segment.write_bytes(good)
    node.start()
    await cluster.heal_and_verify()
