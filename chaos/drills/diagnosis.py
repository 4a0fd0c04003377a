"""Watches what the other members report about a fault, as an operator would with `status` and `doctor`."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Iterator, Mapping

import click

from chaos.drills.analysis import FaultRecord
from chaos.drills.spec import DoctorCheck, Fault
from chaos.drills.targets import Target
from consensus.system.clock import monotonic
from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.features.operations.members.cli.doctor import examine_cluster
from node.features.operations.members.status import ClusterStatus, get_cluster_status
from node.health.checks import Check
from node.schemas.api import ApiRequest

POLL_SECONDS = 1.0
DOCTOR_SECONDS = 60.0  # The time for which a fault must stay in effect while `doctor` runs.
DESTRUCTIVE_COMMANDS = ("cluster recover", "--force", "node replace", "backup restore")

_CHECK_OF_ACTION = {"store-outage": Check.STORE, "disk-full": Check.DISK, "clock-jump": Check.CLOCK}


def find_diagnosis(fault: Fault, regions: Collection[str], status: ClusterStatus) -> str:
    """Return what the status says about a partial failure of these regions, or "" unless it names the right cause."""
    check_name = _CHECK_OF_ACTION.get(fault.action, fault.process)
    for row in status.members:
        if row.region not in regions:
            continue
        if fault.action == "silence" and not row.up:
            return f"{row.member} {row.observation}"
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


async def ask_doctor(target: Target) -> dict[str, str]:
    """Return what `meridian doctor` prints about the cluster in each region, or else the error of that command."""

    def run(client: ApiClient) -> str:
        client.timeout = SLOW_TIMEOUT_SECONDS
        try:
            return "\n".join(str(finding) for finding in examine_cluster(client).findings)
        except click.ClickException as error:
            return error.message

    clients = target.regional_clients
    outputs = await asyncio.gather(*(asyncio.to_thread(run, client) for client in clients.values()))
    return dict(zip(clients, outputs, strict=True))


def find_doctor_mistakes(check: DoctorCheck, regions: Collection[str], outputs: Mapping[str, str]) -> Iterator[str]:
    """Yield a sentence for each way in which the outputs, by region, fail the check of a fault in `regions`."""
    if not outputs.keys() - regions:
        yield "doctor could not be run in any region without the fault"

    names = " and ".join(regions)
    required = [phrase.replace("{region}", names) for phrase in check.says]
    forbidden = [phrase.replace("{region}", names) for phrase in (*check.never_says, *DESTRUCTIVE_COMMANDS)]
    for region, output in outputs.items():
        for phrase in required:
            if region not in regions and phrase not in output:
                yield f"doctor in {region} does not print {phrase!r}, but: {output}"
        for phrase in forbidden:
            if phrase in output:
                yield f"doctor in {region} prints {phrase!r}: {output}"
