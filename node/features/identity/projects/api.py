"""The operations on projects and their members. They are shortcuts for changes to resources.

A caller without access to a project gets the same response whether the project exists or not.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Annotated

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from consensus.model import globs
from consensus.model.projects import PROJECT_KIND, ProjectName, project_of, repositories_of
from consensus.model.resource_index import StoredResource
from consensus.model.spec import ResourceName
from consensus.state.read import catalog
from consensus.state.read.resources import Section, get_resource, list_resources, list_section
from consensus.state.read.view import ReadTxn
from node.access import ANONYMOUS, Action, Caller
from node.auth.kinds import (
    BUILT_IN_ROLES,
    PROJECT,
    READ_ACTIONS,
    REPOSITORY_ACTIONS,
    ROLE_BINDING,
    Description,
    Subject,
)
from node.auth.principal import Principal
from node.auth.state import AccessState
from node.errors import Conflict, InvalidRequest, NotFound, Problem
from node.features.content.resources.api import DryRun
from node.features.content.resources.choices import grantable_roles
from node.features.identity.access.key_status import Key, KeyStatus, find_key_warnings
from node.features.identity.access.offboarding import (
    KeepKeys,
    RevokeKeys,
    as_revoked,
    connection_warnings,
    created_keys,
    key_advice,
)
from node.features.identity.projects import members
from node.features.identity.projects.members import BindingChanges, ProjectMember, Visibility
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.schemas.api import ApiRequest, Limit, NameCursor, Page, page_of
from node.schemas.base import Schema
from node.schemas.resources import MANUAL_OWNER, ApplyRequest, ApplyResult, ResourceDocument

MAINTAINER = "maintainer"
_MEMBER_ACTIONS = REPOSITORY_ACTIONS - READ_ACTIONS  # The actions that a public project does not give to everyone.

Public = Annotated[bool, Meta(description="Whether anyone can list and pull the images without logging in.")]


class ProjectsQuery(ApiRequest, frozen=True):
    """A request for a page of projects."""

    after: NameCursor = ""
    limit: Limit = 100
    text: Annotated[str, Meta(max_length=400, description="A text in the name or description. Case is ignored.")] = ""
    only_own: Annotated[bool, Meta(description="Whether to omit public projects of which the caller is no member.")] = (
        False
    )


class ProjectQuery(ApiRequest, frozen=True):
    """A request about one project."""

    project: ProjectName


class ProjectCreation(ApiRequest, frozen=True):
    """A request to create a project."""

    name: ProjectName
    description: Description = ""
    public: Public = False
    maintainers: Annotated[tuple[Subject, ...], Meta(max_length=32, description="The first maintainers.")] = ()
    dry_run: DryRun = False


class ProjectUpdate(ProjectQuery, frozen=True):
    """A request to change a project. A field that is omitted keeps its value."""

    description: Description | None = None
    public: Public | None = None
    dry_run: DryRun = False


class ProjectDeletion(ProjectQuery, frozen=True):
    """A request to delete a project."""

    force: Annotated[bool, Meta(description="Whether to delete it even if it has images. They are kept.")] = False
    dry_run: DryRun = False


class ProjectMemberRemoval(ProjectQuery, frozen=True):
    """A request to remove a member. With `revoke_keys`, the member may have been removed already."""

    subject: Subject
    dry_run: DryRun = False
    revoke_keys: RevokeKeys = False
    keep_keys: KeepKeys = False

    def __post_init__(self) -> None:
        if self.keep_keys and self.revoke_keys:
            raise ValueError("keep_keys cannot be combined with revoke_keys")


class ProjectMemberRole(ProjectQuery, frozen=True):
    """A request to give a subject a role on all repositories of a project."""

    subject: Subject
    role: ResourceName
    dry_run: DryRun = False


class ProjectSummary(Schema, frozen=True):
    """A project.

    Attributes:
        public: The project's own setting. A role binding can open a project that does not have it.
        visibility: It is public if anonymous clients have access to any of its repositories, and internal if all
            accounts have, whether through that setting or a role binding.
        open_access: A description of that access, or "" if the project is private.
        role: The highest of reader, writer and maintainer whose actions the caller has on the whole project, or "".
    """

    name: str
    description: str
    public: bool
    visibility: Visibility
    open_access: str
    role: str


class ProjectDetails(ProjectSummary, frozen=True):
    """A project with its members.

    Attributes:
        members: The subjects of its own role bindings, and then of the cluster-wide ones that apply to it. It is null
            unless the caller has the permission grant on the project, or inspect.
        roles: The roles that the caller can give to members. It is empty if the caller cannot change the project.
        keys: The project's robot keys and CI identities that are limited or expire soon, if `members` is not null.
    """

    members: tuple[ProjectMember, ...] | None
    roles: tuple[str, ...]
    keys: tuple[KeyStatus, ...] = ()


class MemberRemoved(ApplyResult, frozen=True):
    """The result of a removal. `keys` has the project's robot keys and CI identities that the member created."""

    keys: tuple[KeyStatus, ...] = ()


