"""The members of a project, which are the subjects of its role bindings. Everything here is a pure function."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence, Set
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from msgspec.structs import replace

from consensus.model.projects import repositories_of, split_name
from node.access import ANONYMOUS, Action, Caller
from node.auth.kinds import AUTHENTICATED, ROLE_BINDING
from node.auth.state import AccessState
from node.schemas.base import Schema
from node.schemas.resources import MANUAL_OWNER, ResourceDocument

MAX_NAME_LENGTH = 63
_HASH_LENGTH = 8

Visibility = Literal["private", "internal", "public"]


class Audience(NamedTuple):
    """The visibility of a project, and the sentences that say what others than its members can do."""

    visibility: Visibility
    open_access: str


EVERYONE = Audience("public", "Authentication is off, so anyone can do everything in it.")


class ProjectMember(Schema, frozen=True):
    """One subject of one role binding that applies to a project.

    Attributes:
        repositories: The binding's globs that can match in the project.
        binding: The name of the role binding, without its project.
        cluster_wide: Whether the binding belongs to no project, so that only an administrator can change it.
        warning: The reason why the subject may be mistyped, or "".
    """

    subject: str
    role: str
    repositories: tuple[str, ...]
    effect: str
    binding: str
    warning: str
    cluster_wide: bool = False


@dataclass(frozen=True, slots=True)
class BindingChanges:
    """The role bindings to write and to delete in one atomic change. Each states the version that was read."""

    writes: list[ResourceDocument] = field(default_factory=list)
    deletions: list[ResourceDocument] = field(default_factory=list)

    def remove(self, binding: ResourceDocument, spellings: Set[str]) -> None:
        """Take all spellings of a subject out of a binding, and delete the binding if it has no other subject."""
        others = [other for other in binding.spec["subjects"] if other not in spellings]
        if others:
            self.writes.append(replace(binding, spec=binding.spec | {"subjects": others}))
        else:
            self.deletions.append(binding)


def parse_subject(text: str) -> str:
    """Return the subject for a login name, such as `bob` or `robot+payments/ci`. A subject is returned as it is."""
    if ":" in text or text in (ANONYMOUS, AUTHENTICATED):
        return text
    return text.replace("+", ":", 1) if text.startswith(("robot+", "workload+")) else f"user:{text}"


def list_members(
    state: AccessState, caller: Caller, project: str, bindings: Sequence[ResourceDocument]
) -> list[ProjectMember]:
    """Return the members that the bindings of a project name, sorted by subject."""
    members = [
        ProjectMember(
            subject=subject,
            role=binding.spec["role"],
            repositories=tuple(binding.spec["repositories"]),
            effect=binding.spec.get("effect", "allow"),
            binding=binding.name,
            warning=subject_warning(state, caller, project, subject),
        )
        for binding in bindings
        for subject in binding.spec["subjects"]
    ]
    return sorted(members, key=lambda member: (member.subject, member.binding))


def inherited_members(state: AccessState, project: str) -> list[ProjectMember]:
    """Return the members that cluster-wide bindings add to a project, sorted by subject."""
    members = [
        ProjectMember(
            subject=subject,
            role=binding.role,
            repositories=tuple(sorted(binding.repositories)),
            effect=binding.effect,
            binding=binding.name,
            warning="",
            cluster_wide=True,
        )
        for binding in state.policy.cluster_wide_bindings(project)
        for subject in binding.subjects
    ]
    return sorted(members, key=lambda member: (member.subject, member.binding))


def audience_of(state: AccessState, project: str) -> Audience:
    """Return the widest audience of a project's images, whether the project or a role binding admits it."""
    anonymous = state.policy.actions_in(ANONYMOUS, project)
    authenticated = state.policy.actions_in(AUTHENTICATED, project) - anonymous

    sentences = []
    if anonymous:
        sentences.append(f"Anyone has these actions without logging in: {', '.join(sorted(anonymous))}.")
    if authenticated:
        sentences.append(f"Every account has these actions: {', '.join(sorted(authenticated))}.")
    if anonymous:
        return Audience("public", " ".join(sentences))
    return Audience("internal" if authenticated else "private", " ".join(sentences))


