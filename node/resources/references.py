"""The check that a change names only resources that exist (see `ResourceKind.references`)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from consensus.model.projects import NO_PROJECT
from consensus.proposer import current_actor
from consensus.state.read.resources import get_resource, section_mod_index
from consensus.state.read.view import ReadTxn
from node.access import Caller
from node.errors import InvalidRequest, Problem
from node.metadata.consistency import LinearizableReader
from node.resources.kinds import ResourceKind
from node.resources.plan import Key, Plan, Wanted
from node.runtime.time_slices import in_slices

BATCH_SIZE = 500  # The lookups in one read.
MAX_PROBLEMS = 20


async def check_references(
    read: LinearizableReader,
    kinds: Mapping[str, ResourceKind[Any]],
    plan: Plan,
    wanted: Mapping[Key, Wanted],
    caller: Caller,
) -> None:
    """Raise InvalidRequest if a document names a resource that the change deletes, or newly names a missing one."""
    problems = defaultdict[Key, list[Problem]](list)  # What to report if a resource is missing.
    async for change in in_slices(plan.changes, current_actor.get().share):
        find_references = kinds[change.kind].references
        if not (find_references and change.after):
            continue
        entry = wanted[Key.of(change.after)]
        for reference in find_references(caller, change):
            if reference.is_new or reference.key in plan.writes:
                problems[reference.key].append(entry.problem(reference.problem, reference.field))

    missing = [key for key in plan.deleted if key in problems]
    unwritten = [key for key in problems if key not in plan.writes]
    for start in range(0, len(unwritten), BATCH_SIZE):
        missing += await read(partial(_find_missing, plan, unwritten[start : start + BATCH_SIZE]))

    if found := [problem for key in missing for problem in problems[key]]:
        raise InvalidRequest(*found[:MAX_PROBLEMS])


def _find_missing(plan: Plan, keys: Iterable[Key], txn: ReadTxn) -> list[Key]:
    """Return the resources that do not exist, and make the plan fail if a cluster-wide one is deleted meanwhile.

    A project must not be able to delay the change, and its maintainers control its resources of any name.
    """
    missing = []
    for key in keys:
        if key.project == NO_PROJECT and key.section not in plan.relied_on:
            plan.mod_indexes.setdefault(key.section, section_mod_index(txn, key.section))
            plan.relied_on.add(key.section)
        if get_resource(txn, key.kind, key.name) is None:
            missing.append(key)
    return missing
