"""The interface through which a feature reports what a change to resources would do to existing images.

A feature evaluates its rules twice with the code that enforces them: on the current state, and on the state with all
writes of the request. Creations, updates, deletions and combinations of them therefore need no separate code.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from consensus.model.names import RepositoryName
from consensus.state.commands.resources import ResourceWrite
from consensus.state.read import catalog
from consensus.state.read.catalog import ListedRepository, ListedTag
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action, Caller
from node.schemas.impact import Consequence, ConsequenceReason, EffectType
from node.units import format_count

if TYPE_CHECKING:
    from node.cluster.client import ClusterClient

MAX_EXAMPLES = 3
MAX_REASONS = 10
PAGE_SIZE = 200
TAG = "tag"
UNTAGGED = "untagged manifest"


class Effect(NamedTuple):
    """A type of consequence. The first `{}` in `summary` stands for the amount, such as "3 of 8 tags"."""

    type: EffectType
    summary: str


@dataclass(frozen=True, slots=True)
class ImpactCheck:
    """One feature's part of a dry run.

    Attributes:
        subject: What it checks, for messages, such as "admission".
        kinds: The kinds whose changes it evaluates.
        compare: Adds consequences to the comparison. It runs in a thread, and ends with TimeoutError at the deadline.
    """

    subject: str
    kinds: Collection[str]
    compare: Callable[[Comparison], None]


class _Items:
    """The items that one effect applies to."""

    def __init__(self) -> None:
        self.count = 0
        self.counts = Counter[str]()  # By reason.
        self.examples = defaultdict[str, list[str]](list)


@dataclass(kw_only=True)
class Comparison:
    """The state before and after a change, and the consequences that one check has found.

    Attributes:
        after: The state with `writes`. See `consensus.db.draft` for its limits.
        prefixes: The sorted, disjoint prefixes of the repositories that the change can affect.
        regions: The regions that have a member.
        deadline: A value of `clock.monotonic`.
        cluster, loop: The client for all members, and the event loop on which `ask_members` uses it.
        total_tags: The number of tags in the repositories concerned. A check may set it.
        unchecked: The reasons why the check may have missed consequences.
    """

    before: ReadTxn
    after: ReadTxn
    writes: Sequence[ResourceWrite]
    caller: Caller
    prefixes: Sequence[str]
    regions: frozenset[str]
    deadline: float
    cluster: ClusterClient
    loop: asyncio.AbstractEventLoop
    total_tags: int | None = None
    unchecked: set[str] = field(default_factory=set)
    _items: defaultdict[tuple[Effect, str], _Items] = field(default_factory=lambda: defaultdict(_Items))

    def changed(self, *kinds: str) -> list[str]:
        """Return the qualified names of the resources of some kinds that are created, updated or deleted."""
        return [write.name for write in self.writes if write.kind in kinds]

    def is_overdue(self) -> bool:
        """Return whether the deadline has passed."""
        return clock.monotonic() >= self.deadline

    def until_deadline[T](self, items: Iterable[T]) -> Iterator[T]:
        """Yield the items, and raise TimeoutError at the deadline."""
        for item in items:
            if self.is_overdue():
                raise TimeoutError
            yield item

    def ask_members[T](self, call: Callable[[ClusterClient], Coroutine[Any, Any, T]]) -> T | None:
        """Return the result of a call to the members, or None if it takes more than half of the remaining time."""
        future = asyncio.run_coroutine_threadsafe(call(self.cluster), self.loop)
        try:
            return future.result((self.deadline - clock.monotonic()) / 2)
        except TimeoutError:
            future.cancel()
            return None

    def repositories(self) -> Iterator[ListedRepository]:
        """Yield the repositories with manifests that the change can affect and that the caller may list."""
        for prefix in self.prefixes:
            for repository in self.until_deadline(catalog.repositories_with_manifests(self.before, prefix)):
                if self.caller.allows(Action.LIST, repository.name):
                    yield repository

    def id_of(self, repository: ListedRepository) -> int:
        """Return the id by which other tables refer to a repository."""
        repository_id = self.before.repository_id(RepositoryName(repository.name))
        assert repository_id is not None
        return repository_id

    def tags(self, repository: ListedRepository) -> Iterator[ListedTag]:
        """Yield the tags of a repository, sorted by name."""
        repository_id = self.id_of(repository)
        last_name = ""
        while page := catalog.tags(self.before, repository_id, last_name, PAGE_SIZE):
            yield from self.until_deadline(page)
            last_name = page[-1].name

    def add(self, effect: Effect, example: str, reasons: Collection[str], *, count: int = 1, unit: str = TAG) -> None:
        """Count affected items, which `example` names. Without reasons, nothing is counted."""
        if not reasons or not count:
            return

        items = self._items[effect, unit]
        items.count += count
        for reason in dict.fromkeys(reasons):
            items.counts[reason] += count
            if len(items.examples[reason]) < MAX_EXAMPLES:
                items.examples[reason].append(example)

    def add_repository(self, effect: Effect, repository: ListedRepository, reasons: Collection[str]) -> None:
        """Count all tags of a repository, or its manifests if it has no tags."""
        if repository.tags:
            self.add(effect, repository.name, reasons, count=repository.tags)
        else:
            self.add(effect, repository.name, reasons, count=repository.manifests, unit=UNTAGGED)

    def consequences(self) -> Iterator[Consequence]:
        """Yield what has been counted."""
        for (effect, unit), items in self._items.items():
            total = self.total_tags if unit == TAG else None
            amount = format_count(total or items.count, unit, "repositories" if unit == "repository" else "")
            if total:
                amount = f"{items.count:,} of {amount}"
            if self.unchecked:
                amount = f"at least {amount}"

            frequent = items.counts.most_common(MAX_REASONS)
            reasons = [ConsequenceReason(reason, count, tuple(items.examples[reason])) for reason, count in frequent]
            yield Consequence(
                effect=effect.type,
                summary=effect.summary.replace("{}", amount, 1),
                count=items.count,
                unit=unit,
                total=total,
                complete=not self.unchecked,
                reasons=tuple(reasons),
                more_reasons=len(items.counts) - len(reasons),
            )
