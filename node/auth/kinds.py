"""The resource kinds of access control, other than those of the identity providers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from datetime import datetime
from functools import partial
from ipaddress import ip_network
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from consensus.model.globs import END, RepositoryGlob, ends_in_single_star, has_wildcard
from consensus.model.projects import PROJECT_KIND, is_within, repositories_of, split_name
from consensus.model.spec import ResourceName, ResourceSpec, choices_from, since
from consensus.state.read.resources import get_resource
from consensus.state.read.rows import ResourceRows
from consensus.version import SAFE_DEFAULTS_VERSION
from node.access import ALL_REPOSITORIES, ANONYMOUS, Action
from node.resources.kinds import KindGroup, ResourceKind, Review

AUTHENTICATED = "authenticated"
MAX_POINTS = 5000  # See `_points`.

REPOSITORY_ACTIONS = frozenset({Action.LIST, Action.PULL, Action.PUSH, Action.DELETE, Action.GRANT, Action.AUDIT})
CLUSTER_ACTIONS = frozenset({Action.INSPECT, Action.MANAGE, Action.DRILL})
READ_ACTIONS = frozenset({Action.LIST, Action.PULL})
BUILT_IN_ROLES = {
    "reader": READ_ACTIONS,
    "writer": frozenset({Action.LIST, Action.PULL, Action.PUSH}),
    "maintainer": REPOSITORY_ACTIONS,
    "auditor": frozenset({Action.LIST, Action.AUDIT, Action.INSPECT}),
    "admin": REPOSITORY_ACTIONS | CLUSTER_ACTIONS,
}

_NAME = "[A-Za-z0-9][A-Za-z0-9._-]{0,62}"
_PROJECT_ACCOUNT = f"(robot|workload):{_NAME}/{_NAME}"
_MEMBER = rf"(user|robot|workload):{_NAME}|{_PROJECT_ACCOUNT}|(user|group):{_NAME}/[^\x00-\x1f]{{1,190}}"
Member = Annotated[
    str,
    Meta(pattern=f"^({_MEMBER}){END}", examples=["user:alice", "robot:ci", "group:corp/devs"]),
    choices_from("subjects"),
]
Subject = Annotated[
    str,
    Meta(
        pattern=f"^({_MEMBER}|group:{_NAME}|{ANONYMOUS}|{AUTHENTICATED}){END}",
        examples=["user:alice", "group:devs", "robot:ci", "workload:ci", ANONYMOUS, AUTHENTICATED],
    ),
    choices_from("subjects"),
]
Subjects = Annotated[tuple[Subject, ...], Meta(min_length=1, max_length=256)]
Repositories = Annotated[tuple[RepositoryGlob, ...], Meta(min_length=1, max_length=64)]
ActionName = Literal[
    "list", "pull", "pull-unverified", "push", "delete", "grant", "audit", "inspect", "manage", "drill"
]
Description = Annotated[str, Meta(max_length=1000, description="A note for people.")]
Disabled = Annotated[bool, Meta(description="Whether to refuse all of its credentials and tokens.")]
Origin = Annotated[
    str,
    Meta(
        max_length=200,
        description="The object in another system from which it was imported. Only an administrator can set it, and it "
        "never changes. A document without an origin keeps the stored one.",
    ),
]


class Project(ResourceSpec, frozen=True):
    """A team's repositories, which are those whose names start with `NAME/`, and the resources that belong to them."""

    description: Description = ""
    public: Annotated[bool, Meta(description="Whether anyone can list and pull its images without logging in.")] = False
    origin: Origin = ""
    imported_members: Annotated[
        dict[str, tuple[str, ...]] | None,
        Meta(
            description="The subjects of each role in the other system, as of the last import. The next import "
            "recognizes changes in Meridian by this record, which grants nothing."
        ),
        since(SAFE_DEFAULTS_VERSION),
    ] = None


class User(ResourceSpec, frozen=True):
    """A local user. Set the password with `meridian user update`. Deleting or disabling it revokes its tokens."""

    description: Description = ""
    disabled: Disabled = False
    origin: Origin = ""


