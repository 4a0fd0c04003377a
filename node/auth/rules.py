"""The access decision: deny wins, and the default is deny. Everything here is a pure function of the role bindings.

A decision is about one repository or about a glob. An action is allowed on a glob only if it is certainly allowed on
every repository that could match, which is what stops a maintainer from granting more than they have.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from consensus.model import globs
from consensus.model.projects import project_of, repositories_of
from node.access import ALL_REPOSITORIES, ANONYMOUS, Action
from node.auth.kinds import BUILT_IN_ROLES, CLUSTER_ACTIONS, Project, Role, RoleBinding

ANONYMOUS_ACTIONS = frozenset({Action.LIST, Action.PULL, Action.PUSH, Action.DELETE})
WRITING_ACTIONS = frozenset({Action.PUSH, Action.DELETE, Action.GRANT})
MAX_CACHED_DECISIONS = 1024  # For each principal.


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
        return bool(self._patterns) and not _is_glob(target) and globs.matches(self._patterns, target)

    def overlaps(self, action: Action, target: str) -> bool:
        """Return whether the rule may apply to any repository that matches `target`."""
        if action not in self.actions or action in CLUSTER_ACTIONS or not _is_glob(target):
            return self.covers(action, target)
        start = globs.literal_prefix(target)
        return any(
            prefix.startswith(start) or (start.startswith(prefix) and prefix != glob)
            for glob, prefix in zip(self.repositories, self._prefixes, strict=True)
        )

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


class Permissions:
    """The rules of one principal. `public` has those of anonymous clients, and is None if these are theirs."""

    def __init__(self, grants: list[Rule], denials: list[Rule], public: Permissions | None) -> None:
        self._grants = grants
        self._denials = denials
        self._public = public
        self._cache: dict[tuple[Action, str], bool] = {}

    def allows(self, action: Action, target: str) -> bool:
        """Return the result of `decide`, from a cache if possible."""
        allowed = self._cache.get((action, target))
        if allowed is None:
            if len(self._cache) >= MAX_CACHED_DECISIONS:
                self._cache.clear()
            allowed = self._cache[action, target] = self.decide(action, target).allowed
        return allowed

    @cached_property
    def writable_projects(self) -> frozenset[str]:
        """The projects that a rule of this principal names without a wildcard, and in which it allows changes."""
        writing = [rule for rule in self._grants if rule.actions & WRITING_ACTIONS]
        projects = {project_of(glob) for rule in writing for glob in rule.repositories}
        return frozenset(project for project in projects if not _is_glob(project))

    def allows_some(self, action: Action) -> bool:
        """Return whether a rule grants the action somewhere. A deny rule may still leave no such repository."""
        has_grant = any(action in rule.actions for rule in self._grants)
        return has_grant or (self._public is not None and self._public.allows_some(action))

    def granted_globs(self, action: Action) -> set[str]:
        """Return the globs of the rules that grant the action, whatever the deny rules."""
        granted = {glob for rule in self._grants if action in rule.actions for glob in rule.repositories}
        if self._public and action in ANONYMOUS_ACTIONS:
            granted |= self._public.granted_globs(action)
        return granted

    def denial(self, action: Action, target: str) -> Rule | None:
        """Return a deny rule that may apply to the action on a repository or glob, if there is one."""
        return next((rule for rule in self._denials if rule.overlaps(action, target)), None)

    def decide(self, action: Action, target: str) -> Decision:
        """Decide whether the action is allowed on a repository or glob. Everyone may do what anonymous clients may."""
        if denial := self.denial(action, target):
            return Decision(False, f"{denial.source} denies it")
        for rule in self._grants:
            if rule.covers(action, target):
                return Decision(True, f"{rule.source} grants it")
        if self._public and (public := self._public.decide(action, target)).allowed:
            return public
        return Decision(False, "no role binding grants it")


class Policy:
    """All roles and role bindings, indexed by subject."""

    def __init__(
        self, roles: Mapping[str, Role], bindings: Mapping[str, RoleBinding], projects: Mapping[str, Project] = {}
    ) -> None:
        self.roles = {name: frozenset(map(Action, role.actions)) for name, role in roles.items()} | BUILT_IN_ROLES
        self._rules: defaultdict[tuple[str, str], list[Rule]] = defaultdict(list)
        for name, binding in bindings.items():
            actions = self.roles.get(binding.role, frozenset())
            for subject in set(binding.subjects):
                source = f"RoleBinding {name} (role {binding.role} for {subject})"
                limited = actions & ANONYMOUS_ACTIONS if subject == ANONYMOUS else actions
                self._rules[binding.effect, subject].append(Rule(source, limited, binding.repositories))
        for name, project in projects.items():
            if project.public:
                rule = Rule(f"the public project {name}", BUILT_IN_ROLES["reader"], (repositories_of(name),))
                self._rules["allow", ANONYMOUS].append(rule)
        self.anonymous = Permissions(self._rules["allow", ANONYMOUS], self._rules["deny", ANONYMOUS], None)

    def permissions(self, subjects: Iterable[str]) -> Permissions:
        """Return the permissions of an authenticated principal that has the given subjects."""
        grants: list[Rule] = []
        denials: list[Rule] = []
        for subject in sorted(subjects):
            grants += self._rules.get(("allow", subject), ())
            denials += self._rules.get(("deny", subject), ())
        return Permissions(grants, denials, self.anonymous)


def _is_glob(text: str) -> bool:
    return "*" in text or "?" in text
