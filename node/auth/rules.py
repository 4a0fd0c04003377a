"""The access decision: deny wins, and the default is deny. Everything here is a pure function of the role bindings.

A decision is about one repository or about a glob. An action is allowed on a glob only if it is certainly allowed on
every repository that could match, which is what stops a maintainer from granting more than they have.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import msgspec

from consensus.model import globs
from consensus.model.projects import NO_PROJECT, can_match_project, repositories_of, split_name
from consensus.model.resource_index import ResourceIndex, StoredResource
from consensus.state.read.rows import ResourceRows
from node.access import ALL_REPOSITORIES, ANONYMOUS, Action
from node.auth.kinds import (
    BUILT_IN_ROLES,
    CLUSTER_ACTIONS,
    PROJECT,
    REPOSITORY_ACTIONS,
    ROLE_BINDING,
    Project,
    Role,
    RoleBinding,
)

ANONYMOUS_ACTIONS = frozenset({Action.LIST, Action.PULL, Action.PUSH, Action.DELETE})
WRITING_ACTIONS = frozenset({Action.PUSH, Action.DELETE, Action.GRANT})
MAX_CACHED_DECISIONS = 64  # For each principal.

_ANONYMOUS_SUBJECTS = frozenset({ANONYMOUS})
_PUBLIC = "public"  # The key of the group of public projects.


@dataclass(frozen=True)
class Rule:
    """Some actions on some repositories. `source` describes the resource that the rule comes from."""

    source: str
    actions: frozenset[Action]
    repositories: tuple[str, ...]

    def covers(self, action: Action, target: str) -> bool:
        """Return whether the rule certainly applies to every repository that matches `target`."""
        if action not in self.actions or not target.startswith(self._prefixes):
            return False
        if action in CLUSTER_ACTIONS:
            return ALL_REPOSITORIES in self.repositories
        if target in self.repositories or target.startswith(self._subtrees):
            return True
        return bool(self._patterns) and not globs.has_wildcard(target) and globs.matches(self._patterns, target)

    def overlaps(self, action: Action, target: str) -> bool:
        """Return whether the rule may apply to any repository that matches `target`."""
        if action not in self.actions or action in CLUSTER_ACTIONS or not globs.has_wildcard(target):
            return self.covers(action, target)
        start = globs.literal_prefix(target)
        for glob, prefix in zip(self.repositories, self._prefixes, strict=True):
            starts_alike = prefix.startswith(start) or (start.startswith(prefix) and prefix != glob)
            if starts_alike and _can_match_below(glob, start):
                return True
        return False

    @cached_property
    def _prefixes(self) -> tuple[str, ...]:
        return tuple(map(globs.literal_prefix, self.repositories))

    @cached_property
    def _subtrees(self) -> tuple[str, ...]:
        return tuple(glob[:-2] for glob in self.repositories if globs.is_simple(glob) and glob.endswith("**"))

    @cached_property
    def _patterns(self) -> tuple[str, ...]:
        return tuple(glob for glob in self.repositories if not globs.is_simple(glob))


class Decision(NamedTuple):
    """Whether an action is allowed, and the reason as a phrase."""

    allowed: bool
    reason: str


class Binding(NamedTuple):
    """A role binding, with its subjects and globs as sets."""

    name: str
    role: str
    effect: str
    subjects: frozenset[str]
    repositories: frozenset[str]


def _decode_binding(stored: StoredResource) -> Binding:
    spec = msgspec.json.decode(stored.spec, type=RoleBinding)
    return Binding(stored.name, spec.role, spec.effect, frozenset(spec.subjects), frozenset(spec.repositories))


def _binding_keys(binding: Binding) -> Iterator[tuple[str, str, str]]:
    for glob in binding.repositories:
        yield binding.effect, "segment", globs.first_segment(glob)
    for subject in binding.subjects:
        yield binding.effect, "subject", subject
        if folded := fold_group(subject):
            yield "any", "folded group", folded


def fold_group(subject: str) -> str | None:
    """Return one text for all spellings of a provider's group that differ in case, or None for any other subject."""
    prefix, separator, name = subject.partition("/")
    return f"{prefix}/{name.casefold()}" if separator and prefix.startswith("group:") else None


BINDINGS = ResourceIndex(ROLE_BINDING.name, _decode_binding, _binding_keys)
PROJECTS = ResourceIndex(
    PROJECT.name,
    lambda stored: msgspec.json.decode(stored.spec, type=Project),
    lambda project: [_PUBLIC] if project.public else [],
)