def describe_opening(project: str, subject: str, role: str) -> tuple[str, str]:
    """Return the question before `anonymous` or `authenticated` becomes a member, and the consequence."""
    if subject == ANONYMOUS:
        return f"Make {project} public?", f"Anyone who can reach the registry gets the role {role}, without logging in."
    return f"Open {project} to every account?", f"Every user, robot and CI identity gets the role {role}."


def subject_warning(state: AccessState, caller: Caller, project: str, subject: str) -> str:
    """Return the reason why a subject may be mistyped, or "".

    Without the permission inspect, the result never depends on the robots and workloads outside the project.
    """
    kind, _, name = subject.partition(":")
    provider, is_external, _ = name.partition("/")
    if not name or (subject in state.accounts and kind == "user"):
        return ""

    if kind in ("robot", "workload"):
        own_account = f"{kind}:{project}/{name}"
        if own_account in state.accounts:
            return f"this is not the project's own {kind}, which is {own_account}"
        may_know = split_name(name)[0] == project or caller.allows(Action.INSPECT)
        return f"there is no such {kind}" if may_know and subject not in state.accounts else ""

    if is_external and provider not in state.providers:
        return f"there is no identity provider named {provider}"
    if kind == "user" and f"robot:{project}/{name}" in state.accounts:
        return f"there is no such user; the project's robot is robot:{project}/{name}"
    if kind == "user":
        return "this user has never logged in" if is_external else "there is no such user"
    if is_external or any(subject in groups for groups in state.memberships.values()):
        return ""
    return "there is no such local group, or it is empty; the group of an identity provider is group:PROVIDER/NAME"


def grants_of(spellings: Set[str], bindings: Sequence[ResourceDocument]) -> list[ResourceDocument]:
    """Return the bindings that give a role to any spelling of a subject. Deny rules are not among them."""
    allowing = [binding for binding in bindings if binding.spec.get("effect") != "deny"]
    return [binding for binding in allowing if not spellings.isdisjoint(binding.spec["subjects"])]


def plan_role(
    state: AccessState, project: str, subject: str, role: str, bindings: Sequence[ResourceDocument]
) -> BindingChanges:
    """Plan to make `role` the subject's only role in the project, and to give it on all repositories."""
    everything = repositories_of(project)
    spellings = state.spellings(subject)
    current = grants_of(spellings, bindings)
    on_everything = [binding for binding in current if everything in binding.spec["repositories"]]
    reusable = [
        binding for binding in on_everything if binding.spec["role"] == role or len(binding.spec["subjects"]) == 1
    ]

    changes = BindingChanges()
    if reusable:
        kept = reusable[0]
        current.remove(kept)
        changes.writes.append(replace(kept, spec=kept.spec | {"role": role}))
    else:
        name = _binding_name(project, subject, {binding.name for binding in bindings})
        spec = {"subjects": [subject], "role": role, "repositories": [everything]}
        changes.writes.append(ResourceDocument(ROLE_BINDING.name, name, spec, 0, MANUAL_OWNER, project=project))

    for binding in current:
        changes.remove(binding, spellings)
    return changes


def plan_removal(spellings: Set[str], bindings: Sequence[ResourceDocument]) -> BindingChanges:
    """Plan to remove every role that the bindings give to any spelling of a subject."""
    changes = BindingChanges()
    for binding in grants_of(spellings, bindings):
        changes.remove(binding, spellings)
    return changes


def _binding_name(project: str, subject: str, taken: set[str]) -> str:
    """Return a free name, such as `user-alice`. A subject that a name cannot spell gets a hash as a suffix."""
    spelled = re.sub(rf"^(robot|workload):{re.escape(project)}/", r"\1:", subject).replace(":", "-", 1)
    readable = re.sub("[^A-Za-z0-9._-]+", "-", spelled)
    name = readable[:MAX_NAME_LENGTH]
    if name == spelled and name not in taken:
        return name

    while True:
        suffix = hashlib.sha256(f"{subject} {name}".encode()).hexdigest()[:_HASH_LENGTH]
        name = f"{readable[: MAX_NAME_LENGTH - _HASH_LENGTH - 1]}-{suffix}"
        if name not in taken:
            return name