class Robot(ResourceSpec, frozen=True):
    """An account for a program. Create a key with `meridian robot rotate`. Deleting the robot revokes its keys."""

    description: Description = ""
    disabled: Disabled = False
    expires: Annotated[
        Annotated[datetime, Meta(tz=True)] | None,
        Meta(description="The time from which the robot is refused."),
        Meta(title="Expiry time"),
    ] = None
    repositories: Annotated[
        Repositories,
        Meta(
            description="The repositories to which the robot is confined, whatever its role bindings grant. It "
            "can always read public repositories."
        ),
    ] = (ALL_REPOSITORIES,)
    allowed_networks: Annotated[
        tuple[Annotated[str, Meta(max_length=49)], ...],
        Meta(
            max_length=64,
            description="The clients' address ranges, such as `10.1.0.0/16`. Empty means all.",
        ),
    ] = ()
    origin: Origin = ""

    def __post_init__(self) -> None:
        for network in self.allowed_networks:
            try:
                ip_network(network)
            except ValueError as error:
                raise ValueError(f"allowed_networks must have ranges such as 10.1.0.0/16: {error}") from None


class Group(ResourceSpec, frozen=True):
    """A set of principals, which a role binding names as `group:NAME`."""

    members: Annotated[
        tuple[Member, ...],
        Meta(max_length=2000, description="Users, robots, workloads and the groups of identity providers."),
    ]
    description: Description = ""


class Role(ResourceSpec, frozen=True):
    """A custom set of actions. The built-in roles are reader, writer, maintainer, auditor and admin."""

    actions: Annotated[tuple[ActionName, ...], Meta(min_length=1, max_length=32, description="The actions.")]
    description: Description = ""


class RoleBinding(ResourceSpec, frozen=True):
    """A rule that grants or denies the actions of a role on some repositories. A deny rule wins over every grant."""

    subjects: Annotated[Subjects, Meta(description="The principals. A grant to `anonymous` applies to everyone.")]
    role: Annotated[ResourceName, Meta(description="The name of a built-in or custom role."), choices_from("roles")]
    repositories: Annotated[
        Repositories, Meta(description='Repository globs. The actions inspect, manage and drill apply only with "**".')
    ]
    effect: Annotated[Literal["allow", "deny"], Meta(description="Whether to grant or to deny.")] = "allow"
    description: Description = ""


class RateLimit(ResourceSpec, frozen=True):
    """A limit on the requests that each node accepts. A request over any matching limit gets HTTP 429.

    It does not apply to administrators, or to anonymous requests to the management API, with which a login starts.
    """

    requests_per_second: Annotated[float, Meta(ge=0.001, le=1e6, description="The sustained rate.")]
    burst: Annotated[int, Meta(ge=1, le=1_000_000, description="The number of requests allowed at once.")] = 100
    subjects: Annotated[Subjects, Meta(description="The principals to limit.")] = (ANONYMOUS, AUTHENTICATED)
    per: Annotated[
        Literal["principal", "address"],
        Meta(
            description="What has an allowance of its own. A project's robots and CI identities have one together. "
            "Anonymous requests are always counted per address."
        ),
        Meta(title="Count requests per"),
    ] = "principal"


async def review_bindings(review: Review) -> None:
    """Require every bound role to exist, and warn about changed bindings that may not do what was intended."""
    _check_quota(review, "RoleBinding")

    roles = dict(BUILT_IN_ROLES)
    for kind, name, spec in review.after:
        if kind != "Role":
            continue
        if name in BUILT_IN_ROLES:
            raise ValueError(f"Role {name} is built in and cannot be changed; choose another name")
        roles[name] = frozenset(map(Action, msgspec.json.decode(spec, type=Role).actions))

    before = set(review.before)
    for kind, name, spec in review.after:
        if kind != "RoleBinding":
            continue
        binding = msgspec.json.decode(spec, type=RoleBinding)
        subject = f"RoleBinding {name}"
        if binding.role not in roles:
            known = ", ".join(BUILT_IN_ROLES)
            raise ValueError(f"{subject} needs the role {binding.role}, which would not exist (built in: {known})")
        if (kind, name, spec) not in before:
            review.warnings.extend(f"{subject} {warning}" for warning in _warnings(binding, roles[binding.role]))
            review.warnings.extend(await _project_name_warnings(review, subject, binding))

    if review.is_delegated:
        _keep_maintainers(review, roles)


async def _project_name_warnings(review: Review, title: str, binding: RoleBinding) -> list[str]:
    """Warn about the name of a project without `/**`, which matches none of its repositories."""
    bare_names = [glob for glob in binding.repositories if "/" not in glob and not has_wildcard(glob)]
    warnings = []
    for name in bare_names:
        is_project = await review.this_member.read_local(partial(get_resource, kind=PROJECT_KIND, name=name))
        if is_project and repositories_of(name) not in binding.repositories:
            warnings.append(f"{title} does not apply to the project {name}; write {repositories_of(name)} for that")
    return warnings