class _Segment:
    """The bindings with one effect whose globs have the same first segment. Their globs are matched together."""

    def __init__(self, bindings: Mapping[str, Binding]) -> None:
        self._by_subject = defaultdict[str, list[Binding]](list)
        patterns = set[str]()
        for binding in bindings.values():
            patterns |= binding.repositories
            for subject in binding.subjects:
                self._by_subject[subject].append(binding)
        self._globs = globs.GlobSet(patterns)
        self._simple_globs = globs.GlobSet(filter(globs.is_simple, patterns))
        self._last_match = "", set[str]()  # Callers often ask about several actions on one repository.

    def roles_of(self, subjects: frozenset[str]) -> Iterator[tuple[str, str]]:
        """Yield each of the subjects with the role of each of its bindings."""
        for subject in self._by_subject.keys() & subjects:
            for binding in self._by_subject[subject]:
                yield subject, binding.role

    def covering(self, subjects: frozenset[str], target: str) -> Iterator[tuple[str, Binding]]:
        """Yield each of the subjects with its bindings that certainly apply to every repository in `target`."""
        named = sorted(self._by_subject.keys() & subjects)
        if not named:
            return

        last_target, covering = self._last_match
        if target != last_target:
            candidates = self._simple_globs if globs.has_wildcard(target) else self._globs
            covering = {target, *candidates.matching(target)}
            self._last_match = target, covering

        for subject in named:
            for binding in self._by_subject[subject]:
                if not covering.isdisjoint(binding.repositories):
                    yield subject, binding


