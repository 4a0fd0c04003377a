"""A seeded simulation of the placement of copies. It runs the production planner, and models its callers.

Each event is atomic. The background work is one more event, so faults also hit blobs that it has not reached yet.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from random import Random
from typing import NamedTuple

from chaos.simulation.membership.checker import InvariantViolation
from consensus.model.policy import DurabilityRule, ReplicationPolicy, ResidencyRule
from replication.placement import planner
from replication.placement.planner import ClusterMember, Exclusion, Layout

SURVIVES = "no single failure loses an acknowledged push"
PULLABLE = "every tag stays pullable"
NEVER_DENIED = "no copy is made in a denied region"
DENIED_GO = "denied copies are deleted"
CONVERGES = "every blob gets its copies"
STABLE = "copies do not oscillate"

_REGIONS = ("ap", "eu", "sa", "us")
_REPOSITORIES = ("team/app", "team/base", "hr/payroll")
_PHASES = 4  # Each ends with the end of all outages, and a check of the final placement.
_EVENTS_PER_PHASE = 25
_MAX_ROUNDS = 12  # Of background work, until nothing changes.


@dataclass
class _Blob:
    """A layer of a tagged image. A lost store stays in `stores`, as it does in the log."""

    name: str
    repositories: list[str]
    stores: set[str]
    is_protected: bool  # Whether it must survive the next failure.

    def __str__(self) -> str:
        return f"{self.name} of {self.repositories} is in {sorted(self.stores)}"


class Failure(NamedTuple):
    """A seed that violated an invariant, and the events that led to that."""

    seed: int
    violation: InvariantViolation
    events: list[str]


def first_failure(seeds: Iterable[int]) -> Failure | None:
    """Run the seeds until one violates an invariant."""
    for seed in seeds:
        world = CopyWorld(seed)
        try:
            world.run()
        except InvariantViolation as violation:
            return Failure(seed, violation, world.events)
    return None


def _draw_layout(rng: Random) -> Layout:
    members: list[ClusterMember] = []
    for region in rng.sample(_REGIONS, rng.randint(1, 4)):
        for number in range(rng.choice((1, 1, 2, 3))):
            name = f"{region}-{number}"
            shares_store = bool(members) and rng.random() < (0.3 if number else 0.1)
            members.append(ClusterMember(name, region, members[-1].store if shares_store else f"store-{name}"))
    roles = [role for role in ("edge", "witness") if rng.random() < 0.3]
    members += [ClusterMember(role, rng.choice(_REGIONS), f"store-{role}", is_full_region=False) for role in roles]

    round_trips = {one.name: {other.name: rng.uniform(0, 0.2) for other in members} for one in members}
    return Layout(tuple(members), round_trips=round_trips)


class CopyWorld:
    """The members, rules and blobs of one seed. The checks use `_denied` and `_copies`, and never the planner."""

    def __init__(self, seed: int) -> None:
        self._rng = Random(f"copies/{seed}")
        self._layout = _draw_layout(self._rng)
        self._size = len(self._layout.members)  # New members only replace removed ones.
        self._blobs: list[_Blob] = []
        self._denied: dict[str, list[str]] = {repository: [] for repository in _REPOSITORIES}
        self._copies = dict.fromkeys(_REPOSITORIES, 2)
        self._lost: set[str] = set()
        self.events = [f"{member.name} in {member.region} has {member.store}" for member in self._layout.members]

    def run(self) -> None:
        """Run all events. Raises InvariantViolation."""
        faults = [self._stop, self._abandon, self._drain, self._leave, self._change_rules, self._lose]
        events: list[Callable[[ClusterMember], None]] = [
            *faults,
            self._join,
            *[self._resume, self._push, self._work] * 3,
        ]
        for _ in range(_PHASES):
            for _ in range(_EVENTS_PER_PHASE):
                event = self._rng.choice(events)
                member = self._rng.choice(self._layout.members)
                self.events.append(f"{event.__name__.lstrip('_')} {member.name}")
                event(member)
            self._settle()

    # Clients and operators

    def _push(self, member: ClusterMember) -> None:
        repository = self._rng.choice(_REPOSITORIES)
        is_serving = member.reachable and not member.leaving and member.name != "witness"
        if not is_serving or member.region in self._denied[repository]:
            return

        layout = self._layout
        eligible = [other for other in layout.available if layout.exclusion(other, [repository]) is None]
        counted = {member.store} & {other.store for other in eligible}
        while len(counted) < 2:
            without_copy = [other for other in eligible if other.store not in counted]
            if not without_copy:
                break
            target, *_ = planner.rank_members(layout, without_copy, repository, {member.store, *counted})
            self._check_allowed(target, [repository])
            counted.add(target.store)

        has_warning = len(counted) < 2
        blob = _Blob(f"blob {len(self.events)}", [repository], {member.store, *counted}, not has_warning)
        if self._rng.random() < 0.3:  # A mount must not open a region to the blob.
            mounted = self._rng.choice(_REPOSITORIES)
            if mounted != repository and set(self._denied[mounted]) >= set(self._denied[repository]):
                blob.repositories.append(mounted)
        self._blobs.append(blob)
        self.events.append(f"  {blob}")

    def _change_rules(self, member: ClusterMember) -> None:
        repository = self._rng.choice(_REPOSITORIES)
        self._denied[repository] = self._rng.choice(([], [member.region], self._rng.sample(_REGIONS, 2)))
        self._copies[repository] = self._rng.choice((2, 2, 3))
        self.events.append(f"  {repository}: {self._copies[repository]} copies, not in {self._denied[repository]}")

        residency = tuple(
            ResidencyRule(repositories=(name,), denied_regions=tuple(regions))
            for name, regions in self._denied.items()
            if regions
        )
        durability = tuple(DurabilityRule(repositories=(name,), copies=copies) for name, copies in self._copies.items())
        self._layout = replace(self._layout, policy=ReplicationPolicy(residency=residency, durability=durability))

    def _drain(self, member: ClusterMember) -> None:
        self._layout = replace(self._layout, drained=self._layout.drained ^ {member.region})

    def _leave(self, member: ClusterMember) -> None:
        others = [other for other in self._layout.members if other != member]
        if any(other.is_full_region for other in others) and not any(other.leaving for other in others):
            self._layout = self._layout.with_leaving(member.name)

    def _join(self, _: ClusterMember) -> None:
        if len(self._layout.members) < self._size:
            name = f"new-{len(self.events)}"
            member = ClusterMember(name, self._rng.choice(_REGIONS), f"store-{name}")
            self._layout = replace(self._layout, members=(*self._layout.members, member))
            self.events.append(f"  {name} in {member.region} has {member.store}")

    # Faults

    def _stop(self, member: ClusterMember) -> None:
        self._update([member], reachable=False)

    def _abandon(self, member: ClusterMember) -> None:
        self._update(self._layout.members_using([member.store]), reachable=False)
        self._layout = replace(self._layout, abandoned=self._layout.abandoned | {member.store})

    def _lose(self, member: ClusterMember) -> None:
        """Destroy a store. Until its members return with a new one, the planner sees only an outage."""
        self._lost.add(member.store)
        self._update(self._layout.members_using([member.store]), reachable=False)
        for blob in [blob for blob in self._blobs if member.store in blob.stores]:
            if not self._intact(blob):
                _require(not blob.is_protected, SURVIVES, blob)
                self._blobs.remove(blob)
            blob.is_protected = False

    def _resume(self, member: ClusterMember) -> None:
        store = member.store
        was_abandoned = store in self._layout.abandoned
        self._layout = replace(self._layout, abandoned=self._layout.abandoned - {store})
        if store in self._lost:
            self._update(self._layout.members_using([store]), reachable=True, store=f"{store}+")
            return

        self._update([member], reachable=True)
        for blob in self._blobs:
            if was_abandoned and store in blob.stores:
                self._release_surplus(blob)

    def _update(self, members: Iterable[ClusterMember], *, reachable: bool, store: str = "") -> None:
        changed = {old.name: old._replace(reachable=reachable, store=store or old.store) for old in members}
        self._layout = replace(self._layout, members=tuple(changed.get(old.name, old) for old in self._layout.members))

    # Background work

    def _work(self, _: ClusterMember) -> None:
        for blob in self._blobs:
            if self._rng.random() < 0.7:
                self._place(blob)
        self._finish_removals()

    def _place(self, blob: _Blob) -> None:
        """Make the blob's next copy, or else drop one that is denied."""
        plan = planner.plan_copies(self._layout, blob.stores, blob.repositories)
        denied = [store for store, exclusion in plan.excluded.items() if exclusion is Exclusion.DENIED]
        if plan.targets and self._verified(blob, blob.stores):
            self._check_allowed(plan.targets[0], blob.repositories)
            blob.stores.add(plan.targets[0].store)
            self.events.append(f"  copied to {plan.targets[0].name}: {blob}")
        elif denied and not plan.targets:
            members = self._layout.members
            eligible = {member.store for member in members if not self._layout.exclusion(member, blob.repositories)}
            if len(self._verified(blob, plan.kept)) >= max(1, min(planner.SAFE_COPIES, plan.wanted, len(eligible))):
                self._give_up(blob, denied[0])
                blob.is_protected &= min(plan.wanted, len(eligible)) > 1  # The rules can allow only one store.

    def _release_surplus(self, blob: _Blob) -> None:
        plan = planner.plan_copies(self._layout, blob.stores, blob.repositories)
        if plan.surplus and len(self._verified(blob, plan.kept)) == len(plan.kept) >= 2:
            self._give_up(blob, plan.surplus[-1])
            new_plan = planner.plan_copies(self._layout, blob.stores, blob.repositories)
            _require(bool(plan.targets) or not new_plan.targets, STABLE, blob)

    def _finish_removals(self) -> None:
        for member in [member for member in self._layout.members if member.leaving]:
            staying = {other.store for other in self._layout.available}
            stored = [blob for blob in self._blobs if member.store in blob.stores]
            if any(self._layout.depends_on(member.name, blob.stores) for blob in stored):
                continue
            if not all(self._verified(blob, blob.stores & staying) for blob in stored):
                continue

            self.events.append(f"  removed {member.name}")
            others = tuple(other for other in self._layout.members if other != member)
            self._layout = replace(self._layout, members=others)
            for blob in stored:
                _require(bool(self._intact(blob)), PULLABLE, blob)
                blob.is_protected = False  # A removal counts as the one failure.

    def _verified(self, blob: _Blob, stores: Iterable[str]) -> list[str]:
        """Return those of the stores from which the blob can be read now."""
        return [store for store in stores if store in self._intact(blob) and self._layout.is_readable([store])]

    def _give_up(self, blob: _Blob, store: str) -> None:
        blob.stores.remove(store)
        self.events.append(f"  dropped from {store}: {blob}")
        _require(bool(self._intact(blob)), PULLABLE, blob)

    # Checks

    def _intact(self, blob: _Blob) -> set[str]:
        return {member.store for member in self._layout.members if member.store in blob.stores - self._lost}

    def _check_allowed(self, target: ClusterMember, repositories: list[str]) -> None:
        if all(target.region in self._denied[repository] for repository in repositories):
            raise InvariantViolation(NEVER_DENIED, f"{target.name} gets a blob of {repositories}")

    def _settle(self) -> None:
        """End all outages, let the background work finish, and check its result."""
        self.events.append("all outages end")
        while stopped := [member for member in self._layout.members if not member.reachable]:
            self._resume(stopped[0])

        for _ in range(_MAX_ROUNDS):
            events_before = len(self.events)
            for blob in self._blobs:
                self._place(blob)
            self._finish_removals()
            if len(self.events) == events_before:
                break
        else:
            raise InvariantViolation(STABLE, f"the copies still change after {_MAX_ROUNDS} rounds")

        for blob in self._blobs:
            self._check_placement(blob)
            blob.is_protected = len(self._intact(blob)) > 1

    def _check_placement(self, blob: _Blob) -> None:
        staying = [member for member in self._layout.members if member.is_full_region and not member.leaving]
        denied_regions = set.intersection(*(set(self._denied[repository]) for repository in blob.repositories))
        allowed = [member for member in staying if member.region not in denied_regions]
        with_copy = [member for member in allowed if member.store in blob.stores]
        for repository in blob.repositories:
            eligible = [member for member in staying if member.region not in self._denied[repository]]
            for field in ("store", "region"):
                possible = len({getattr(member, field) for member in eligible})
                actual = len({getattr(member, field) for member in with_copy})
                _require(actual >= min(self._copies[repository], possible), CONVERGES, blob)

        if any(member.region not in self._layout.drained for member in allowed):
            _require(any(member.region not in self._layout.drained for member in with_copy), CONVERGES, blob)
        if allowed:
            may_store = {member.store for member in self._layout.members if member.region not in denied_regions}
            _require(self._intact(blob) <= may_store, DENIED_GO, blob)


def _require(condition: bool, invariant: str, blob: _Blob) -> None:
    if not condition:
        raise InvariantViolation(invariant, str(blob))
