"""Keeps the leadership from being offered to a member that would have to give it up again."""

from __future__ import annotations

from contextlib import suppress

from consensus.errors import StateRejected
from consensus.leases.service import LeaseService
from consensus.replica import Replica
from consensus.system import sqlite
from consensus.system.ticks import next_tick
from node.health.effects import NEEDED_FOR_LEADERSHIP
from node.metadata.background_reads import background_reader
from node.metadata.drains import active_drains
from node.runtime.launch import ProcessSpec

CHECK_SECONDS = 1.0


async def report_fitness(spec: ProcessSpec, leases: LeaseService, replica: Replica) -> None:
    """Tell the lease service whether this member is drained or has a fault, until cancelled."""
    health = spec.open_health_table()
    with background_reader(spec.config.data / "state") as read_local:
        not_drained_at = -1  # The applied index at which the member was last found not to be drained.
        while True:
            with suppress(StateRejected, sqlite.Error):  # The replica reports a state that cannot be read.
                applied = replica.applied
                is_drained = applied != not_drained_at and spec.config.node.region in await read_local(active_drains)
                not_drained_at = -1 if is_drained else applied
                has_fault = any(map(health.has_reported_fault, NEEDED_FOR_LEADERSHIP))
                leases.set_fit_to_lead(is_fit=not (is_drained or has_fault))
            await next_tick(CHECK_SECONDS)