@operation("GET", "/projects", Action.CONNECT)
async def list_projects(services: Services, query: ProjectsQuery) -> Page[ProjectSummary]:
    """List the projects in which the caller has a role and the public ones, or all with the permission inspect."""

    def read(txn: ReadTxn) -> list[StoredResource]:
        return list(islice(_visible_projects(txn, services.caller, query), query.limit + 1))

    found = await read_in_background(services, read)
    state = await services.read(services.access.load)
    summaries = [_summary(services, state, stored) async for stored in services.in_slices(found)]
    return page_of(summaries, query.limit, lambda project: project.name)


@operation("GET", "/projects/{project}", Action.CONNECT, NotFound)
async def get_project(services: Services, query: ProjectQuery) -> ProjectDetails:
    """Get a project that the caller can list. Maintainers also get its members."""
    caller = services.caller
    name = query.project
    if not _is_visible(caller, name, _granted_globs(caller)[name]):
        raise _not_found(name)

    stored = await services.read(partial(_find, name))
    state = await services.read(services.access.load)
    summary = msgspec.structs.asdict(_summary(services, state, stored))
    is_maintainer = caller.allows(Action.GRANT, repositories_of(name))
    if not is_maintainer and not caller.allows(Action.INSPECT):
        return ProjectDetails(**summary, members=None, roles=())

    state, bindings = await services.read(partial(_read_bindings, services, name))
    roles = grantable_roles(state, caller, name) if is_maintainer or caller.allows(Action.MANAGE) else []
    found = members.list_members(state, caller, name, bindings) + members.inherited_members(state, name)
    keys = await find_key_warnings(services, name)
    return ProjectDetails(**summary, members=tuple(found), roles=tuple(roles), keys=keys)


@operation("POST", "/projects", Action.MANAGE, Conflict)
async def create_project(services: Services, creation: ProjectCreation) -> ApplyResult:
    """Create a project together with the role bindings of its first maintainers. The name must be new."""
    name = creation.name
    maintainers = list(dict.fromkeys(creation.maintainers))
    state = await services.read(services.access.load)
    bindings: list[ResourceDocument] = []
    for subject in maintainers:
        bindings += members.plan_role(state, name, subject, MAINTAINER, bindings).writes

    spec = msgspec.to_builtins(PROJECT.spec_type(description=creation.description, public=creation.public))
    project = ResourceDocument(PROJECT_KIND, name, spec, version=0, owner=MANUAL_OWNER)
    try:
        result = await _apply(services, [project, *bindings], dry_run=creation.dry_run)
    except Conflict as error:
        if await services.read(lambda txn: get_resource(txn, PROJECT_KIND, name)):
            message = f"the name is taken: the project {name} exists already; nothing was changed"
            raise Conflict(Problem(message, "name")) from error
        raise

    state = await services.read(services.access.load)
    warnings = _subject_warnings(state, services.caller, name, maintainers)
    if not creation.public:
        warnings += _open_access_warnings(state, name)
    if repository := await services.read(partial(_first_repository, name)):
        audience = "everyone" if creation.public else "its members"
        verb = "would be" if creation.dry_run else "are now"
        warnings.append(f"existing repositories, such as {repository}, {verb} in the project and open to {audience}")
    else:
        warnings += await services.read(partial(_history_warnings, name))
    return _with_warnings(result, warnings)


