"""Tests that the lab's partial failures are real and reversible, and that a missing tool is named."""

from __future__ import annotations

import asyncio
import errno
import shutil
from collections.abc import Iterator
from email.utils import parsedate_to_datetime
from pathlib import Path

import pytest

from chaos.harness import faketime, procfs
from chaos.lab.cluster import Lab, LabSettings, create_lab
from chaos.lab.errors import FaultUnavailable, LabStateError
from chaos.lab.faults import LabFault, LabFaults
from chaos.lab.namespaces import namespaces_unavailable_reason
from chaos.lab.topology import load_topology
from chaos.lab.volumes import mount_points
from consensus.system.clock import wall_ms
from tests.support.waiting import eventually

CURL_TIMED_OUT = 28

pytestmark = pytest.mark.skipif(bool(namespaces_unavailable_reason()), reason=namespaces_unavailable_reason() or "-")


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    directory = tmp_path_factory.mktemp("lab")
    with create_lab(load_topology(), directory, settings=LabSettings(volumes=True)) as cluster:
        try:
            asyncio.run(cluster.start())
            yield cluster
        finally:
            asyncio.run(cluster.close())
    assert mount_points(directory) == []


@pytest.fixture
def faults(lab: Lab) -> Iterator[LabFaults]:
    lab_faults = LabFaults(lab)
    yield lab_faults
    lab_faults.clear("ap")


def curl(lab: Lab, source: str, target: str, seconds: int = 30) -> int:
    """Return the exit code of a request from one region to the registry in another."""
    url = f"http://{lab.nodes[target].address}/healthz"
    command = ("curl", "--noproxy", "*", "--max-time", str(seconds), url)
    return lab.run(source, *command, check=False, capture_output=True).returncode


async def test_store_fails_every_access_and_keeps_its_content(lab: Lab, faults: LabFaults) -> None:
    marker = lab.nodes["ap"].data_dir / "blobs/STORE"
    content = marker.read_bytes()
    await faults.inject(LabFault(type="store-outage", region="ap"))
    with pytest.raises(OSError, match="not connected"):
        marker.read_bytes()

    faults.clear("ap")
    assert marker.read_bytes() == content


async def test_disk_of_one_node_is_full(lab: Lab, faults: LabFaults) -> None:
    content = bytes(8 << 20)
    await faults.inject(LabFault(type="disk-full", region="ap"))
    with pytest.raises(OSError, match=rf"Errno {errno.ENOSPC}"):
        (lab.nodes["ap"].data_dir.parent / "test").write_bytes(content)
    (lab.nodes["eu"].data_dir.parent / "test").write_bytes(content)

    faults.clear("ap")
    (lab.nodes["ap"].data_dir.parent / "test").write_bytes(content)


async def test_process_is_stopped_and_resumed(lab: Lab, faults: LabFaults) -> None:
    (pid,) = eventually(lambda: lab.nodes["ap"].pids_of("replicator"))
    await faults.inject(LabFault(type="hang", region="ap", process="replicator"))
    assert procfs.stat(pid)[0] == "T"

    faults.clear("ap")
    eventually(lambda: procfs.stat(pid)[:1] != ["T"])
    with pytest.raises(LabStateError, match="no scanner process"):
        await faults.inject(LabFault(type="hang", region="ap", process="scanner"))


async def test_silent_region_drops_packets_but_its_clients_reach_the_others(lab: Lab, faults: LabFaults) -> None:
    await faults.inject(LabFault(type="silence", region="ap"))
    assert curl(lab, "ap", "ap", seconds=1) == CURL_TIMED_OUT
    assert curl(lab, "us", "ap", seconds=1) == CURL_TIMED_OUT
    assert curl(lab, "ap", "us") == 0
    eventually(lambda: not lab.nodes["ap"].api("/cluster/status").json()["has_quorum"])

    faults.clear("ap")
    assert curl(lab, "us", "ap") == 0


async def test_clock_of_one_node_jumps_and_returns(lab: Lab, faults: LabFaults) -> None:
    def offset_hours(region: str) -> int:
        date = parsedate_to_datetime(lab.nodes[region].admin("/livez").headers["date"])
        return round((date.timestamp() - wall_ms() / 1000) / 3600)

    fault = LabFault(type="clock-jump", region="ap", offset_seconds=-7200)
    await faults.prepare(fault)
    await lab.nodes["ap"].wait_ready()
    await faults.inject(fault)
    assert (offset_hours("ap"), offset_hours("eu")) == (-2, 0)

    faults.clear("ap")
    eventually(lambda: offset_hours("ap") == 0)


def test_missing_tools_are_named(faults: LabFaults, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "which", lambda *_, **__: None)
    monkeypatch.setattr(faketime, "_LIBRARY_PATTERNS", ())
    with pytest.raises(FaultUnavailable, match="install the package nftables"):
        faults.check(LabFault(type="silence", region="eu"))
    with pytest.raises(FaultUnavailable, match="install the package libfaketime"):
        faults.check(LabFault(type="clock-jump", region="eu"))


def test_lab_without_volumes_starts_and_explains_why_it_cannot_fill_a_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    which = shutil.which
    monkeypatch.setattr(shutil, "which", lambda name, **options: None if "mkfs" in name else which(name, **options))
    with (
        create_lab(load_topology(), tmp_path, settings=LabSettings(volumes=True)) as plain_lab,
        pytest.raises(FaultUnavailable, match="install the package e2fsprogs"),
    ):
        LabFaults(plain_lab).check(LabFault(type="disk-full", region="eu"))
