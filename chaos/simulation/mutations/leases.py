"""Mutations that each disable part of a lease rule. The simulation must detect every one of them.

The rule numbers are those of `consensus.leases`. As in `guards`, production code is patched for the duration of a run.
A rule that the etcd engine or the operating system enforces is disabled in its model.

The following conditions have no mutation, because another condition covers each of them:

- The lease is checked again after the transaction. The check before the transaction is the one that matters.
- A transaction that is as new as the lease status also has the same database generation. The state is a function of the
  log, so it is the same in either generation.
- A roster takes effect only with the next leadership confirmation. A later grantor also waits for the earlier grantor's
  node, as long as that node is in the roster.
- The metadata server clears the lease status when it starts. The writes before its first lease request overwrite both
  slots anyway.
- An index that all other holders have applied is stable only once this node has applied it too. A gateway returns only
  applied data, and all gateways of a node see the same state.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any

from chaos.simulation.etcd import EtcdMachine
from chaos.simulation.leased.metadata import SimulatedMetadataServer
from chaos.simulation.machine import Machine
from chaos.simulation.mutations.guards import GUARDS, patched_handlers
from chaos.simulation.mutations.patches import Patch, edited, patched
from chaos.simulation.plan import ETCD, RAFT
from consensus.leases import read_rules
from consensus.leases.grantor import Grantor
from consensus.leases.holder import LeaseHolder
from consensus.leases.shared_status import LeaseStatusReader
from consensus.leases.slow_members import Distance, Penalty
from consensus.leases.ticker import LeaseTicker
from consensus.raft.base import RaftBase
from consensus.raft.election import Election
from consensus.raft.follower import Follower
from consensus.raft.leader import Leader
from consensus.raft.messages import RaftMessage
from consensus.raft.pysyncobj_pin import Node, now
from consensus.state.machine import StateMachine
from consensus.state.read.view import ReadTxn
from consensus.transport.connectivity import Connectivity
from node.metadata.lease_reads import LeaseReader


class RuleMutation:
    """The `patches` that disable one rule, and the engine, scenario and seed of a run that detects them."""

    def __init__(self, engine: str, scenario: str, seed: int, *patches: Patch) -> None:
        self.engine = engine
        self.scenario = scenario
        self.seed = seed
        self.patches = patches


def _edit(target: type | ModuleType, name: str, old: str, new: str) -> Patch:
    return edited(target, name, [(old, new)])


def _returns(target: type | ModuleType, name: str, value: object) -> Patch:
    return target, name, lambda *_: value


def _without_mod_index(name: str, *, only_found: bool = False) -> Patch:
    """Patch a query so that it does not record the mod index of the data that it reads."""
    original: Callable[..., Any] = getattr(ReadTxn, name)

    def read(self: ReadTxn, *args: object) -> Any:
        mod_index = self.mod_index
        result = original(self, *args)
        if result is not None or not only_found:
            self.mod_index = mod_index
        return result

    return ReadTxn, name, read


def _count_stale_reply(self: Follower, node: Node, _: RaftMessage) -> None:
    """Count a reply from another term as an acknowledgement of the current round."""
    self._acked_round[node.id] = self.round
    self.last_response_at[node] = now()
    self._prune_round_starts()


def _start_with_previous_lease(self: SimulatedMetadataServer) -> None:
    previous = self.lease_status()
    _original_on_start(self)
    if previous is not None and self.holder is not None:
        self.holder.lease_until = previous.lease_until
        self.holder.term = previous.term


def _start_without_last_round(self: RaftBase, *args: Any, **kwargs: Any) -> None:
    _original_raft_init(self, *args, **kwargs)
    self.last_round_at = -1e6


_original_on_start = SimulatedMetadataServer.on_start
_original_raft_init = RaftBase.__init__

_WAIT_FOR_STABLE = "await self._return_once_stable(result, ReadMode.LEASE, _new_wait_limit())"
_HAS_LEASE = "clock.boottime() < before.lease_until"
_LEASE_END = "min(before.lease_until, after.lease_until)"
_LEASE_SECONDS = "self._duration - (now - self._applied_proof.confirmed_at)"
_KEEP_STATE_OF_EARLIER_INCARNATION = edited(
    Grantor,
    "_record_request",
    [
        (" or member.incarnation != request.incarnation", ""),
        ("was_stalled =", "member.incarnation = request.incarnation; was_stalled ="),
    ],
)
_COUNT_SILENCE_FROM_ELECTION_START = (
    _edit(Election, "set_term", "self._voters.clear()", "self._voters.clear(); self.term_began_at = self._boottime()"),
    _edit(Election, "_record_silence", "self._boottime()", "self.term_began_at"),
)

RULES: dict[str, RuleMutation] = {
    "rule 1: results wait for the stable index": RuleMutation(
        ETCD, "slow_holder", 1, _returns(read_rules, "required_stable_index", 0)
    ),
    "rule 2: reads wait for the stable index": RuleMutation(
        ETCD, "slow_holder", 1, _edit(LeaseReader, "_run_query", "txn.mod_index", "0")
    ),
    "rule 2: a read uses one transaction": RuleMutation(
        ETCD,
        "hot_tag",
        7,
        _edit(LeaseReader, "read", _WAIT_FOR_STABLE, f"({_WAIT_FOR_STABLE}, self._run_query(query).unwrap())[1]"),
    ),
    "rule 2: a read is not repeated until it is stable": RuleMutation(
        ETCD,
        "hot_tag",
        1,
        _edit(LeaseReader, "read", _WAIT_FOR_STABLE, "await asyncio.sleep(0.05) or await self.read(query)"),
    ),
    "rule 2: rows have a mod index": RuleMutation(
        ETCD, "slow_holder", 1, _without_mod_index("resolve", only_found=True)
    ),
    "rule 2: deletions leave a tombstone": RuleMutation(
        ETCD, "slow_holder", 3, _returns(ReadTxn, "_observe_missing", None)
    ),
    "rule 2: tombstones are kept until they are stable": RuleMutation(
        ETCD,
        "slow_holder",
        8,
        _edit(LeaseTicker, "tick", "compaction(self.holder.stable)", "compaction(state.applied)"),
        _edit(ReadTxn, "_observe_missing", "self._read_meta().compacted_index", "0"),
    ),
    "rule 2: snapshots include the tombstones": RuleMutation(
        ETCD,
        "snapshots",
        1,
        _edit(
            StateMachine,
            "install",
            "generation(path)",
            "generation(path); self._connection.execute('DELETE FROM tombstones')",
        ),
    ),
    "rule 2: tag lists have a mod index": RuleMutation(ETCD, "slow_holder", 2, _without_mod_index("tags")),
    "rule 2: referrer lists have a mod index": RuleMutation(ETCD, "slow_holder", 5, _without_mod_index("referrers")),
    "rule 2: the lease is valid after the transaction": RuleMutation(
        RAFT,
        "partitioned_leader",
        2,
        _edit(LeaseReader, "read", _HAS_LEASE, "before.lease_until"),
        _edit(read_rules, "is_lease_held", f"now < {_LEASE_END}", "before.lease_until > 0"),
    ),
    "rule 2: the lease was valid before the transaction": RuleMutation(
        RAFT,
        "late_lease",
        2,
        _edit(LeaseReader, "read", _HAS_LEASE, "True"),
        _edit(read_rules, "is_lease_held", _LEASE_END, "after.lease_until"),
    ),
    "rule 2: the transaction matches the lease status": RuleMutation(
        RAFT, "slow_holder", 1, _returns(read_rules, "txn_matches_status", True)
    ),
    "rule 2: a transaction on an old database is rejected": RuleMutation(
        ETCD,
        "snapshots",
        1,
        _edit(read_rules, "txn_matches_status", "== status.generation and", "!= status.generation or"),
    ),
    "rule 3: reads without a lease get a read index": RuleMutation(
        RAFT,
        "lost_lease_requests",
        1,
        _edit(LeaseReader, "_read_with_read_index", "await self._wait_for_read_index(limit)", "0"),
    ),
    "rule 3: a Raft read index waits for a confirmation round": RuleMutation(
        RAFT, "paused_leader", 2, *GUARDS["reads wait for a confirmation round"]
    ),
    "rule 3: an etcd read index comes from a barrier": RuleMutation(
        ETCD,
        "partitioned_leader",
        1,
        _edit(EtcdMachine, "read_index", "self._request(", "self._after_watch(self.status.commit, done); ("),
    ),
    "rule 3: the read index is applied before reading": RuleMutation(
        RAFT, "late_lease", 1, _returns(read_rules, "is_caught_up", True)
    ),
    "rule 4: a lease is bounded by the leadership confirmation": RuleMutation(
        RAFT, "paused_leader", 1, _edit(Grantor, "_lease_seconds", _LEASE_SECONDS, "self._duration")
    ),
    "rule 4: a lease is shortened by the age of the confirmation": RuleMutation(
        ETCD,
        "partitioned_leader",
        1,
        _edit(Grantor, "_lease_seconds", _LEASE_SECONDS, f"self._duration * ({_LEASE_SECONDS} > 0)"),
    ),
    "rule 4: the leader's own lease is bounded too": RuleMutation(
        ETCD,
        "partitioned_leader",
        1,
        _edit(
            Grantor, "_lease_seconds", "proof.confirmed_at)", "proof.confirmed_at) * (request.node != self._local_name)"
        ),
    ),
    "rule 4: a lease counts from its request": RuleMutation(
        RAFT, "late_grant", 1, _edit(LeaseHolder, "on_grant", "requested_at + grant", "now + grant")
    ),
    "rule 4: the grantor adds a drift margin": RuleMutation(
        ETCD, "lost_lease_requests", 11, _edit(Grantor, "_lease_deadline", " + self._margin", "")
    ),
    "rule 4: lagging nodes get no lease": RuleMutation(
        RAFT, "lagging_requester", 1, _returns(Grantor, "_is_behind", False)
    ),
    "rule 4: new holders have applied what any node may have served": RuleMutation(
        ETCD, "lagging_requester", 1, _edit(Grantor, "_highest_published", "self._max_published", "0")
    ),
    "rule 4: the lease clock runs during a suspend": RuleMutation(
        ETCD,
        "suspended_machine",
        1,
        _edit(Machine, "boottime", "self._boot_time", "self._boot_time - self.suspended_seconds"),
    ),
    "rule 4: replies from another term do not confirm leadership": RuleMutation(
        RAFT, "deposed_leader", 1, (Follower, "on_stale", _count_stale_reply)
    ),
    "rule 5: a new incarnation starts with no state": RuleMutation(
        ETCD,
        "restarted_holder",
        1,
        _edit(Grantor, "_ignore_reason", "known is not None", "False"),
        _KEEP_STATE_OF_EARLIER_INCARNATION,
    ),
    "rule 5: the grantor forgets what an earlier incarnation applied": RuleMutation(
        ETCD, "restarted_holder", 1, _KEEP_STATE_OF_EARLIER_INCARNATION
    ),
    "rule 5: grants for another incarnation are ignored": RuleMutation(
        ETCD,
        "grant_to_earlier_process",
        1,
        _edit(LeaseHolder, "on_grant", "grant.incarnation != self._incarnation or ", ""),
    ),
    "rule 5: a restarted node has no lease": RuleMutation(
        RAFT, "slow_restart", 1, (SimulatedMetadataServer, "on_start", _start_with_previous_lease)
    ),
    "rule 5: a lease status from an earlier boot is ignored": RuleMutation(
        RAFT, "slow_restart", 3, _returns(LeaseStatusReader, "_is_current_boot", True)
    ),
    "rule 6: the stable index waits for all holders": RuleMutation(
        RAFT, "slow_holder", 1, _returns(Grantor, "_holders", ())
    ),
    "rule 6: the stable index waits until a lease has expired": RuleMutation(
        RAFT, "lost_lease_requests", 1, _edit(Grantor, "_holders", "> now", "> now + 1.0")
    ),
    "rule 6: only confirmed indexes are published": RuleMutation(
        ETCD,
        "stalled_leadership",
        2,
        _edit(
            Grantor, "_confirmed_commit", "self._leader_proof.commit", "max(self._leader_proof.commit, self._applied)"
        ),
    ),
    "rule 7: a new grantor waits for old leases": RuleMutation(
        ETCD,
        "partitioned_leader",
        1,
        _edit(Grantor, "is_waiting_for_old_leases", "now >= self._waiting_since + self._wait_seconds", "True"),
    ),
    "rule 7: a new grantor waits for every node in the roster": RuleMutation(
        RAFT, "partitioned_leader", 2, _returns(Grantor, "_have_all_requested", True)
    ),
    "rule 7: a new grantor also waits for removed holders": RuleMutation(
        RAFT,
        "removed_holder",
        1,
        _edit(Grantor, "_is_roster_settled", "now >= roster.since + self._wait_seconds", "True"),
    ),
    "rule 7: a new grantor waits until the roster is settled": RuleMutation(
        ETCD, "removed_holder", 1, _returns(Grantor, "_is_roster_settled", True)
    ),
    "rule 7: leases from earlier terms are dropped": RuleMutation(
        RAFT, "slow_during_leader_change", 2, _edit(LeaseHolder, "on_term", "self._drop_lease()", "pass")
    ),
    "rule 7: only nodes in the roster get leases": RuleMutation(
        RAFT,
        "partitioned_leader",
        1,
        _returns(Grantor, "_is_eligible", True),
        _returns(LeaseTicker, "_change_roster", None),
    ),
    "rule 7: a removed node gets no new lease": RuleMutation(
        ETCD, "removed_holder", 6, _returns(Grantor, "_is_eligible", True)
    ),
    "rule 7: the wait counts the silence of each voter": RuleMutation(
        RAFT, "silent_candidate", 2, _returns(Election, "_record_silence", None)
    ),
    "rule 7: the wait counts the candidate's own silence": RuleMutation(
        RAFT, "silent_voters", 2, _edit(Election, "set_term", "self.last_round_at", "-1e6")
    ),
    "rule 7: the wait counts from the shortest silence": RuleMutation(
        RAFT, "silent_candidate", 2, _edit(Election, "_record_silence", "max(", "min(")
    ),
    "rule 7: a silence counts back from the receipt of the vote": RuleMutation(
        RAFT, "late_vote_request", 2, *_COUNT_SILENCE_FROM_ELECTION_START
    ),
    "rule 7: accepting AppendEntries ends a silence": RuleMutation(
        RAFT, "failed_leader", 2, _edit(Follower, "_become_follower", "self.last_round_at = self._boottime()", "pass")
    ),
    "rule 7: leading ends a silence": RuleMutation(
        RAFT, "leader_as_witness", 2, _edit(Leader, "start_round", "self.last_round_at = started_at", "pass")
    ),
    "rule 7: a restart ends a silence": RuleMutation(
        RAFT, "restarted_witness", 2, (RaftBase, "__init__", _start_without_last_round)
    ),
    "rule 7: the shortened wait has drift margins": RuleMutation(
        RAFT, "failed_leader", 14, _edit(Grantor, "_wait_seconds", " + 2 * self._margin", "")
    ),
    "rule 7: a vote without a silence means the full wait": RuleMutation(
        RAFT,
        "witness_without_report",
        2,
        _edit(Election, "_record_silence", "self.predecessors_silent_since = None", "pass"),
    ),
    "rule 7: the full wait applies on etcd": RuleMutation(
        ETCD,
        "partitioned_leader",
        1,
        _edit(
            LeaseTicker, "_run_grantor", "proof.predecessors_silent_since", "proof.predecessors_silent_since or -1e6"
        ),
    ),
    "rule 7: the full wait applies in a transfer": RuleMutation(
        RAFT, "deposed_leader", 2, _edit(Election, "_may_use_silence", "self._transferring or ", "")
    ),
    "rule 7: the full wait applies in a migration": RuleMutation(
        RAFT, "failover_in_migration", 1, _edit(Election, "_may_use_silence", " or is_migrating", "")
    ),
    "rule 7: the full wait applies near a membership change": RuleMutation(
        RAFT, "failover_after_membership_change", 2, _edit(Election, "_may_use_silence", " or is_near_change", "")
    ),
    "rule 8: slow members lose their lease": RuleMutation(
        RAFT,
        "slow_node",
        1,
        _returns(Grantor, "_is_slow", False),
        _returns(Grantor, "_is_stalled", False),
        _returns(LeaseHolder, "_is_lagging", False),
    ),
    "rule 8: a stall counts even after the member has caught up": RuleMutation(
        ETCD, "stalling_node", 1, _returns(Grantor, "_is_stalled", False)
    ),
    "rule 8: slow members are suspended": RuleMutation(ETCD, "slow_node", 1, _returns(Penalty, "penalize", None)),
    "rule 8: distant members give up their lease": RuleMutation(
        RAFT, "distant_follower", 1, _returns(Distance, "on_round_trip", None)
    ),
    "rule 8: a distant leader hands over": RuleMutation(
        ETCD, "distant_leader", 1, _returns(Connectivity, "_is_clearly_nearer", False)
    ),
    "rule 8: a half-connected leader hands over": RuleMutation(
        RAFT, "one_way_cut", 1, _edit(Connectivity, "is_clearly_better", "self.reach > other.reach", "False")
    ),
    "rule 8: a small gain does not move the leadership": RuleMutation(
        RAFT,
        "chosen_leader",
        1,
        _edit(Connectivity, "_is_clearly_nearer", "max(MIN_GAIN_SECONDS, other.quorum_round_trip / 2)", "0"),
    ),
    "rule 9: staleness counts from the last confirmation": RuleMutation(
        RAFT,
        "partitioned_restart",
        2,
        _edit(read_rules, "staleness_seconds", "now - status.last_confirmed_at", "now - status.leader_contact_at"),
    ),
    "rule 9: stale reads include the last confirmed index": RuleMutation(
        RAFT, "partitioned_restart", 5, _edit(read_rules, "is_confirmed_and_durable", "status.confirmed_index <= ", "")
    ),
    "rule 9: stale reads return only durable state": RuleMutation(
        ETCD, "partitioned_restart", 18, _edit(read_rules, "is_confirmed_and_durable", " <= status.durable", "")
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
