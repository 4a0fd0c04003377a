"""Mutations that each disable one rule of `consensus.leases`. The simulation must detect every one of them.

The rule numbers are those of `consensus.leases`. As in `chaos.simulation.mutations.guards`, production code is patched
for the duration of a run. Rules that the surrounding service enforces are disabled in its simulated counterparts,
`chaos.simulation.leased.metadata` and `chaos.simulation.leased.gateway`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from chaos.simulation.leased.gateway import ObservedValue, ReadReply, ReadSteps, SimulatedGateway
from chaos.simulation.leased.metadata import SimulatedMetadataServer
from chaos.simulation.leased.model import ReadKey
from chaos.simulation.mutations.guards import patched_handlers
from chaos.simulation.mutations.patches import Patch, patched
from consensus.leases import NEVER, read_rules
from consensus.leases.grantor import Grantor
from consensus.leases.holder import LeaseHolder
from consensus.leases.messages import LeaseGrant, LeaseRequest
from consensus.leases.shared_status import LeaseStatus, LeaseStatusReader
from consensus.model.names import RepositoryName
from consensus.raft.follower import Follower
from consensus.raft.pysyncobj_pin import Node, now
from consensus.state import queries
from consensus.state.machine import StateMachine
from consensus.state.view import ReadTxn
from consensus.transport.port import Message


class RuleMutation:
    """A mutation of one rule: the `patches` that disable it, and the `scenario`, if any, that detects it fastest."""

    def __init__(self, scenario: str | None, *patches: Patch) -> None:
        self.scenario = scenario
        self.patches = patches


def _reply_immediately(_: SimulatedGateway, __: ReadKey, observed: ObservedValue) -> ReadSteps:
    yield 0.0
    return ReadReply(observed.value)


def _read_again(self: SimulatedGateway, key: ReadKey, observed: ObservedValue) -> ReadSteps:
    """Wait until the first read is stable, but then read again and return the newer value."""
    if (yield from self._wait_until(lambda: self._stable() >= observed.mod_index)):
        return ReadReply(self._read_once(key).value)
    return None


def _read_without_read_index(self: SimulatedGateway, key: ReadKey) -> ReadSteps:
    """Serve the local state without requesting a read index."""
    yield 0.0
    return (yield from self._reply_when_stable(key, self._read_once(key)))


def _without_mod_index(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a query so that it does not record the mod index of the data that it reads."""

    def read(self: ReadTxn, *args: object) -> Any:
        mod_index = self.mod_index
        result = original(self, *args)
        self.mod_index = mod_index
        return result

    return read


def _compact_all_tombstones(self: StateMachine, _: int) -> bool:
    return _original_compact_tombstones(self, self.applied)


_original_compact_tombstones = StateMachine.compact_tombstones


def _ignore_compacted_index(self: ReadTxn, repository: RepositoryName, kind: int, key: str | bytes) -> None:
    """Look for a tombstone, but ignore the index up to which tombstones have been compacted."""
    self.observe(*(self._row(queries.TOMBSTONE, repository.value, kind, key) or ()))


def _published_is_only_stable(self: Grantor) -> int:
    return self._stable or 0


def _full_duration_from_grant(self: Grantor, _: float, __: LeaseRequest) -> float:
    return self._duration


def _count_lease_from_grant(self: LeaseHolder, current_time: float, grant: LeaseGrant) -> None:
    """Count the lease duration from the arrival of the grant instead of from the request."""
    if (pending := self._pending_requests.get(grant.nonce)) is not None:
        self._pending_requests[grant.nonce] = (current_time, *pending[1:])
    _original_on_grant(self, current_time, grant)


_original_on_grant = LeaseHolder.on_grant


def _count_stale_reply(self: Follower, node: Node, _: Message) -> None:
    """Count a reply from another term as an acknowledgement of the current round."""
    self._acked_round[node.id] = self.round
    self.last_response_at[node] = now()
    self._prune_round_starts()


def _accept_any_incarnation(self: Grantor, request: LeaseRequest) -> str:
    return "" if request.term == self.term else "the request is from another term"


def _record_request_of_any_incarnation(self: Grantor, current_time: float, request: LeaseRequest) -> object:
    if known := self._members.get(request.node):
        known.incarnation = request.incarnation
    return _original_record_request(self, current_time, request)


_original_record_request = Grantor._record_request


def _keep_old_leases(self: LeaseHolder, term: int) -> None:
    self.term = max(self.term, term)


def _skip_wait_for_old_leases(self: Grantor, _: float) -> bool:
    return self._leader_proof is None


def _treat_roster_as_settled(self: Grantor, current_time: float) -> bool:
    """Treat the roster as settled, no matter how recently it changed."""
    if self._roster is not None:
        self._roster = replace(self._roster, since=0.0)
    return _original_is_waiting(self, current_time)


_original_is_waiting = Grantor.is_waiting_for_old_leases


def _check_lease_only_after(before: LeaseStatus, after: LeaseStatus, current_time: float) -> bool:
    return current_time < after.lease_until and before.incarnation == after.incarnation


def _ignore_lease_expiry(before: LeaseStatus, after: LeaseStatus, _: float) -> bool:
    return before.lease_until > 0 and before.incarnation == after.incarnation


def _staleness_from_leader_contact(status: LeaseStatus, current_time: float, _: read_rules.ReadTxnView) -> float | None:
    return current_time - status.leader_contact_at


def _staleness_of_any_state(status: LeaseStatus, current_time: float, _: read_rules.ReadTxnView) -> float | None:
    return max(0.0, current_time - status.last_confirmed_at) if status.last_confirmed_at > NEVER else None