class Policy:
    """All roles, role bindings and projects. A decision looks only at the bindings that can concern its project."""

    def __init__(
        self,
        roles: Mapping[str, frozenset[Action]],
        bindings: ResourceIndex[Binding] = BINDINGS,
        projects: ResourceIndex[Project] = PROJECTS,
    ) -> None:
        self.roles = roles
        self.projects = projects.all
        self._bindings = bindings
        self._public_projects = projects.group(_PUBLIC)
        self.anonymous = Permissions(self, _ANONYMOUS_SUBJECTS, None)

    @cached_property
    def denied_groups(self) -> frozenset[str]:
        """The subjects of all groups that a deny rule names."""
        deny_rules = [binding for binding in self._bindings.all.values() if binding.effect == "deny"]
        return frozenset(subject for rule in deny_rules for subject in rule.subjects if subject.startswith("group:"))

    def spellings(self, folded: str) -> set[str]:
        """Return the subjects of role bindings for which `fold_group` returns `folded`."""
        return self._bindings.group(("any", "folded group", folded)).compiled(_spellings).get(folded, set())

    def permissions(self, subjects: Iterable[str], possible_groups: Iterable[str] = ()) -> Permissions:
        """Return the permissions of an authenticated principal. Only deny rules apply to its `possible_groups`."""
        return Permissions(self, frozenset(subjects), self.anonymous, possible_groups)

    def find_grant(self, subjects: frozenset[str], action: Action, target: str) -> str:
        """Describe a resource that grants the action on all of `target` to one of the subjects, or return ""."""
        if source := self._find_covering("allow", subjects, action, target):
            return source

        project, separator, _ = target.partition("/")
        is_public = bool(separator) and project in self._public_projects
        return f"the public project {project}" if is_public and _is_public_action(subjects, action) else ""

    def find_denial(self, subjects: frozenset[str], action: Action, target: str) -> str:
        """Describe a binding that may deny the action on some of `target` to one of the subjects, or return ""."""
        if action in CLUSTER_ACTIONS or not globs.has_wildcard(target):
            return self._find_covering("deny", subjects, action, target)

        for subject in sorted(subjects):
            for binding in self._bindings.group(("deny", "subject", subject)).values():
                rule = Rule("", self._actions(binding.role, subject), tuple(binding.repositories))
                if rule.overlaps(action, target):
                    return _describe(binding, subject)
        return ""

    def grants_somewhere(self, subjects: frozenset[str], action: Action) -> bool:
        """Return whether the action is granted on any repository to one of the subjects."""
        is_public = bool(self._public_projects) and _is_public_action(subjects, action)
        return is_public or any(self._granted(subjects, action))

    def granted_globs(self, subjects: frozenset[str], action: Action) -> set[str]:
        """Return the globs on which the action is granted to one of the subjects, whatever the deny rules."""
        granted = set[str]().union(*self._granted(subjects, action))
        if _is_public_action(subjects, action):
            granted.update(map(repositories_of, self._public_projects))
        return granted

    def names_as_writer(self, subjects: frozenset[str], project: str) -> bool:
        """Return whether a binding names the project without a wildcard, and allows a subject changes in it."""
        group = self._bindings.group(("allow", "segment", project))
        if not group or project == globs.ANY_SEGMENT:
            return False

        roles = group.compiled(_Segment).roles_of(subjects)
        return any(not WRITING_ACTIONS.isdisjoint(self._actions(role, subject)) for subject, role in roles)

    def names_as_member(self, subjects: frozenset[str], project: str) -> bool:
        """Return whether a binding names the project without a wildcard, and gives a subject any role in it."""
        group = self._bindings.group(("allow", "segment", project))
        return bool(group) and any(group.compiled(_Segment).roles_of(subjects))

    def grantees(self, action: Action, glob: str) -> set[str]:
        """Return the subjects of the bindings that name exactly this glob and grant the action."""
        bindings = self._bindings.group(("allow", "segment", globs.first_segment(glob))).values()
        naming = [binding for binding in bindings if glob in binding.repositories]
        granting = [binding for binding in naming if action in self.roles.get(binding.role, ())]
        return {subject for binding in granting for subject in binding.subjects}

    def cluster_wide_bindings(self, project: str) -> list[Binding]:
        """Return the bindings without a project that apply to some repository of a project, with only those globs."""
        candidates = dict[str, Binding]()
        for effect in ("allow", "deny"):
            for segment in (globs.ANY_SEGMENT, project):
                candidates.update(self._bindings.group((effect, "segment", segment)))

        found = []
        for name, binding in sorted(candidates.items()):
            relevant = frozenset(glob for glob in binding.repositories if _can_match_in(glob, project))
            if relevant and split_name(name)[0] == NO_PROJECT:
                found.append(binding._replace(repositories=relevant))
        return found

    def actions_in(self, subject: str, project: str) -> set[Action]:
        """Return the actions that are granted to a subject somewhere in a project, and not denied in all of it."""
        subjects = frozenset({subject})
        everything = repositories_of(project)
        actions = set()
        for action in REPOSITORY_ACTIONS:
            is_public = project in self._public_projects and _is_public_action(subjects, action)
            granted = (glob for granted_globs in self._granted(subjects, action) for glob in granted_globs)
            is_granted = is_public or any(_can_match_in(glob, project) for glob in granted)
            if is_granted and not self._find_covering("deny", subjects, action, everything):
                actions.add(action)
        return actions

    def _granted(self, subjects: frozenset[str], action: Action) -> Iterator[set[str]]:
        for subject in subjects:
            globs_by_role = self._bindings.group(("allow", "subject", subject)).compiled(_globs_by_role)
            yield from (granted for role, granted in globs_by_role.items() if action in self._actions(role, subject))

    def _find_covering(self, effect: str, subjects: frozenset[str], action: Action, target: str) -> str:
        if action in CLUSTER_ACTIONS:
            target = ALL_REPOSITORIES  # No other glob covers this one.
        for segment in dict.fromkeys((globs.ANY_SEGMENT, globs.first_segment(target))):
            group = self._bindings.group((effect, "segment", segment))
            if not group:
                continue
            for subject, binding in group.compiled(_Segment).covering(subjects, target):
                if action in self._actions(binding.role, subject):
                    return _describe(binding, subject)
        return ""

    def _actions(self, role: str, subject: str) -> frozenset[Action]:
        actions = self.roles.get(role, frozenset())
        return actions & ANONYMOUS_ACTIONS if subject == ANONYMOUS else actions


def _remember[K](decisions: dict[K, bool], key: K, decision: bool) -> None:
    """Cache a decision. The event loop and the thread of slow queries share the dict, so each step must be atomic."""
    if len(decisions) >= MAX_CACHED_DECISIONS:
        decisions.clear()
    decisions[key] = decision


