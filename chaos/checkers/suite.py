"""The entry point that runs all checkers on a history.

A history passes if there are no findings. An undecided check counts as a finding.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from chaos.checkers import listings, registers
from chaos.checkers.counterexample import Relaxable, shrink_counterexample
from chaos.checkers.finding import Finding
from chaos.checkers.integrity import check_blobs_exist, check_digests, check_pages, check_statuses
from chaos.checkers.operations import Operation, abbreviate
from chaos.checkers.search import MAX_CONFIGURATIONS, Verdict, search
from chaos.checkers.staleness import allow_unstable_writes, check_consistent_prefix, check_monotonic_reads
from chaos.checkers.visibility import check_visibility

_SHRINK_CONFIGURATIONS = 20_000  # The search limit for each attempt to shrink a counterexample.

ObjectKey = tuple[str, str]  # (repository, tag or digest)


def check_history(history: Sequence[Operation], max_configurations: int = MAX_CONFIGURATIONS) -> list[Finding]:
    """Run all checkers, and return the first finding for each anomaly and subject.

    `max_configurations` limits the linearizability search for each object.
    """
    findings = [
        *check_digests(history),
        *check_blobs_exist(history),
        *check_pages(history),
        *check_statuses(history),
        *check_monotonic_reads(history),
        *check_consistent_prefix(history),
    ]

    history = allow_unstable_writes(history)
    for tag, operations in operations_by_tag(history).items():
        findings += _check_tag(tag, operations, max_configurations)

    for (repository, digest), operations in operations_by_manifest(history).items():
        steps = registers.manifest_steps(digest, operations)
        findings += _check_linearizable(
            f"manifest {repository}@{abbreviate(digest)}", steps, _search_register, max_configurations
        )

    for repository, list_steps in list_steps_by_repository(history).items():
        findings += _check_linearizable(f"list of {repository}", list_steps, _search_tag_list, max_configurations)

    first_findings = {(finding.anomaly, finding.subject): finding for finding in reversed(findings)}
    return list(reversed(first_findings.values()))


def linearizability_verdicts(
    history: Sequence[Operation], max_configurations: int = MAX_CONFIGURATIONS
) -> dict[str, Verdict]:
    """Return the linearizability verdict for each tag and each tag list."""
    by_subject = {}
    for (repository, name), operations in operations_by_tag(history).items():
        by_subject[f"tag {repository}:{name}"] = _search_register(max_configurations, registers.tag_steps(operations))
    for repository, steps in list_steps_by_repository(history).items():
        by_subject[f"list of {repository}"] = _search_tag_list(max_configurations, steps)
    return by_subject


def operations_by_tag(history: Iterable[Operation]) -> dict[ObjectKey, list[Operation]]:
    """Group the operations by tag. A manifest's delete belongs to the tag under which it was pushed."""
    operations = list(history)
    tag_by_manifest = _tag_by_manifest(operations)
    groups: defaultdict[ObjectKey, list[Operation]] = defaultdict(list)
    for operation in operations:
        if operation.kind == "tag":
            groups[operation.repository, operation.name].append(operation)
        elif (
            operation.kind == "manifest"
            and operation.verb == "delete"
            and (operation.repository, operation.name) in tag_by_manifest
        ):
            groups[operation.repository, tag_by_manifest[operation.repository, operation.name]].append(operation)
    return dict(groups)


def list_steps_by_repository(history: Iterable[Operation]) -> dict[str, list[listings.ListStep]]:
    """Return the steps on the tag list of each repository that was listed."""
    operations = list(history)
    tag_by_manifest = _tag_by_manifest(operations)
    groups = {}
    for repository in {operation.repository for operation in operations if operation.verb == "list"}:
        repository_operations = [
            operation for operation in operations if operation.repository == repository and operation.kind != "blob"
        ]
        tag_by_digest = {
            digest: tag
            for (manifest_repository, digest), tag in tag_by_manifest.items()
            if manifest_repository == repository
        }
        groups[repository] = listings.list_steps(repository_operations, tag_by_digest)
    return groups


def operations_by_manifest(history: Iterable[Operation]) -> dict[ObjectKey, list[Operation]]:
    """Group the operations by (repository, digest), for each manifest that was requested by digest.

    Each group includes the tag operations that wrote or returned that digest.
    """
    operations = [operation for operation in history if operation.kind in {"tag", "manifest"}]
    requested = {(operation.repository, operation.name) for operation in operations if operation.kind == "manifest"}
    groups: defaultdict[ObjectKey, list[Operation]] = defaultdict(list)
    for operation in operations:
        mentioned = {operation.name} if operation.kind == "manifest" else {operation.value, operation.response_digest}
        for digest in mentioned:
            if digest is not None and (operation.repository, digest) in requested:
                groups[operation.repository, digest].append(operation)
    return dict(groups)


def _tag_by_manifest(operations: Iterable[Operation]) -> dict[ObjectKey, str]:
    """Map each (repository, digest) to the tag under which the manifest was pushed."""
    return {
        (operation.repository, operation.value): operation.name
        for operation in operations
        if operation.kind == "tag" and operation.value
    }


def _search_register(max_configurations: int, steps: Sequence[registers.RegisterStep]) -> Verdict:
    merged = list(registers.merge_unobserved(steps))
    return search(registers.RegisterModel(merged), merged, max_configurations)


def _search_tag_list(max_configurations: int, steps: Sequence[listings.ListStep]) -> Verdict:
    return search(listings.TagListModel(), steps, max_configurations)


def _check_tag(tag: ObjectKey, operations: Sequence[Operation], max_configurations: int) -> list[Finding]:
    repository, name = tag
    subject = f"tag {repository}:{name}"
    if findings := check_visibility(subject, operations):
        return findings
    return _check_linearizable(subject, registers.tag_steps(operations), _search_register, max_configurations)


def _check_linearizable[StepT: Relaxable](
    subject: str, steps: Sequence[StepT], decide: Callable[[int, Sequence[StepT]], Verdict], max_configurations: int
) -> list[Finding]:
    verdict = decide(max_configurations, steps)
    if verdict is Verdict.VALID:
        return []
    if verdict is Verdict.UNDECIDED:
        detail = f"the search of {len(steps)} operations reached its limit of {max_configurations} configurations"
        return [Finding("undecided", subject, detail)]
    counterexample = shrink_counterexample(steps, partial(decide, _SHRINK_CONFIGURATIONS))
    return [Finding("non-linearizable", subject, "these operations have no valid order", tuple(counterexample))]