RULES: dict[str, RuleMutation] = {
    "rule 1: results wait for the stable index": RuleMutation(
        "slow_holder", (read_rules, "required_stable_index", lambda *_: 0)
    ),
    "rule 2: reads wait for the stable index": RuleMutation(
        "slow_holder", (SimulatedGateway, "_reply_when_stable", _reply_immediately)
    ),
    "rule 2: a read uses one transaction": RuleMutation(
        "slow_holder", (SimulatedGateway, "_reply_when_stable", _read_again)
    ),
    "rule 2: deletions leave a tombstone": RuleMutation("slow_holder", (ReadTxn, "_observe_missing", lambda *_: None)),
    "rule 2: tombstones are kept until they are stable": RuleMutation(
        "slow_holder",
        (StateMachine, "compact_tombstones", _compact_all_tombstones),
        (ReadTxn, "_observe_missing", _ignore_compacted_index),
    ),
    "rule 2: tag lists have a mod index": RuleMutation(
        "slow_holder", (ReadTxn, "tags", _without_mod_index(ReadTxn.tags))
    ),
    "rule 2: referrer lists have a mod index": RuleMutation(
        "slow_holder", (ReadTxn, "referrers", _without_mod_index(ReadTxn.referrers))
    ),
    "rule 2: the lease is valid after the transaction": RuleMutation(
        "partitioned_leader", (read_rules, "is_lease_held", _ignore_lease_expiry)
    ),
    "rule 2: the lease was valid before the transaction": RuleMutation(
        "late_lease", (read_rules, "is_lease_held", _check_lease_only_after)
    ),
    "rule 2: the transaction matches the lease status": RuleMutation(
        "slow_holder", (read_rules, "txn_matches_status", lambda *_: True)
    ),
    "rule 3: reads without a lease get a read index": RuleMutation(
        "lost_lease_requests", (SimulatedGateway, "_read_without_lease", _read_without_read_index)
    ),
    "rule 3: the read index is applied before reading": RuleMutation(
        "lost_lease_requests", (read_rules, "is_caught_up", lambda *_: True)
    ),
    "rule 4: a lease is bounded by the leadership confirmation": RuleMutation(
        "paused_leader", (Grantor, "_lease_seconds", _full_duration_from_grant)
    ),
    "rule 4: a lease counts from its request": RuleMutation(
        "late_grant", (LeaseHolder, "on_grant", _count_lease_from_grant)
    ),
    "rule 4: the grantor adds a drift margin": RuleMutation(
        "lost_lease_requests",
        (Grantor, "_lease_deadline", lambda _, current_time, lease_seconds: current_time + lease_seconds),
    ),
    "rule 4: lagging nodes get no lease": RuleMutation("lagging_requester", (Grantor, "_is_behind", lambda *_: False)),
    "rule 4: new holders have applied what any node may have served": RuleMutation(
        "lagging_requester", (Grantor, "_highest_published", _published_is_only_stable)
    ),
    "rule 4: replies from another term do not confirm leadership": RuleMutation(
        "deposed_leader", (Follower, "on_stale", _count_stale_reply)
    ),
    "rule 5: a new incarnation starts with no state": RuleMutation(
        "restarted_holder",
        (Grantor, "_ignore_reason", _accept_any_incarnation),
        (Grantor, "_record_request", _record_request_of_any_incarnation),
    ),
    "rule 5: a lease status from an earlier boot is ignored": RuleMutation(
        "partitioned_restart", (LeaseStatusReader, "_is_current_boot", lambda *_: True)
    ),
    "rule 6: the stable index waits for all holders": RuleMutation(
        "slow_holder", (Grantor, "_holders", lambda *_: iter(()))
    ),
    "rule 7: a new grantor waits for old leases": RuleMutation(
        "partitioned_leader", (Grantor, "is_waiting_for_old_leases", _skip_wait_for_old_leases)
    ),
    "rule 7: a new grantor also waits for removed holders": RuleMutation(
        "removed_holder", (Grantor, "is_waiting_for_old_leases", _treat_roster_as_settled)
    ),
    "rule 7: leases from earlier terms are dropped": RuleMutation(
        "slow_during_leader_change", (LeaseHolder, "on_term", _keep_old_leases)
    ),
    "rule 7: only nodes in the roster get leases": RuleMutation(
        "partitioned_leader",
        (Grantor, "_is_eligible", lambda *_: True),
        (SimulatedMetadataServer, "_add_to_roster", lambda *_: None),
    ),
    "rule 7: a removal waits for the lease to end": RuleMutation(
        "removed_holder", (Grantor, "_holds_lease", lambda *_: False)
    ),
    "rule 8: slow members lose their lease": RuleMutation(
        "slow_node",
        (Grantor, "_is_slow", lambda *_: False),
        (Grantor, "_is_stalled", lambda *_: False),
        (LeaseHolder, "_is_lagging", lambda *_: False),
    ),
    "rule 9: staleness counts from the last confirmation": RuleMutation(
        "partitioned_restart", (read_rules, "staleness_seconds", _staleness_from_leader_contact)
    ),
    "rule 9: stale reads include the last confirmed index": RuleMutation(
        "partitioned_restart", (read_rules, "staleness_seconds", _staleness_of_any_state)
    ),
}


@contextmanager
def disable_rule(rule: str) -> Iterator[None]:
    """Disable a lease rule for the duration of the context.

    Raises:
        KeyError: the rule is not in `RULES`.
    """
    patches = RULES[rule].patches
    with patched(patches), patched_handlers(patches):
        yield
