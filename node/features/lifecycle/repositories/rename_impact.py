"""The effects on a repository's images of the rules and the role bindings of its new name.

Each check makes the decision that enforces a rule twice: for the old name, and for the new one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

from consensus.model.names import RepositoryName
from consensus.model.policy import RESIDENCY_KIND
from consensus.model.projects import PROJECT_KIND, project_of
from consensus.model.rules import RETENTION_KIND, TAG_RULE_KIND
from consensus.state.read.catalog import ListedRepository
from consensus.state.read.resources import get_resource
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.auth.state import StateCache
from node.features.lifecycle.retention import impact as retention
from node.features.lifecycle.retention.kinds import retention_policies
from node.features.security.admission.impact import compare_images
from node.features.security.admission.kinds import admission_policies
from node.features.security.admission.verdict import Criteria
from node.features.security.scanning.settings import ScanSettings
from node.features.security.scanning.signatures import ADMISSION_KIND
from node.registry.checks import denied_by_rule, is_region_allowed
from node.resources.comparison import Comparison, Effect, ImpactCheck

MAX_NAMED_RULES = 10

_PUBLIC = Effect("expose", "{} would be open to anyone, without a login")
_GRANTED = Effect("expose", "more accounts would have access to {}")
_LOCKED_OUT = Effect("block", "some clients could no longer pull {}")
_DENIED = Effect("block", "residency rules would block {} in at least one region")

_Compare = Callable[[Comparison, ListedRepository, str], None]


class _RenameCriteria(Criteria):
    """The criteria of the new name, which is the `target`. Unlike a promotion, a rename keeps the whole repository."""

    def is_promotion_from(self, repository: RepositoryName) -> bool:
        """Return False, so that grace periods and the signatures of an image's indexes still count."""
        return False


def rename_checks(old: str, new: str) -> list[ImpactCheck]:
    """Return the checks of a rename."""

    def run(compare: _Compare, comparison: Comparison) -> None:
        for repository in comparison.repositories():
            if repository.name == old:
                compare(comparison, repository, new)
                return

    checks: dict[str, _Compare] = {
        "residency": _compare_residency,
        "access": _compare_access,
        "retention": retention.compare_rename,
        "admission": _compare_admission,
    }
    return [ImpactCheck(subject, (), partial(run, compare)) for subject, compare in checks.items()]


def _compare_admission(comparison: Comparison, repository: ListedRepository, new: str) -> None:
    policies = admission_policies(comparison.before)
    settings = ScanSettings(comparison.before)
    now_ms = clock.cluster_ms()
    before = Criteria(policies.of(repository.name), settings, now_ms)
    after = _RenameCriteria(policies.of(new), settings, now_ms, target=new)
    if before.policies or after.policies:
        comparison.total_tags = repository.tags
        compare_images(comparison, repository, before, after)


def _compare_access(comparison: Comparison, repository: ListedRepository, new: str) -> None:
    state = StateCache().load(comparison.before)
    was_public = state.is_public(Action.PULL, repository.name)
    if state.is_public(Action.PULL, new):
        comparison.add_repository(_PUBLIC, repository, [] if was_public else [f"{new} is public"])
        return
    if was_public:
        comparison.add_repository(_LOCKED_OUT, repository, [f"{new} is not public"])
        return

    gains = []
    losses = []
    for name, account in comparison.until_deadline(state.accounts.items()):
        had_access = state.decide(account, Action.PULL, repository.name).allowed
        has_access = state.decide(account, Action.PULL, new).allowed
        if has_access and not had_access:
            gains.append(f"{name} gains pull")
        elif had_access and not has_access:
            losses.append(f"{name} loses pull")
    comparison.add_repository(_GRANTED, repository, gains)
    comparison.add_repository(_LOCKED_OUT, repository, losses)


def _compare_residency(comparison: Comparison, repository: ListedRepository, new: str) -> None:
    is_allowed = partial(is_region_allowed, comparison.before.policy().policy)
    allowed = [region for region in sorted(comparison.regions) if is_allowed(repository.name, region)]
    denials = [f"denied in {region}" for region in allowed if not is_allowed(new, region)]
    comparison.add_repository(_DENIED, repository, denials)


def describe_management(txn: ReadTxn, old: str, new: str) -> Iterator[str]:
    """Yield sentences about the project and the rules that a repository loses and gains."""
    project = project_of(new)
    if _has_project(txn, new) and (project != project_of(old) or not _has_project(txn, old)):
        yield f"The members of the project {project} get access to the images, including deleted ones."
    elif _has_project(txn, old) and not _has_project(txn, new):
        yield f"The images leave the project {project_of(old)}, and {new} is in no project, so it has no maintainers."

    before = _rules_of(txn, old)
    after = _rules_of(txn, new)
    if lost := before - after:
        yield f"These rules no longer apply: {_list_rules(lost)}."
    if gained := after - before:
        yield f"These rules start to apply: {_list_rules(gained)}."
    yield f"The role bindings, replication rules, mirrors and webhooks that select {new} replace those of {old}."


def _has_project(txn: ReadTxn, repository: str) -> bool:
    """The resources of a project do not select a repository that has only the project's name."""
    return "/" in repository and get_resource(txn, PROJECT_KIND, project_of(repository)) is not None


def _rules_of(txn: ReadTxn, repository: str) -> set[str]:
    names_by_kind = {
        ADMISSION_KIND: admission_policies(txn).of(repository).keys(),
        RESIDENCY_KIND: denied_by_rule(txn, RepositoryName(repository)).keys(),
        RETENTION_KIND: retention_policies(txn).of(repository).keys(),
        TAG_RULE_KIND: txn.rules().of(repository).keys(),
    }
    return {f"{kind} {name}" for kind, names in names_by_kind.items() for name in names}


def _list_rules(rules: set[str]) -> str:
    more = f" and {len(rules) - MAX_NAMED_RULES} more" if len(rules) > MAX_NAMED_RULES else ""
    return ", ".join(sorted(rules)[:MAX_NAMED_RULES]) + more
