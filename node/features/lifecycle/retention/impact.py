"""The images that retention would remove only because of a change to policies, pins or tag rules, or a rename."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple

from consensus.model.names import Digest
from consensus.model.project_limits import ADVISORY_REPOSITORY
from consensus.model.rules import PIN_KIND, RETENTION_KIND, TAG_RULE_KIND
from consensus.state.read.catalog import ListedRepository
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.features.lifecycle.retention.decisions import Circumstances, Decisions
from node.features.lifecycle.retention.graph import ImageGraph, Item
from node.features.lifecycle.retention.kinds import PIN, RetentionPolicy, retention_policies
from node.features.lifecycle.retention.planner import PlanInputs, circumstances_of
from node.features.lifecycle.retention.pulls import collect_pulls
from node.features.lifecycle.retention.timeline import Timeline
from node.resources.comparison import UNTAGGED, Comparison, Effect, ImpactCheck

MAX_ITEMS = 50_000  # Tags and manifests. The decisions about one repository cannot be interrupted at the deadline.

_SCHEDULED = Effect("remove", "retention would remove {} in its next run")
_ON_REQUEST = Effect("remove", "retention would remove {} once someone starts or confirms a run")
_PREVIEWING_ACTIONS = (Action.DELETE, Action.GRANT, Action.MANAGE)


class _Removals(NamedTuple):
    """The items that a confirmed run and a scheduled run remove, with their reasons."""

    confirmed: Mapping[Item, str]
    scheduled: Mapping[Item, str]


def _compare(comparison: Comparison) -> None:
    affected = list(_affected(comparison))
    comparison.total_tags = sum(repository.tags for repository in affected)
    pulls = _latest_pulls(comparison, [repository.name for repository in affected])
    inputs = PlanInputs(repositories=[], index=comparison.before.applied, now_ms=clock.cluster_ms(), pulls=pulls)
    timeline = Timeline(comparison.before, inputs.now_ms)

    for repository in comparison.until_deadline(affected):
        if repository.tags + repository.manifests > MAX_ITEMS:
            comparison.unchecked.add(
                f"{repository.name} is too large for a dry run; apply policies with interval: 0s, "
                "and preview a run (`meridian retention run --dry-run`)"
            )
            continue
        if not any(comparison.caller.allows(action, repository.name) for action in _PREVIEWING_ACTIONS):
            comparison.unchecked.add("a preview of retention needs the permission delete")
            continue

        repository_id = comparison.id_of(repository)
        graph = ImageGraph(comparison.before, repository_id)
        old = circumstances_of(inputs, comparison.before, timeline, repository.name, repository_id)
        new = circumstances_of(inputs, comparison.after, timeline, repository.name, repository_id)
        _count(comparison, repository.name, graph, _removals(graph, old), _removals(graph, new))


def compare_rename(comparison: Comparison, repository: ListedRepository, new_name: str) -> None:
    """Count what retention would remove from a repository only under a new name. Its pins and pulls move with it."""
    txn = comparison.before
    if not retention_policies(txn).of(new_name) or _rules(txn, repository.name) == _rules(txn, new_name):
        return
    if repository.tags + repository.manifests > MAX_ITEMS:
        comparison.unchecked.add(f"{repository.name} is too large for a preview of retention")
        return

    comparison.total_tags = repository.tags
    pulls = _latest_pulls(comparison, [repository.name, new_name])
    inputs = PlanInputs(repositories=[], index=txn.applied, now_ms=clock.cluster_ms(), pulls=pulls)
    timeline = Timeline(txn, inputs.now_ms)

    repository_id = comparison.id_of(repository)
    graph = ImageGraph(txn, repository_id)
    old = circumstances_of(inputs, txn, timeline, repository.name, repository_id)
    new = circumstances_of(inputs, txn, timeline, repository.name, repository_id, new_name=new_name)
    _count(comparison, repository.name, graph, _removals(graph, old), _removals(graph, new))


def _affected(comparison: Comparison) -> Iterator[ListedRepository]:
    """Yield the repositories that would have a policy, and whose policies or protections change."""
    old_pins = (PIN.get(comparison.before, name) for name in comparison.changed(PIN_KIND))
    with_changed_pins = {pin.repository for pin in old_pins if pin}

    for repository in comparison.repositories():
        name = repository.name
        if name == ADVISORY_REPOSITORY or not retention_policies(comparison.after).of(name):
            continue
        if name in with_changed_pins or _rules(comparison.before, name) != _rules(comparison.after, name):
            yield repository


def _latest_pulls(comparison: Comparison, repositories: list[str]) -> dict[str, dict[str, int]]:
    """Return the pulls that are not in the log yet, if a policy needs them."""
    policies: list[RetentionPolicy] = []
    for repository in comparison.until_deadline(repositories):
        for txn in (comparison.before, comparison.after):
            policies += retention_policies(txn).of(repository).values()
    if not any(policy.keep_pulled_within_seconds or policy.remove_untagged_after_seconds for policy in policies):
        return {}

    reported = comparison.ask_members(collect_pulls)
    if reported is None or reported.unknown_regions:  # That only postpones the removals, so they still count.
        comparison.unchecked.add("some regions have not reported their latest pulls, which may keep more images")
    return reported.pulls if reported else {}


def _rules(txn: ReadTxn, repository: str) -> tuple[object, object]:
    return retention_policies(txn).of(repository), txn.rules().protecting(repository)


def _removals(graph: ImageGraph, circumstances: Circumstances | None) -> _Removals:
    if circumstances is None:
        return _Removals({}, {})

    confirmed = Decisions(graph, circumstances)
    with_schedule = {name for name, policy in circumstances.policies.items() if policy.interval_seconds}
    if not with_schedule:
        return _Removals(confirmed.removed, {})

    scheduled = confirmed
    if len(with_schedule) < len(circumstances.policies):
        scheduled = Decisions(graph, replace(circumstances, active=with_schedule))
    return _Removals(confirmed.removed, {} if scheduled.unusual else scheduled.removed)


def _count(comparison: Comparison, repository: str, graph: ImageGraph, before: _Removals, after: _Removals) -> None:
    for item, reason in after.confirmed.items():
        is_scheduled = item in after.scheduled
        if item in (before.scheduled if is_scheduled else before.confirmed):
            continue

        effect = _SCHEDULED if is_scheduled else _ON_REQUEST
        is_dependent = item in graph.referenced_by
        if isinstance(item, str):
            comparison.add(effect, f"{repository}:{item}", ["its image is removed" if is_dependent else reason])
        elif not is_dependent:
            comparison.add(effect, f"{repository}@{Digest.from_bytes(item)}", [reason], unit=UNTAGGED)
        elif all(source in before.confirmed for source in graph.referenced_by[item]) and item not in before.confirmed:
            comparison.add(effect, f"{repository}@{Digest.from_bytes(item)}", ["nothing keeps it"], unit=UNTAGGED)


CHECK = ImpactCheck("retention", (RETENTION_KIND, PIN_KIND, TAG_RULE_KIND), _compare)