@operation("PUT", "/projects/{project}", Action.MANAGE, NotFound, Conflict, delegated=Action.GRANT)
async def update_project(services: Services, update: ProjectUpdate) -> ApplyResult:
    """Change the description or the visibility of a project. Making it private also removes the member `anonymous`."""
    _authorize_maintainer(services.caller, update.project)
    current = services.resources.to_document(await services.read(partial(_find, update.project)))

    fields = {"description": update.description, "public": update.public}
    spec = current.spec | {name: value for name, value in fields.items() if value is not None}
    removal = BindingChanges()
    if update.public is False:
        _, bindings = await services.read(partial(_read_bindings, services, update.project))
        removal = members.plan_removal({ANONYMOUS}, bindings)
    documents = [replace(current, spec=spec), *removal.writes]
    result = await _apply(services, documents, removal.deletions, dry_run=update.dry_run)

    warnings = _pipeline_warnings(result)
    if update.public is False and not update.dry_run:
        warnings += _open_access_warnings(await services.read(services.access.load), update.project)
    return _with_warnings(result, warnings)


@operation("DELETE", "/projects/{project}", Action.MANAGE, NotFound, Conflict)
async def delete_project(services: Services, deletion: ProjectDeletion) -> ApplyResult:
    """Delete a project with its members, robots, rules and webhooks. Images are never deleted.

    The request is refused if the project has images, unless `force` is set.
    """
    name = deletion.project
    await services.read(partial(_find, name))
    repository = await services.read(partial(_first_repository, name))
    if repository and not deletion.force:
        raise Conflict(
            f"the project {name} still has images, for example in {repository}. Delete them first, or force the "
            "deletion (use --force) to keep them without the project's members and rules."
        )

    result = await services.resources.delete_project(name, dry_run=deletion.dry_run, caller=services.caller)
    if not repository:
        return _with_warnings(result, await services.read(partial(_history_warnings, name)))

    kept = f"the images in {repositories_of(name)} are kept, and a new project with this name would own them"
    return _with_warnings(result, [kept, "the project's rules no longer protect them from cluster-wide retention"])


@operation("PUT", "/projects/{project}/members", Action.MANAGE, NotFound, Conflict, delegated=Action.GRANT)
async def set_project_member(services: Services, request: ProjectMemberRole) -> ApplyResult:
    """Add a member to a project, or replace its roles there, including those on single repositories.

    A local account must exist. The user of an identity provider need not have logged in, but then causes a warning.
    """
    project = request.project
    _authorize_maintainer(services.caller, project)
    state, bindings = await services.read(partial(_read_bindings, services, project))
    if request.role not in state.policy.roles:
        choices = ", ".join(grantable_roles(state, services.caller, project))
        raise InvalidRequest(Problem(f"there is no role {request.role}; choose one of {choices}", "role"))
    if Action.GRANT not in state.policy.roles[request.role]:
        _keep_one_maintainer(state, services.caller, project, request.subject, bindings)

    changes = members.plan_role(state, project, request.subject, request.role, bindings)
    result = await _change_bindings(services, changes, dry_run=request.dry_run)
    return _with_warnings(result, _subject_warnings(state, services.caller, project, [request.subject]))


@operation("DELETE", "/projects/{project}/members", Action.MANAGE, NotFound, Conflict, delegated=Action.GRANT)
async def remove_project_member(services: Services, removal: ProjectMemberRemoval) -> MemberRemoved:
    """Remove every role that the role bindings of a project give to a subject, and the robot keys that it made.

    Only an administrator can remove the last user or group that maintains the project.
    """
    project = removal.project
    subject = removal.subject
    _authorize_maintainer(services.caller, project)
    state, bindings = await services.read(partial(_read_bindings, services, project))
    find_keys = partial(created_keys, services, project, partial(_comes_from, subject))
    spellings = state.spellings(subject)
    is_member = bool(members.grants_of(spellings, bindings))
    if not is_member and not (removal.revoke_keys and await find_keys(revoke=False)):
        raise NotFound(f"{subject} is not a member of the project {project}")
    _keep_one_maintainer(state, services.caller, project, subject, bindings)

    earlier_keys = await find_keys(revoke=False)
    changes = members.plan_removal(spellings, bindings)
    result = await _change_bindings(services, changes, dry_run=removal.dry_run, keep_keys=removal.keep_keys)
    if removal.dry_run:
        return MemberRemoved(**msgspec.structs.asdict(result), keys=earlier_keys)

    keys = await find_keys(revoke=False)
    remaining = {(key.principal, key.id) for key in keys}
    ended = [as_revoked(key) for key in earlier_keys if (key.principal, key.id) not in remaining]
    about_listed_keys = {key.warning for key in keys}
    warnings = [warning for warning in result.warnings if warning not in about_listed_keys]
    if removal.revoke_keys:
        keys = await find_keys(revoke=True)
    keys = (*ended, *keys)
    warnings += key_advice(subject, keys)
    warnings += await connection_warnings(services, project, subject)
    warnings += _remaining_access(await services.read(services.access.load), project, subject)
    return MemberRemoved(result.dry_run, result.changes, tuple(warnings), result.notes, keys=keys)


