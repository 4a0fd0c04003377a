"""The existing tags and repositories whose writes a change to tag rules or quotas would refuse or allow."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from consensus.model.names import Digest
from consensus.model.project_limits import QuotaLimits
from consensus.model.projects import PROJECT_KIND, project_of
from consensus.model.rules import QUOTA_KIND, SETTINGS_KIND, TAG_RULE_KIND, TagChange
from consensus.state.read.resources import get_resource
from consensus.state.read.rules import quotas
from consensus.state.read.view import ReadTxn
from node.resources.comparison import Comparison, Effect, ImpactCheck
from node.units import format_size

_PROTECTED = Effect("restrict", "tag rules would refuse changes to {}")
_UNPROTECTED = Effect("admit", "tag rules would no longer refuse changes to {}")
_OVER_QUOTA = Effect("restrict", "a quota would refuse additions to {}")
_WITHOUT_PROJECT = Effect("restrict", "pushes to {} would be refused")

_CHANGES: dict[TagChange, str] = {"move": "moving", "delete": "deleting"}


def _compare_tag_rules(comparison: Comparison) -> None:
    for repository in comparison.repositories():
        if comparison.before.rules().of(repository.name) == comparison.after.rules().of(repository.name):
            continue

        for tag in comparison.tags(repository):
            digest = Digest.from_bytes(tag.digest)
            before = _refusals(comparison.before, repository.name, tag.name, digest)
            after = _refusals(comparison.after, repository.name, tag.name, digest)
            reference = f"{repository.name}:{tag.name}"
            comparison.add(_PROTECTED, reference, [after[change] for change in after if change not in before])
            comparison.add(_UNPROTECTED, reference, [before[change] for change in before if change not in after])


def _refusals(txn: ReadTxn, repository: str, tag: str, digest: Digest) -> dict[TagChange, str]:
    refusals = {}
    for change, verb in _CHANGES.items():
        violation = txn.check_tag(repository, tag, change, digest if change == "move" else None)
        if violation:
            refusals[change] = f"TagRule {violation.rule} forbids {verb} it"
    return refusals


def _compare_quotas(comparison: Comparison) -> None:
    for repository in comparison.repositories():
        limits = comparison.after.project_limits().of(repository.name)
        if limits != comparison.before.project_limits().of(repository.name):
            project = project_of(repository.name)
            usage = comparison.before.inspect(partial(quotas.usage, name=project))
            reasons = list(_reached_limits(project, limits, usage))
            comparison.add(_OVER_QUOTA, repository.name, reasons, unit="repository")

        if _lacks_project(comparison.after, repository.name) and not _lacks_project(comparison.before, repository.name):
            reason = "require_project is set, and it has no Project"
            comparison.add(_WITHOUT_PROJECT, repository.name, [reason], unit="repository")


def _reached_limits(name: str, limits: QuotaLimits, usage: quotas.Usage) -> Iterator[str]:
    amounts = (usage.size_bytes, usage.tags, usage.repositories, usage.metadata_bytes)
    for field, limit, used in zip(limits._fields, limits, amounts, strict=True):
        if limit is not None and used >= limit:
            state = "exceeded" if used > limit else "reached"
            show = format_size if field.endswith("_bytes") else str
            yield f"the quota {name} is already {state}: {field} is {show(limit)}, and the usage is {show(used)}"


def _lacks_project(txn: ReadTxn, repository: str) -> bool:
    is_required = txn.project_limits().requires_project(repository)
    return is_required and get_resource(txn, PROJECT_KIND, project_of(repository)) is None


TAG_RULES_CHECK = ImpactCheck("tag rules", (TAG_RULE_KIND,), _compare_tag_rules)
QUOTAS_CHECK = ImpactCheck("quotas", (QUOTA_KIND, SETTINGS_KIND, PROJECT_KIND), _compare_quotas)
