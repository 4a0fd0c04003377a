"""The checks of `meridian doctor` that need only the API. The console's start page runs them too."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from typing import Any, Protocol

from consensus.system import clock
from node.features.content.resources.api import ResourcesQuery, list_kinds, list_resources
from node.features.identity.access.key_status import list_key_warnings
from node.features.operations.members import diagnosis
from node.features.operations.members.findings import Finding
from node.features.operations.members.status import ClusterStatus
from node.features.placement.copies.api import get_blob_safety
from node.features.placement.gc.unknown import UnknownCountQuery, get_unknown_blobs
from node.features.placement.settings.api import get_cluster_settings
from node.features.security.advisories.api import get_advisory_status
from node.features.security.scanning.members import get_scanners
from node.management.operation import Operation, Q, R
from node.schemas.api import ApiRequest
from node.schemas.resources import ProjectRequest, StateSource


class Api(Protocol):
    """A client of the management API."""

    async def call(self, operation: Operation[Q, R], request: Q) -> R:
        """Run an operation."""

    async def get(self, path: str, query: Mapping[str, str]) -> dict[str, Any]:
        """Return the JSON object at a path below /api/v1/."""


async def check_through_api(api: Api, status: ClusterStatus, errors: tuple[type[Exception], ...]) -> list[Finding]:
    """Check the members in `status`, and then the blobs and the jobs if the node that has reported it is up.

    `errors` are those that `api` raises. One of them ends a group of checks with a warning.
    """
    findings = list(diagnosis.check_cluster(status, status.time_ms or clock.wall_ms()))
    if not status.has_quorum:
        return findings
    if not any(row.member == status.reported_by and row.up for row in status.members):
        hint = Finding("hint", "node", "blobs and jobs were not checked", "Run this on a member that is up.")
        return [*findings, hint]

    for subject, check in (("blobs", _check_data), ("jobs", _check_jobs)):
        try:
            async for finding in check(api):
                findings.append(finding)  # noqa: PERF401 - The findings before an error are kept.
        except errors as error:
            problem = f"the {subject} were not checked completely ({error})"
            findings.append(Finding("warning", subject, problem, "Check again in a minute."))
    return findings


async def _check_data(api: Api) -> AsyncIterator[Finding]:
    for finding in diagnosis.check_blobs(await api.call(get_blob_safety, ApiRequest())):
        yield finding
    for finding in diagnosis.check_unknown_blobs(await api.call(get_unknown_blobs, UnknownCountQuery(saved=True))):
        yield finding
    for finding in diagnosis.check_cluster_settings(await api.call(get_cluster_settings, ApiRequest())):
        yield finding

    keys = await api.call(list_key_warnings, ProjectRequest())
    for finding in diagnosis.check_keys(keys.items):
        yield finding


async def _check_jobs(api: Api) -> AsyncIterator[Finding]:
    """Check the resources of every kind that has a state. The members' health checks cover their controllers."""
    schedules = await api.call(list_resources, ResourcesQuery(kind="BackupSchedule"))
    if not schedules.items:
        yield Finding("hint", "backup", "no backups are scheduled", "Apply a BackupSchedule: see `meridian backup`.")

    kinds = await api.call(list_kinds, ApiRequest())
    for kind in kinds.items:
        states = await _all_states(api, kind.state) if kind.state else []
        for finding in diagnosis.check_states(kind.name, states):
            yield finding

    for finding in diagnosis.check_scanners(await api.call(get_scanners, ApiRequest())):
        yield finding
    for finding in diagnosis.check_advisories(await api.call(get_advisory_status, ApiRequest())):
        yield finding


async def _all_states(api: Api, source: StateSource) -> list[dict[str, Any]]:
    page = await api.get(source.path, {})
    states = list(page.get(source.items_field, ()))
    while page.get("next") is not None:
        page = await api.get(source.path, {"after": page["next"]})
        states += page.get(source.items_field, ())
    return states
