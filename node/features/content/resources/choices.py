"""The operation that lists the values which forms offer in their pickers."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from consensus.model.projects import NO_PROJECT, PROJECT_KIND, repositories_of, split_name
from consensus.state.read.events import EventType
from consensus.state.read.resources import get_resource, list_resources
from consensus.state.read.view import ReadTxn
from node.access import ANONYMOUS, Action, Caller
from node.auth.kinds import AUTHENTICATED, CLUSTER_ACTIONS, GROUP, ROBOT, ROLE_BINDING
from node.auth.state import AccessState
from node.features.content.resources.visibility import VisibleResources, maintained_projects
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.schemas.base import Schema
from node.schemas.resources import ProjectRequest

MAX_CHOICES = 2000
MAX_SEARCHED_PROJECTS = 20  # The number of a maintainer's projects whose members are offered.
_CLUSTER_EVENTS = ("advisories.", "cluster.", "member.")  # The webhook of a project never gets these.


class FieldChoices(Schema, frozen=True):
    """Up to 2,000 values of each sort. A field's schema names its list with `x-choices`, and accepts other values too.

    Attributes:
        projects: The projects that the caller maintains, or all with the permission inspect.
        roles: The roles that the caller can give.
        subjects: Without the permission inspect, only the members and accounts of the caller's projects.
        events: The types of events.
    """

    regions: tuple[str, ...]
    projects: tuple[str, ...]
    roles: tuple[str, ...]
    subjects: tuple[str, ...]
    events: tuple[str, ...]


@operation("GET", "/choices", Action.INSPECT, delegated=Action.GRANT)
async def get_choices(services: Services, request: ProjectRequest) -> FieldChoices:
    """Get the regions, projects, roles, subjects and event types that the caller can name in a resource."""
    await services.this_member.status()  # This refreshes the known regions of the other members.
    regions = tuple(sorted(filter(None, services.cluster.regions)))
    state = await services.read(services.access.load)
    return await read_in_background(services, partial(_read_choices, services, state, regions, request.project))


def grantable_roles(state: AccessState, caller: Caller, project: str) -> list[str]:
    """Return the roles that the caller can give in a project, from the fewest actions to the most."""
    everything = repositories_of(project)
    roles = state.policy.roles
    names = [
        name
        for name, actions in roles.items()
        if actions.isdisjoint(CLUSTER_ACTIONS) and all(caller.allows(action, everything) for action in actions)
    ]
    return sorted(names, key=lambda name: (len(roles[name]), name))


def _read_choices(
    services: Services, state: AccessState, regions: tuple[str, ...], project: str, txn: ReadTxn
) -> FieldChoices:
    caller = services.caller
    subjects = {ANONYMOUS, AUTHENTICATED}
    roles: list[str] = []
    if caller.allows(Action.INSPECT):
        projects = [stored.name for stored in list_resources(txn, PROJECT_KIND, "", MAX_CHOICES)]
        searched = [project]
        subjects.update(_cluster_wide_subjects(txn, state))
        roles += state.policy.roles
    else:
        maintained = maintained_projects(txn, caller)
        projects = [name for name in maintained if get_resource(txn, PROJECT_KIND, name)]
        searched = sorted(maintained, key=lambda name: name != project)[:MAX_SEARCHED_PROJECTS]
        for name in [project] if project in projects else searched:
            roles += grantable_roles(state, caller, name)

    visible = VisibleResources(txn, services.resources, caller)
    for name in searched:
        subjects.update(_subjects_in(visible, name))

    events = sorted(EventType)
    if project or not caller.allows(Action.INSPECT):
        events = [event for event in events if not event.startswith(_CLUSTER_EVENTS)]

    return FieldChoices(
        regions=regions,
        projects=tuple(projects[:MAX_CHOICES]),
        roles=tuple(dict.fromkeys(roles)),
        subjects=tuple(sorted(subjects)[:MAX_CHOICES]),
        events=tuple(events),
    )


def _cluster_wide_subjects(txn: ReadTxn, state: AccessState) -> Iterator[str]:
    for subject in state.accounts:
        if subject.startswith("user:") or split_name(subject)[0] == NO_PROJECT:
            yield subject
    for group in list_resources(txn, GROUP.name, "", MAX_CHOICES):
        yield f"group:{group.name}"


def _subjects_in(visible: VisibleResources, project: str) -> Iterator[str]:
    for binding in visible.of_project(ROLE_BINDING.name, project):
        yield from binding.spec["subjects"]
    for prefix, kind in (("robot", ROBOT.name), ("workload", "WorkloadIdentity")):
        for account in visible.of_project(kind, project):
            yield f"{prefix}:{account.qualified_name}"