def _keep_maintainers(review: Review, roles: Mapping[str, frozenset[Action]]) -> None:
    """Keep a maintainer from leaving a project without any user or group that can manage it."""

    def maintained_projects(rows: ResourceRows) -> set[str]:
        projects = set()
        for kind, name, spec in rows:
            project, _ = split_name(name)
            if kind != "RoleBinding" or not project:
                continue
            binding = msgspec.json.decode(spec, type=RoleBinding)
            has_people = any(subject.startswith(("user:", "group:")) for subject in binding.subjects)
            can_manage = binding.effect == "allow" and Action.GRANT in roles.get(binding.role, ())
            if has_people and can_manage and repositories_of(project) in binding.repositories:
                projects.add(project)
        return projects

    abandoned = maintained_projects(review.before) - maintained_projects(review.after)
    if abandoned:
        raise ValueError(
            f"this would remove the last maintainer of the project {min(abandoned)}; first add another user or group "
            "as a maintainer, or ask an administrator"
        )


async def review_robots(review: Review) -> None:
    """Enforce the quota of maintainers."""
    _check_quota(review, "Robot")


def _check_quota(review: Review, kind: str) -> None:
    """Keep maintainers from slowing down every request."""
    if not review.is_delegated:
        return

    before = {name: spec for row_kind, name, spec in review.before if row_kind == kind}
    after = {name: spec for row_kind, name, spec in review.after if row_kind == kind}
    points = _points(after)
    for project in points - _points(before):
        if points[project] > MAX_POINTS:
            raise ValueError(
                f"the resources of the kind {kind} in the project {project} would use {points[project]} points of the "
                f"{MAX_POINTS} that maintainers may use; delete some, or ask an administrator"
            )


def _points(specs: dict[str, bytes]) -> Counter[str]:
    """Estimate the cost of the resources of each project."""
    points = Counter[str]()
    for name, encoded in specs.items():
        spec = msgspec.json.decode(encoded)
        project, _ = split_name(name)
        points[project] += 2 + len(spec.get("subjects", ())) + len(spec.get("repositories", ()))
    return points


def _warnings(binding: RoleBinding, actions: frozenset[Action]) -> list[str]:
    if binding.effect == "deny":
        narrow = filter(ends_in_single_star, binding.repositories)
        warnings = [
            f"does not deny the repositories nested below {glob}; use {glob}* to include them" for glob in narrow
        ]
        if Action.MANAGE in actions and ALL_REPOSITORIES in binding.repositories:
            warnings.append("denies manage, so it locks out every administrator among its subjects")
        return warnings

    warnings = []
    if ANONYMOUS in binding.subjects and actions & {Action.PUSH, Action.DELETE}:
        warnings.append("lets anyone change images without logging in")
    if actions & CLUSTER_ACTIONS and ALL_REPOSITORIES not in binding.repositories:
        warnings.append('does not grant inspect, manage or drill, because its repositories do not include "**"')

    for subject in binding.subjects:
        project, _ = split_name(subject.partition(":")[2])
        is_project_program = bool(project) and subject.startswith(("robot:", "workload:"))
        reaches_others = not all(is_within(glob, project) for glob in binding.repositories)
        if is_project_program and reaches_others and not actions <= READ_ACTIONS:
            warnings.append(f"also gives access to the maintainers of {project}, because they can log in as {subject}")
    return warnings


_BINDINGS: dict[str, Any] = {"review": review_bindings, "related": ("Role", "RoleBinding")}

USER = ResourceKind("User", User, group=KindGroup.ACCESS, is_account=True)
PROJECT = ResourceKind(PROJECT_KIND, Project, group=KindGroup.ACCESS)
ROBOT = ResourceKind(
    "Robot",
    Robot,
    group=KindGroup.ACCESS,
    review=review_robots,
    related=("Robot",),
    max_per_project=100,
    selects_repositories=False,
    is_account=True,
    is_independent=True,
    is_reviewed_per_project=True,
    main_fields=("description", "expires", "disabled"),
)
GROUP = ResourceKind("Group", Group, group=KindGroup.ACCESS)
ROLE = ResourceKind("Role", Role, group=KindGroup.ACCESS, max_count=1000, affects_projects=True, **_BINDINGS)
ROLE_BINDING = ResourceKind(
    "RoleBinding",
    RoleBinding,
    group=KindGroup.ACCESS,
    max_per_project=500,
    is_independent=True,
    is_reviewed_per_project=True,
    **_BINDINGS,
    main_fields=("subjects", "role", "repositories"),
)
RATE_LIMIT = ResourceKind("RateLimit", RateLimit, group=KindGroup.ACCESS, max_count=1000)