class Permissions:
    """The rules of one principal. `public` has those of anonymous clients, and is None if these are theirs."""

    def __init__(
        self, policy: Policy, subjects: frozenset[str], public: Permissions | None, possible_groups: Iterable[str] = ()
    ) -> None:
        self._policy = policy
        self._subjects = subjects
        self._possible_subjects = subjects.union(possible_groups) if possible_groups else subjects
        self._public = public
        self._cache: dict[tuple[Action, str], bool] = {}
        self._writer_in: dict[str, bool] = {}

    def allows(self, action: Action, target: str) -> bool:
        """Return the result of `decide`, from a cache if possible."""
        allowed = self._cache.get((action, target))
        if allowed is None:
            allowed = self.decide(action, target).allowed
            _remember(self._cache, (action, target), allowed)
        return allowed

    def allows_some(self, action: Action) -> bool:
        """Return whether a rule grants the action somewhere. A deny rule may still leave no such repository."""
        has_grant = self._policy.grants_somewhere(self._subjects, action)
        return has_grant or (self._public is not None and self._public.allows_some(action))

    def has_own_grant(self, action: Action, target: str) -> bool:
        """Return whether one of this principal's own rules grants the action on the target, whatever the deny rules."""
        return bool(self._policy.find_grant(self._subjects, action, target))

    def has_writing_role(self) -> bool:
        """Return whether one of this principal's own rules grants a change to some repository or to the cluster."""
        actions = (*WRITING_ACTIONS, Action.MANAGE)
        return any(self._policy.grants_somewhere(self._subjects, action) for action in actions)

    def is_writer_in(self, project: str) -> bool:
        """Return whether a rule of this principal names the project without a wildcard, and allows changes in it."""
        is_writer = self._writer_in.get(project)
        if is_writer is None:
            is_writer = self._policy.names_as_writer(self._subjects, project)
            _remember(self._writer_in, project, is_writer)
        return is_writer

    def granted_globs(self, action: Action) -> set[str]:
        """Return the globs of the rules that grant the action, whatever the deny rules."""
        granted = self._policy.granted_globs(self._subjects, action)
        if self._public and action in ANONYMOUS_ACTIONS:
            granted |= self._public.granted_globs(action)
        return granted

    def denial(self, action: Action, target: str) -> str:
        """Describe a deny rule that may apply to the action on a repository or glob, or return ""."""
        return self._policy.find_denial(self._possible_subjects, action, target)

    def decide(self, action: Action, target: str) -> Decision:
        """Decide whether the action is allowed on a repository or glob. Everyone may do what anonymous clients may."""
        if source := self.denial(action, target):
            return Decision(False, f"{source} denies it")
        if source := self._policy.find_grant(self._subjects, action, target):
            return Decision(True, f"{source} grants it")
        if self._public and (public := self._public.decide(action, target)).allowed:
            return public
        return Decision(False, "no role binding grants it")


def decode_roles(rows: ResourceRows) -> dict[str, frozenset[Action]]:
    """Return the actions of the built-in roles, and of the custom roles in `rows`."""
    roles = {name: msgspec.json.decode(spec, type=Role) for _, name, spec in rows}
    return {name: frozenset(map(Action, role.actions)) for name, role in roles.items()} | BUILT_IN_ROLES


def group_spellings(subjects: Iterable[str]) -> dict[str, set[str]]:
    """Return the providers' groups among the subjects, by the result of `fold_group`."""
    spellings: dict[str, set[str]] = {}
    for subject in subjects:
        if folded := fold_group(subject):
            spellings.setdefault(folded, set()).add(subject)
    return spellings


def _spellings(bindings: Mapping[str, Binding]) -> dict[str, set[str]]:
    return group_spellings(subject for binding in bindings.values() for subject in binding.subjects)


def _globs_by_role(bindings: Mapping[str, Binding]) -> dict[str, set[str]]:
    by_role = defaultdict[str, set[str]](set)
    for binding in bindings.values():
        by_role[binding.role] |= binding.repositories
    return by_role


def _can_match_in(glob: str, project: str) -> bool:
    """Return whether a glob can match a repository of a project. A name without a slash is in none."""
    return ("/" in glob or "**" in glob) and can_match_project(glob, project)


def _can_match_below(glob: str, start: str) -> bool:
    """Return whether a glob can match a name that begins with the complete segments of `start`."""
    *segments, _ = start.split("/")
    for segment in segments:
        if not _can_match_in(glob, segment):
            return False
        first, _, glob = glob.partition("/")
        if "**" in first:
            break
    return True


def _is_public_action(subjects: frozenset[str], action: Action) -> bool:
    return ANONYMOUS in subjects and action in BUILT_IN_ROLES["reader"]


def _describe(binding: Binding, subject: str) -> str:
    return f"RoleBinding {binding.name} (role {binding.role} for {subject})"
