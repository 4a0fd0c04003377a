"""Runs the checks that find the consequences of a change. Only dry runs use this module."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import cache, partial
from typing import get_args
from weakref import WeakValueDictionary

from consensus.db.compiled_resources import CompiledCache
from consensus.db.draft import overlay_resources
from consensus.db.reader import open_reader
from consensus.model import globs
from consensus.model.shares import is_limited
from consensus.proposer import current_actor
from consensus.state.commands.resources import ResourceWrite
from consensus.state.read.cluster import get_membership
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import ALL_REPOSITORIES, Action, Caller
from node.cluster.client import ClusterClient
from node.resources.comparison import Comparison, ImpactCheck
from node.schemas.impact import Consequence, EffectType, Impact

WORK_SECONDS = 5.0  # For all checks of one preview.
TIMEOUT_SECONDS = 15.0  # This includes the wait for other previews.
MAX_OPEN_PER_SHARE = 8  # Waiting previews must not use up the request slots that real changes need.
SQL_STEPS = 100_000  # SQLite checks the deadline after this many instructions.

_BUSY = "nothing was checked, because the node is busy with previews; retry shortly"

log = logging.getLogger(__name__)


class ImpactEstimator:
    """The previews of one gateway. Shares take turns on one thread, and administrators have another."""

    def __init__(self, checks: Sequence[ImpactCheck], cluster: ClusterClient) -> None:
        self._checks = checks
        self._cluster = cluster
        self._open = Counter[str]()
        self._turns = WeakValueDictionary[str, asyncio.Lock]()

    async def estimate(self, writes: Sequence[ResourceWrite], caller: Caller, scope: Collection[str]) -> Impact:
        """Return the consequences of writes that affect only the repositories that match the globs in `scope`.

        A check that fails or runs out of time makes the result incomplete.
        """
        kinds = {write.kind for write in writes}
        checks = [check for check in self._checks if kinds.intersection(check.kinds)]
        return await self.run_checks(checks, caller, scope, writes)

    async def run_checks(
        self,
        checks: Sequence[ImpactCheck],
        caller: Caller,
        scope: Collection[str],
        writes: Sequence[ResourceWrite] = (),
    ) -> Impact:
        """Like `estimate`, but with the given checks. They can be about a change that writes no resource."""
        if not checks:
            return _impact([], [])

        share = current_actor.get().share
        if self._open[share] >= MAX_OPEN_PER_SHARE:
            return _impact([], [_BUSY])

        self._open[share] += 1
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS), self._turns.setdefault(share, asyncio.Lock()):
                loop = asyncio.get_running_loop()
                regions = frozenset(self._cluster.regions)
                compare = partial(self._compare, checks, writes, caller, scope, regions=regions, loop=loop)
                executor = _executor(is_limited(share))
                return await self._cluster.this_member.read_local(compare, executor, take_turns=False)
        except TimeoutError:
            return _impact([], [_BUSY])
        except Exception:  # The console and the CLI preview a change first, and must still be able to make it.
            log.exception("impact_estimate_failed")
            return _impact([], ["nothing was checked, because the preview failed; the node's log has the error"])
        finally:
            self._open -= Counter([share])

    def _compare(
        self,
        checks: Sequence[ImpactCheck],
        writes: Sequence[ResourceWrite],
        caller: Caller,
        scope: Collection[str],
        before: ReadTxn,
        *,
        regions: frozenset[str],
        loop: asyncio.AbstractEventLoop,
    ) -> Impact:
        deadline = clock.monotonic() + WORK_SECONDS
        if ALL_REPOSITORIES in scope and not caller.allows(Action.MANAGE):
            scope = caller.granted_globs(Action.GRANT)
        may_list_all = all(caller.allows(Action.LIST, glob) for glob in scope)

        consequences: list[Consequence] = []
        unchecked = set[str]()
        with closing(open_reader(self._cluster.this_member.state_dir)) as draft:
            overlay_resources(draft, [(write.kind, write.name, write.spec) for write in writes])
            with ReadTxn(draft, 0, CompiledCache()) as after:
                if membership := get_membership(before):
                    regions |= {member.region for member in membership.members}
                after.observe(after.applied)  # The first read fixes the snapshot, which must match that of `before`.

                for position, check in enumerate(checks):
                    seconds = (deadline - clock.monotonic()) / (len(checks) - position)
                    comparison = Comparison(
                        before=before,
                        after=after,
                        writes=writes,
                        caller=caller,
                        prefixes=_disjoint_prefixes(scope),
                        regions=regions,
                        deadline=clock.monotonic() + seconds,
                        cluster=self._cluster,
                        loop=loop,
                    )
                    if not may_list_all:
                        comparison.unchecked.add("the repositories that you may not list were not checked")
                    _run(check, comparison)
                    consequences += comparison.consequences()
                    unchecked |= comparison.unchecked
        return _impact(consequences, unchecked)


def _run(check: ImpactCheck, comparison: Comparison) -> None:
    """Run a check until its deadline, and keep what it has counted if it fails."""
    transactions = (comparison.before, comparison.after)
    for txn in transactions:
        txn.inspect(lambda connection: connection.set_progress_handler(comparison.is_overdue, SQL_STEPS))

    try:
        check.compare(comparison)
    except Exception:  # At the deadline, this is a TimeoutError or an interrupted query.
        if comparison.is_overdue():
            comparison.unchecked.add(f"the check of {check.subject} ran out of time, so more images may be affected")
        else:
            log.exception("impact_check_failed", extra={"check": check.subject})
            comparison.unchecked.add(f"the check of {check.subject} failed; the node's log has the error")

    for txn in transactions:
        txn.inspect(lambda connection: connection.set_progress_handler(None, 0))


def _disjoint_prefixes(scope: Collection[str]) -> list[str]:
    prefixes: list[str] = []
    for prefix in sorted(map(globs.literal_prefix, scope)):
        if not prefixes or not prefix.startswith(prefixes[-1]):
            prefixes.append(prefix)
    return prefixes


def _impact(consequences: Sequence[Consequence], unchecked: Collection[str]) -> Impact:
    by_severity = sorted(consequences, key=lambda consequence: get_args(EffectType).index(consequence.effect))
    is_destructive = any(consequence.is_destructive for consequence in consequences)
    return Impact(tuple(by_severity), tuple(sorted(unchecked)), needs_confirmation=is_destructive or bool(unchecked))


@cache
def _executor(is_for_projects: bool) -> ThreadPoolExecutor:
    return ThreadPoolExecutor(1, thread_name_prefix="project-previews" if is_for_projects else "previews")
