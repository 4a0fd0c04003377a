"""The checks of `meridian doctor` that need only the API. The console's start page runs them too."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Protocol

import msgspec

from consensus.model.rules import PIN_KIND
from consensus.system import clock
from node.features.content.resources.api import ResourcesQuery, list_kinds, list_resources
from node.features.identity.access.key_status import list_key_warnings
from node.features.operations.members import diagnosis, exposed_keys
from node.features.operations.members.findings import Finding
from node.features.operations.members.status import ClusterStatus
from node.features.placement.copies.api import get_blob_safety
from node.features.placement.gc.unknown import UnknownCountQuery, get_unknown_blobs
from node.features.placement.settings.api import get_cluster_settings
from node.features.security.advisories.api import get_advisory_status
from node.features.security.scanning.members import get_scanners
from node.management.operation import Operation
from node.schemas.api import ApiRequest
from node.schemas.base import Schema
from node.schemas.resources import ProjectRequest, StateSource


class Api(Protocol):
    """A client of the management API."""

    async def call[Q: ApiRequest, R: Schema](self, operation: Operation[Q, R], request: Q) -> R:
        """Run an operation."""

    async def get(self, path: str, query: Mapping[str, str]) -> dict[str, Any]:
        """Return the JSON object at a path below /api/v1/."""


async def check_through_api(api: Api, status: ClusterStatus, errors: tuple[type[Exception], ...]) -> list[Finding]:
    """Check the members in `status`, and then the blobs and the jobs if the node that has reported it is up.

    `errors` are those that `api` raises. A check that fails with one of them gives a warning.
    """
    findings = list(diagnosis.check_cluster(status, status.time_ms or clock.wall_ms()))
    if not status.has_quorum:
        return findings
    if not any(row.member == status.reported_by and row.up for row in status.members):
        hint = Finding("hint", "node", "blobs and jobs were not checked", "Run this on a member that is up.")
        return [*findings, hint]

    async def run(subject: str, check: Awaitable[Iterable[Finding]]) -> list[Finding]:
        try:
            return list(await check)
        except errors as error:
            problem = f"the {subject} were not checked completely ({error})"
            return [Finding("warning", subject, problem, "Check again in a minute.")]

    async def check[Q: ApiRequest, R: Schema](
        operation: Operation[Q, R], request: Q, diagnose: Callable[[R], Iterable[Finding]]
    ) -> list[Finding]:
        return list(diagnose(await api.call(operation, request)))

    # Several of these wait for a member that hangs, so they run at the same time.
    results = await asyncio.gather(
        run("blobs", check(get_blob_safety, ApiRequest(), diagnosis.check_blobs)),
        run("blobs", check(get_unknown_blobs, UnknownCountQuery(saved=True), diagnosis.check_unknown_blobs)),
        run("settings", check(get_cluster_settings, ApiRequest(), diagnosis.check_cluster_settings)),
        run("keys", check(list_key_warnings, ProjectRequest(), lambda keys: diagnosis.check_keys(keys.items))),
        run("keys", _check_exposed_keys(api)),
        run("jobs", _check_jobs(api)),
        run("scanners", check(get_scanners, ApiRequest(), diagnosis.check_scanners)),
        run("advisories", check(get_advisory_status, ApiRequest(), diagnosis.check_advisories)),
    )
    return findings + [finding for result in results for finding in result]


async def _check_exposed_keys(api: Api) -> list[Finding]:
    exposed = msgspec.convert(await api.get(exposed_keys.PATH, {}), exposed_keys.ExposedKeys)
    return list(diagnosis.check_exposed_keys(exposed))


async def _check_jobs(api: Api) -> list[Finding]:
    """Check the resources of every kind that has a state. The members' health checks cover their controllers."""
    findings = []
    schedules = await api.call(list_resources, ResourcesQuery(kind="BackupSchedule"))
    if not schedules.items:
        fix = "Apply a BackupSchedule: see `meridian backup`."
        findings.append(Finding("hint", "backup", "no backups are scheduled", fix))

    kinds = await api.call(list_kinds, ApiRequest())
    for kind in kinds.items:
        if kind.state and kind.name != PIN_KIND:  # A pin cannot fail, and an auditor may not list pins.
            findings += diagnosis.check_states(kind.name, await _all_states(api, kind.state))
        if kind.state and kind.name == "DrillSchedule":
            findings += await _check_manual_drills(api, kind.state)
    return findings


async def _check_manual_drills(api: Api, source: StateSource) -> list[Finding]:
    manual = (await api.get(source.path, {}))["manual"]
    if not (manual and manual["failure"]):
        return []
    fix = "Remove that cause, and run the drill again: see docs/how-to/run-a-drill.md."
    return [Finding("warning", "drills", manual["failure"], fix)]


async def _all_states(api: Api, source: StateSource) -> list[dict[str, Any]]:
    page = await api.get(source.path, {})
    states = list(page.get(source.items_field, ()))
    while page.get("next") is not None:
        page = await api.get(source.path, {"after": page["next"]})
        states += page.get(source.items_field, ())
    return states
