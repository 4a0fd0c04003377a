"""The partial failures that a lab can cause. They are real, so the node cannot tell that it is in a drill.

Each injection ends with a check that the fault has taken effect, which does not rely on the node's own health checks.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from email.utils import parsedate_to_datetime
from typing import Literal

import httpx
import msgspec

from chaos.harness import procfs
from chaos.harness.faketime import FakeClock, FaketimeMissing
from chaos.harness.node import NodeProcess
from chaos.lab import volumes
from chaos.lab.cluster import Lab
from chaos.lab.errors import FaultUnavailable, LabStateError
from chaos.lab.wan import REGISTRY_PORT
from consensus.system.clock import monotonic, wall_ms

LabFaultType = Literal["store-outage", "disk-full", "hang", "clock-jump", "silence"]

EFFECT_SECONDS = 10.0  # The longest wait until a fault has taken effect.
SILENCE_SECONDS = 1.0  # A connection that is neither accepted nor refused within this time has had its packets dropped.
STOP_SECONDS = 30.0

_POLL_SECONDS = 0.1
_CLOCK_TOLERANCE_SECONDS = 10.0
_FULL_BYTES = 64 * 1024  # ext4 may keep a few blocks for its own use.
_TABLE = "inet meridian_lab"
# The region's clients and its name server share the node's namespace. They can still reach the other registries.
_DROP_RULES = """
table {table} {{
    chain input {{
        type filter hook input priority 0
        ip saddr != {address} tcp sport {port} accept
        meta l4proto tcp drop
    }}
    chain output {{
        type filter hook output priority 0
        ip daddr != {address} tcp dport {port} accept
        ip daddr {address} accept
        meta l4proto tcp drop
    }}
}}
"""


class LabFault(msgspec.Struct, frozen=True, kw_only=True):
    """A partial failure of one region. `process` is for "hang", and `offset_seconds` is for "clock-jump"."""

    type: LabFaultType
    region: str
    process: str = ""
    offset_seconds: int = 0


class LabFaults:
    """The partial failures of a lab's regions. A region has at most one, which lasts until `clear` is called.

    The methods raise FaultUnavailable if this lab cannot have the fault, LabStateError if the fault had no effect, and
    OSError.
    """

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._clocks: dict[str, FakeClock] = {}
        self._reversals = {region: ExitStack() for region in lab.nodes}

    def check(self, fault: LabFault) -> None:
        """Check that the lab has everything that the fault needs. This has no effect on the node."""
        node = self._lab.node(fault.region)
        needs_root = fault.type in ("store-outage", "disk-full", "silence")
        if needs_root and self._lab.wan.info.kind != "namespaces":
            raise FaultUnavailable("the lab is on loopback: start it as root, and without --loopback")

        if fault.type == "store-outage" and not volumes.FUSE_DEVICE.exists():
            raise FaultUnavailable(f"{volumes.FUSE_DEVICE} does not exist: load the kernel module fuse")
        if fault.type == "disk-full" and not node.data_dir.parent.is_mount():
            raise FaultUnavailable(f"the node has no file system of its own: {self._lab.no_volume_reason}")
        if fault.type == "silence":
            volumes.find_tool("nft", "nftables")
        if fault.type == "clock-jump" and fault.region not in self._clocks:
            _create_clock(node)

    async def prepare(self, fault: LabFault) -> None:
        """Restart the node with libfaketime, if the fault needs that. This returns before the node is ready."""
        node = self._lab.node(fault.region)
        if fault.type != "clock-jump" or fault.region in self._clocks:
            return

        clock = _create_clock(node)
        if node.is_running:
            await asyncio.to_thread(node.stop, STOP_SECONDS)
        node.prefix += clock.prefix
        self._clocks[fault.region] = clock
        node.start()

    async def inject(self, fault: LabFault) -> None:
        """Cause a fault that has been prepared, in place of any other in its region. Return once it is in effect."""
        self.check(fault)
        self.clear(fault.region)
        node = self._lab.nodes[fault.region]
        undo = self._reversals[fault.region]
        if not node.is_running:
            raise LabStateError(f"the node of {fault.region} is not running")

        match fault.type:
            case "store-outage":
                await _break_store(node, undo)
            case "disk-full":
                await _fill_disk(node, undo)
            case "hang":
                await _stop_process(node, fault.process, undo)
            case "clock-jump":
                await _set_clock(node, self._clocks[fault.region], fault.offset_seconds, undo)
            case "silence":
                await self._drop_packets(fault.region, undo)

    def clear(self, region: str) -> None:
        """End the fault of a region, if it has one."""
        self._lab.node(region)
        self._reversals[region].close()

    async def _drop_packets(self, region: str, undo: ExitStack) -> None:
        endpoints = self._lab.wan.endpoints[region]
        address = endpoints.registry.rpartition(":")[0]
        nft = [*endpoints.command_prefix, volumes.find_tool("nft", "nftables"), "--file", "-"]
        volumes.run_tool(nft, text=_DROP_RULES.format(table=_TABLE, address=address, port=REGISTRY_PORT))
        undo.callback(volumes.run_tool, nft, text=f"delete table {_TABLE}\n")
        if etcd := self._lab.etcd:
            etcd.impair(region, cut=True)
            undo.callback(etcd.impair, region)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SILENCE_SECONDS):
                _, writer = await asyncio.open_connection(address, REGISTRY_PORT)
            writer.close()
            raise LabStateError(f"{endpoints.registry} still accepts connections")


def _create_clock(node: NodeProcess) -> FakeClock:
    try:
        return FakeClock(node.directory / "clock-offset")
    except FaketimeMissing as error:
        raise FaultUnavailable(str(error)) from error


async def _break_store(node: NodeProcess, undo: ExitStack) -> None:
    store = node.data_dir / "blobs"
    volumes.mount_broken(store)
    undo.callback(volumes.unmount_below, node.data_dir)
    await _wait_for_effect(lambda: not os.access(store, os.R_OK), f"{store} is still readable")


async def _fill_disk(node: NodeProcess, undo: ExitStack) -> None:
    """Keep filling the volume, because the node frees space when it evicts its cache or deletes an upload."""
    volume = node.data_dir.parent
    filler = undo.enter_context(tempfile.TemporaryFile(dir=volume))  # noqa: SIM115

    async def keep_full() -> None:
        while True:
            await asyncio.sleep(_POLL_SECONDS)
            volumes.fill(filler.fileno())

    volumes.fill(filler.fileno())
    undo.callback(asyncio.create_task(keep_full()).cancel)
    await _wait_for_effect(lambda: shutil.disk_usage(volume).free <= _FULL_BYTES, f"{volume} still has free space")


async def _stop_process(node: NodeProcess, process: str, undo: ExitStack) -> None:
    pids = node.pids_of(process)
    if not pids:
        raise LabStateError(f"the node has no {process} process")
    pid = pids[0]

    def resume() -> None:
        if pid in node.pids():  # Otherwise the supervisor has replaced the process.
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)

    undo.callback(resume)
    os.kill(pid, signal.SIGSTOP)
    await _wait_for_effect(lambda: procfs.stat(pid)[:1] == ["T"], f"the {process} process has not stopped")


async def _set_clock(node: NodeProcess, clock: FakeClock, offset_seconds: int, undo: ExitStack) -> None:
    def has_jumped() -> bool:
        try:
            date = node.admin("/livez").headers["date"]
        except httpx.TransportError:
            return False
        offset = parsedate_to_datetime(date).timestamp() - wall_ms() / 1000
        return abs(offset - offset_seconds) < _CLOCK_TOLERANCE_SECONDS

    undo.callback(clock.set_offset, 0)
    clock.set_offset(offset_seconds)
    await _wait_for_effect(has_jumped, "the node's responses do not show the new time")


async def _wait_for_effect(is_in_effect: Callable[[], bool], problem: str) -> None:
    deadline = monotonic() + EFFECT_SECONDS
    while not await asyncio.to_thread(is_in_effect):
        if monotonic() > deadline:
            raise LabStateError(f"after {EFFECT_SECONDS:g} s, {problem}")
        await asyncio.sleep(_POLL_SECONDS)