def _comes_from(subject: str, state: AccessState, key: Key) -> bool:
    """Return whether a subject created a key. For a group, only the keys of people who have lost their role count."""
    if subject in key.credential.creators:
        return True
    creator = state.accounts.get(state.lost_creator(*key))
    return creator is not None and not state.spellings(subject).isdisjoint(state.grants(creator).subjects)


def _granted_globs(caller: Caller) -> defaultdict[str, set[str]]:
    """Return the globs on which the caller is granted anything, by their first segment."""
    granted = defaultdict[str, set[str]](set)
    for action in REPOSITORY_ACTIONS:
        for glob in caller.granted_globs(action):
            granted[project_of(glob)].add(glob)
    return granted


def _is_visible(caller: Caller, project: str, granted: Iterable[str]) -> bool:
    """Return whether the caller can do anything in a project. `granted` has the caller's globs that name it."""
    sees_all = caller.allows(Action.INSPECT) or caller.allows(Action.MANAGE)
    return sees_all or _has_action(caller, project, granted, REPOSITORY_ACTIONS)


def _has_action(caller: Caller, project: str, granted: Iterable[str], actions: frozenset[Action]) -> bool:
    # A deny rule for a single repository refuses a whole glob, so each glob is represented by a name that matches it.
    samples = [globs.sample_name(glob) for glob in (repositories_of(project), *granted) if "/" in glob]
    names = {re.sub("[*?]", "0", sample) for sample in samples}
    return any(caller.allows(action, name) for name in names for action in actions)


def _is_member(caller: Caller, project: str, granted: Iterable[str]) -> bool:
    """Return whether the caller has a role in a public project, or can do more in it than everyone."""
    has_role = isinstance(caller, Principal) and caller.state.policy.names_as_member(caller.grants.subjects, project)
    return has_role or _has_action(caller, project, granted, _MEMBER_ACTIONS)


def _visible_projects(txn: ReadTxn, caller: Caller, query: ProjectsQuery) -> Iterator[StoredResource]:
    """Yield projects in order. Only a caller whose grants can cover any project causes a read of all of them."""
    granted = _granted_globs(caller)
    has_wildcard = any(globs.literal_prefix(name) != name for name in granted)
    candidates: Iterable[StoredResource | None]
    if has_wildcard or caller.allows(Action.INSPECT) or caller.allows(Action.MANAGE):
        candidates = list_resources(txn, PROJECT_KIND, query.after)
    else:
        candidates = (get_resource(txn, PROJECT_KIND, name) for name in sorted(granted) if name > query.after)

    for stored in candidates:
        if stored is None or not _is_visible(caller, stored.name, granted[stored.name]):
            continue
        spec = msgspec.json.decode(stored.spec, type=PROJECT.spec_type)
        if query.only_own and spec.public and not _is_member(caller, stored.name, granted[stored.name]):
            continue
        if query.text.lower() in f"{stored.name} {spec.description}".lower():
            yield stored


def _summary(services: Services, state: AccessState, stored: StoredResource) -> ProjectSummary:
    spec = msgspec.json.decode(stored.spec, type=PROJECT.spec_type)
    everything = repositories_of(stored.name)
    role = ""
    for candidate in ("reader", "writer", MAINTAINER):
        if all(services.caller.allows(action, everything) for action in BUILT_IN_ROLES[candidate]):
            role = candidate

    has_logins = services.config.auth.mode != "none"
    visibility, open_access = members.audience_of(state, stored.name) if has_logins else members.EVERYONE
    return ProjectSummary(stored.name, spec.description, spec.public, visibility, open_access, role)


def _not_found(project: str) -> NotFound:
    return NotFound(f"the project {project} does not exist, or you are not a member of it")


def _find(project: str, txn: ReadTxn) -> StoredResource:
    stored = get_resource(txn, PROJECT_KIND, project)
    if stored is None:
        raise _not_found(project)
    return stored


