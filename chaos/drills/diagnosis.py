"""Watches what the other members report about a partial failure, as an operator would with `meridian status`."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection

import click

from chaos.drills.analysis import FaultRecord
from chaos.drills.spec import Fault
from chaos.drills.targets import Target
from consensus.system.clock import monotonic
from node.features.operations.members.status import ClusterStatus, get_cluster_status
from node.health.checks import Check
from node.schemas.api import ApiRequest

POLL_SECONDS = 1.0

_CHECK_OF_ACTION = {"store-outage": Check.STORE, "disk-full": Check.DISK, "clock-jump": Check.CLOCK}


def find_diagnosis(fault: Fault, regions: Collection[str], status: ClusterStatus) -> str:
    """Return what the status says about a partial failure of these regions, or "" unless it names the right cause."""
    check_name = _CHECK_OF_ACTION.get(fault.action, fault.process)
    for row in status.members:
        if row.region not in regions:
            continue
        if fault.action == "silence" and not row.up:
            return f"{row.member} is down: {row.reason}"
        for result in row.checks:
            if result.name == check_name and result.is_fault:
                return f"the {result.name} check of {row.member}: {result.cause}"
    return ""


def is_repaired(fault: Fault, regions: Collection[str], status: ClusterStatus) -> bool:
    """Return whether the members of these regions are up, and the process that was stopped passes its check."""
    rows = [row for row in status.members if row.region in regions]
    return all(row.up for row in rows) and not find_diagnosis(fault, regions, status)


async def watch_diagnosis(target: Target, fault: Fault, record: FaultRecord) -> None:
    """Record when the cluster names the fault, and for a hung process also when it has been replaced."""
    while True:
        with contextlib.suppress(click.ClickException):
            status = await target.call(get_cluster_status, ApiRequest())
            if record.diagnosis and is_repaired(fault, record.regions, status):
                record.repaired_at = monotonic()
                return

            if not record.diagnosis and (diagnosis := find_diagnosis(fault, record.regions, status)):
                record.diagnosis = diagnosis
                record.diagnosed_at = monotonic()
                if fault.action != "hang":
                    return
        await asyncio.sleep(POLL_SECONDS)
