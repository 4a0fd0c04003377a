"""The resources that select only one of the two names of a rename, and whether the caller may change that.

Every kind with a field `repositories` is compared. A new kind therefore cannot be escaped by default: only a caller who
could delete a resource may rename a repository out of it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple

from consensus.model import globs
from consensus.model.policy import DURABILITY_KIND, RESIDENCY_KIND
from consensus.model.projects import NO_PROJECT, project_of
from consensus.model.rules import QUOTA_KIND, RETENTION_KIND, TAG_RULE_KIND
from consensus.state.read.resources import Section, list_section
from consensus.state.read.view import ReadTxn
from node.access import Action, Caller, Forbidden
from node.auth.kinds import ROBOT, ROLE_BINDING
from node.features.security.inspection.model import VexStatement
from node.features.security.scanning.kinds import EXCEPTION, VEX_SOURCE
from node.features.security.scanning.settings import ScanSettings
from node.features.security.scanning.signatures import ADMISSION_KIND
from node.features.security.scanning.suppression.vulnerability_exceptions import products_naming
from node.resources.kinds import ResourceKind

MAX_NAMED = 10

_EXEMPTING_KINDS = (EXCEPTION.name, VEX_SOURCE.name)
# The regions of residency rules are compared by `ContentChecks`.
_MAY_BE_LEFT = (*_EXEMPTING_KINDS, RESIDENCY_KIND, ROLE_BINDING.name)
# A project can see the cluster-wide resources of these kinds that affect it.
_VISIBLE_KINDS = (
    ADMISSION_KIND,
    DURABILITY_KIND,
    TAG_RULE_KIND,
    QUOTA_KIND,
    RESIDENCY_KIND,
    RETENTION_KIND,
)


class _Rule(NamedTuple):
    kind: str
    name: str
    spec: dict[str, Any]

    def selects(self, repository: str) -> bool:
        return globs.matches(tuple(self.spec.get("repositories") or ()), repository)

    def has_effect_of(self, other: _Rule) -> bool:
        """Return whether this rule can replace another. A project could delete its copy of a cluster-wide rule."""
        is_weaker = "/" in self.name and "/" not in other.name
        if self.kind != other.kind or self.kind == QUOTA_KIND or is_weaker:
            return False
        if self.kind == DURABILITY_KIND:
            return bool(self.spec["copies"] >= other.spec["copies"])
        return self.spec | {"repositories": None} == other.spec | {"repositories": None}

    @property
    def is_enforced_admission(self) -> bool:
        return self.kind == ADMISSION_KIND and self.spec.get("mode") != "warn"

    @property
    def reads_the_name(self) -> bool:
        return self.is_enforced_admission and "repository" in self.spec.get("expression", "")


def selecting_kinds(kinds: Iterable[ResourceKind[Any]]) -> list[ResourceKind[Any]]:
    """Return the kinds that apply to repositories by name. The globs of an upstream match another registry's names."""
    return [kind for kind in kinds if kind.has_selector and kind.name not in (ROBOT.name, "Upstream")]


class RuleChanges:
    """The difference between the resources of `kinds` that select the names `old` and `new`."""

    def __init__(self, txn: ReadTxn, kinds: list[ResourceKind[Any]], caller: Caller, old: str, new: str) -> None:
        self._caller = caller
        self._old = old
        self._new = new
        before = list(_rules_of(txn, kinds, old))
        self._after = list(_rules_of(txn, kinds, new))
        self._left = _without_equivalent(before, self._after, new)
        self._entered = _without_equivalent(self._after, before, old)

        for rule in self._after:
            if rule.kind == VEX_SOURCE.name:  # Its statements can select repositories too.
                statements = ScanSettings(txn).statements(rule.name)
                if _clears_more(statements, old, new):
                    self._left.append(rule)
                if _clears_more(statements, new, old):
                    self._entered.append(rule)

    @property
    def may_block_images(self) -> bool:
        """Whether an admission policy could refuse an image under the new name that it admits under the old one."""
        loses_exemption = any(rule.kind in _EXEMPTING_KINDS for rule in self._left)
        candidates = self._after if loses_exemption else self._entered
        return any(rule.is_enforced_admission for rule in candidates) or any(
            rule.reads_the_name for rule in self._after
        )

    def authorize(self) -> None:
        """Raise Forbidden if the rename would escape a rule."""
        refusal = f"cannot rename {self._old} to {self._new}"
        for rule in self._left:
            if not self._may_leave(rule):
                raise Forbidden(
                    f"{refusal}: {self._label(rule)} would no longer apply. Choose a name that it selects, or have "
                    "the new name added to it first."
                )

        exempting = [rule for rule in self._entered if rule.kind in _EXEMPTING_KINDS]
        for rule in exempting + [rule for rule in self._after if rule.reads_the_name]:
            if not self._caller.may_manage(*rule):
                raise Forbidden(
                    f"{refusal}: {self._label(rule)} could admit images under the new name that are blocked now. "
                    "Ask an administrator."
                )

    def consequences(self) -> Iterator[str]:
        """Yield a sentence for each direction in which the rules change."""
        for rules, change in ((self._left, "stop"), (self._entered, "start")):
            labels = sorted(set(map(self._label, rules)))
            others = f" and {len(labels) - MAX_NAMED} more" if len(labels) > MAX_NAMED else ""
            if labels:
                yield f"These {change} applying: {', '.join(labels[:MAX_NAMED])}{others}."
        if any(rule.kind == RETENTION_KIND for rule in self._entered):
            yield "The next retention run can remove images that the old name kept."

    def _may_leave(self, rule: _Rule) -> bool:
        is_protection = rule.kind in (TAG_RULE_KIND, DURABILITY_KIND) or rule.spec.get("effect") == "deny"
        if is_protection or rule.is_enforced_admission:
            return False
        if rule.kind == RETENTION_KIND and any(other.kind == RETENTION_KIND for other in self._after):
            return False  # Another policy could remove what this one keeps.
        if rule.kind == QUOTA_KIND and project_of(self._old) != project_of(self._new):
            return True  # The other project's quotas count the images.
        return rule.kind in _MAY_BE_LEFT or self._caller.may_manage(*rule)

    def _label(self, rule: _Rule) -> str:
        is_public = rule.kind in _VISIBLE_KINDS and "/" not in rule.name
        if is_public or self._caller.allows(Action.INSPECT) or self._caller.may_manage(*rule):
            return f"{rule.kind} {rule.name}"
        return f"a resource of the kind {rule.kind}"


def _rules_of(txn: ReadTxn, kinds: list[ResourceKind[Any]], repository: str) -> Iterator[_Rule]:
    for kind in kinds:
        for project in (NO_PROJECT, project_of(repository)):
            for stored in list_section(txn, Section(kind.name, project)):
                rule = _Rule(kind.name, stored.name, kind.without_secrets(stored.spec))
                if rule.selects(repository):
                    yield rule


def _clears_more(statements: tuple[VexStatement, ...], name: str, other_name: str) -> bool:
    """Return whether the statements could clear a finding under one name that counts under the other."""
    clearing = partial(products_naming, statements=statements, clearing=True)
    keeping = partial(products_naming, statements=statements, clearing=False)
    return bool(clearing(name) - clearing(other_name) or keeping(other_name) - keeping(name))


def _without_equivalent(rules: list[_Rule], others: list[_Rule], other_name: str) -> list[_Rule]:
    exclusive = [rule for rule in rules if not rule.selects(other_name)]
    return [rule for rule in exclusive if not any(other.has_effect_of(rule) for other in others)]