def _first_repository(project: str, txn: ReadTxn) -> str:
    """Return the first repository of a project that has a manifest, or ""."""
    prefix = f"{project}/"
    following = txn.repositories(prefix, 1)
    return following[0] if following and following[0].startswith(prefix) else ""


def _history_warnings(project: str, txn: ReadTxn) -> list[str]:
    """Return a warning if a project without images has had repositories, whose history belongs to its name."""
    if not catalog.repositories_with_prefix(txn, f"{project}/"):
        return []
    warning = (
        f"{repositories_of(project)} has had content. The maintainers of a new project with this name can read its "
        "events, and restore the deleted images that are still within the rollback window"
    )
    return [warning]


def _read_bindings(services: Services, project: str, txn: ReadTxn) -> tuple[AccessState, list[ResourceDocument]]:
    _find(project, txn)
    bindings = list_section(txn, Section(ROLE_BINDING.name, project))
    return services.access.load(txn), list(map(services.resources.to_document, bindings))


def _authorize_maintainer(caller: Caller, project: str) -> None:
    if not caller.allows(Action.MANAGE):
        caller.authorize(Action.GRANT, repositories_of(project))


def _keep_one_maintainer(
    state: AccessState, caller: Caller, project: str, subject: str, bindings: Sequence[ResourceDocument]
) -> None:
    """Raise Conflict if the subject is the last user or group that maintains the project.

    Unlike the review of role bindings, which covers every way to change them, this ignores mistyped subjects.
    """
    maintainers = {
        member.subject
        for member in members.list_members(state, caller, project, bindings)
        if member.effect == "allow"
        and member.subject.startswith(("user:", "group:"))
        and repositories_of(project) in member.repositories
        and Action.GRANT in state.policy.roles.get(member.role, ())
        and not member.warning
    }
    if maintainers and maintainers <= state.spellings(subject) and not caller.allows(Action.MANAGE):
        raise Conflict(
            f"{subject} is the last maintainer of the project {project}; first add another user or group as a "
            "maintainer, or ask an administrator"
        )


async def _apply(
    services: Services,
    documents: Sequence[ResourceDocument],
    deletions: Sequence[ResourceDocument] = (),
    *,
    dry_run: bool,
    keep_keys: bool = False,
) -> ApplyResult:
    request = ApplyRequest(resources=tuple(documents), dry_run=dry_run)
    return await services.resources.apply(
        request, path="", caller=services.caller, deletions=deletions, has_side_effects=not keep_keys
    )


async def _change_bindings(
    services: Services, changes: BindingChanges, *, dry_run: bool, keep_keys: bool = False
) -> ApplyResult:
    result = await _apply(services, changes.writes, changes.deletions, dry_run=dry_run, keep_keys=keep_keys)
    return _with_warnings(result, _pipeline_warnings(result))


def _with_warnings(result: ApplyResult, warnings: Iterable[str]) -> ApplyResult:
    return replace(result, warnings=(*result.warnings, *warnings))


def _pipeline_warnings(result: ApplyResult) -> list[str]:
    changed = [change.before for change in result.changes if change.before and change.action != "unchanged"]
    return [
        f"{document.kind} {document.qualified_name} comes from a file, so the next `meridian apply` can undo this"
        for document in changed
        if document.owner != MANUAL_OWNER
    ]


def _open_access_warnings(state: AccessState, project: str) -> list[str]:
    """Return a warning if role bindings open a project that is meant to be private."""
    visibility, _ = members.audience_of(state, project)
    if visibility == "private":
        return []
    audience = "anonymous clients" if visibility == "public" else "all accounts"
    return [
        f"the project is not private, because a role binding admits {audience}; see `meridian project show {project}`"
    ]


def _subject_warnings(state: AccessState, caller: Caller, project: str, subjects: Iterable[str]) -> list[str]:
    warnings = {subject: members.subject_warning(state, caller, project, subject) for subject in subjects}
    return [f"check the name {subject}: {warning}" for subject, warning in warnings.items() if warning]


def _remaining_access(state: AccessState, project: str, subject: str) -> list[str]:
    """Return a warning if a user who was removed can still do more in the project than an anonymous client."""
    account = state.accounts.get(subject) if subject.startswith("user:") else None
    everything = repositories_of(project)
    for action in (Action.PUSH, Action.PULL):
        if state.decide(account, action, everything).allowed and not state.decide(None, action, everything).allowed:
            return [f"{subject} can still {action} in {project}, through a group or a cluster-wide role binding"]
    return []
