"""Mutations that each disable one safety guard of `RaftCore` or `RaftNode`. The simulation must detect them all.

A mutation replaces methods of the production classes for the duration of one simulated run. Its name describes the
guard that it disables. The last guards in `GUARDS` belong to pysyncobj, and `RaftCore` relies on them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from msgspec.structs import replace

from chaos.simulation.mutations.patches import Patch, patched
from consensus.errors import LogFull
from consensus.raft.base import RaftBase
from consensus.raft.core import _HANDLERS, RaftCore
from consensus.raft.election import Election
from consensus.raft.follower import Follower
from consensus.raft.leader import Leader
from consensus.raft.messages import AppendEntries, AppendResponse, PreVote, RequestVote, Vote
from consensus.raft.node import RaftNode
from consensus.raft.pysyncobj_pin import Node, now
from consensus.raft.storage import RaftStorage


def _append_always_truncating(self: RaftCore, node: Node, message: AppendEntries, prev_index: int) -> None:
    """Truncate the log after `prevLogIdx` even if there is no conflict, as unmodified pysyncobj does."""
    if self.storage.term(prev_index) != message.prev_term:
        self._queue_ack(node, message, self._next_index_hint(prev_index), success=False, reset=True)
        return
    if self.storage.last_index > prev_index:
        self.storage.truncate(prev_index)
    for entry in message.entries:
        self.storage.add(*entry)
    self._queue_ack(node, message, self.storage.last_index + 1, success=True, reset=False)
    self._known_commit = max(self._known_commit, min(message.commit_index, self.storage.last_index))


_original_append_entries = RaftCore._append_entries


def _append_committing_unmatched(self: RaftCore, node: Node, message: AppendEntries, prev_index: int) -> None:
    """Accept the leader's commit index even for entries that were not compared with the leader's log."""
    _original_append_entries(self, node, message, prev_index)
    self._known_commit = max(self._known_commit, min(message.commit_index, self.storage.last_index))


def _append_without_comparing(self: RaftCore, node: Node, message: AppendEntries, prev_index: int) -> None:
    """Append new entries without comparing the existing ones."""
    if prev_index > self.storage.last_index:
        self._queue_ack(node, message, self.storage.last_index + 1, success=False, reset=True)
        return
    for entry in message.entries:
        if entry[1] > self.storage.last_index:
            self.storage.add(*entry)
    matched_index = prev_index + len(message.entries)
    self._queue_ack(node, message, matched_index + 1, success=True, reset=False)
    self._known_commit = max(self._known_commit, min(message.commit_index, matched_index))


_original_on_ack = RaftCore.on_next_node_idx


def _ack_of_any_term(self: RaftCore, node: Node, message: AppendResponse) -> None:
    _original_on_ack(self, node, replace(message, term=self.term))


def _ack_always_resets(self: RaftCore, node: Node, message: AppendResponse) -> None:
    self._reset_at.clear()
    _original_on_ack(self, node, message)


def _ack_that_resends(self: RaftCore, node: Node, message: AppendResponse) -> None:
    _original_on_ack(self, node, message)
    if message.success and message.term == self.term and self.is_leader:
        self.next_indexes[node] = message.next_node_idx


def _count_duplicate_votes(self: RaftCore, node: Node, message: Vote) -> None:
    if message.term == self.term:
        self.pass_to_library(node, message)


def _count_old_votes(self: RaftCore, node: Node, message: Vote) -> None:
    if node.id not in self._voters:
        self._voters.add(node.id)
        self.pass_to_library(node, replace(message, term=self.term))


def _append_of_any_term(self: RaftCore, node: Node, message: AppendEntries) -> None:
    if message.term == self.term and self.is_leader:
        return
    self._become_follower(node, max(message.term, self.term))
    if message.prev_index is not None:
        self._append_entries(node, message, message.prev_index)


def _ack_before_sync(self: RaftCore) -> None:
    acks = self._acks
    self._acks = []
    for peer, ack in acks:
        if ack["term"] == self.term:
            self.send(peer, ack)
    _flush(self)
    self._advance_commit()


def _flush(core: RaftCore) -> None:
    try:
        core.storage.flush()
    except LogFull:
        core._known_commit = min(core._known_commit, core.storage.last_index)
        raise


def _send_acks_of_old_terms(self: RaftCore) -> None:
    acks = self._acks
    self._acks = []
    _flush(self)
    self._advance_commit()
    for peer, ack in acks:
        self.send(peer, ack)


def _commit_before_sync(self: RaftCore) -> None:
    acks = self._acks
    self._acks = []
    self._advance_commit()
    _flush(self)
    for peer, ack in acks:
        if ack["term"] == self.term:
            self.send(peer, ack)


def _keep_commit_on_full_disk(self: RaftCore) -> None:
    acks = self._acks
    self._acks = []
    self.storage.flush()
    self._advance_commit()
    for peer, ack in acks:
        if ack["term"] == self.term:
            self.send(peer, ack)


def _step_syncing_after_commit(self: RaftNode) -> None:
    """Run a step in which a leader syncs its new entries only after they are committed."""
    commit = self.core.commit
    try:
        self._process_messages()
        if not self.core.is_leader:
            self.core.flush_acks()
        if self._has_new_entries or self._read_needs_round:
            self._has_new_entries = False
            self.core.broadcast()
        self.core.tick()
        self._complete_requests()
        if not self.core.is_leader or self.core.commit > commit:
            _flush(self.core)
    except LogFull as error:
        self._on_disk_full(error)


def _vote_for_any_log(self: RaftCore, node: Node, message: RequestVote) -> None:
    _original_on_request_vote(self, node, replace(message, last_log_term=10**9))


def _pre_vote_for_any_log(self: RaftCore, node: Node, message: PreVote) -> None:
    _original_on_pre_vote(self, node, replace(message, last_log_term=10**9))


_original_on_request_vote = RaftCore.on_request_vote
_original_on_pre_vote = RaftCore.on_pre_vote


def _vote_despite_leader(self: RaftCore, node: Node, message: RequestVote) -> None:
    self.pass_to_library(node, message)


def _pre_vote_despite_leader(self: RaftCore, node: Node, message: PreVote) -> None:
    if message.term >= self.term and (message.last_log_term, message.last_log_index) >= self._last_entry_id:
        reply = {"type": "pre_vote_granted", "term": message.term, "last_log_index": message.last_log_index}
        self.send(node.id, reply)


def _tick_counting_any_term(self: Leader) -> None:
    if self.is_leader:
        match_indexes = sorted([*(self.match_indexes[node] for node in self.other_voters), self.storage.last_index])
        quorum_index = match_indexes[-(len(match_indexes) // 2 + 1)]
        if quorum_index > self.commit:
            self.storage.flush()
            self.set_commit(quorum_index)
    _original_tick(self)


def _tick_without_check_quorum(self: Leader) -> None:
    if self.is_leader:
        self.last_response_at = dict.fromkeys(map(Node, self.peers), now())
    _original_tick(self)


def _tick_without_sync(self: Leader) -> None:
    """Run a tick in which the leader counts its unsynced entries and reports them as committed."""
    flush, self.storage.flush = self.storage.flush, _noop  # type: ignore[method-assign]
    try:
        _original_tick(self)
    finally:
        self.storage.flush = flush  # type: ignore[method-assign]


_original_tick = Leader.tick


def _complete_proposals_of_any_term(_: RaftNode, index: int, waiters: list[Any]) -> None:
    for waiter in waiters:
        waiter.done(index)


def _skip_persisting_vote(self: RaftStorage, term: int, voted_for: str | None) -> None:
    """Store the term and vote in memory only."""
    from dataclasses import replace

    self._hard_state.stored = replace(self._hard_state.stored, term=term, voted_for=voted_for)


def _read_using_earlier_round(self: RaftNode, done: Any, requester: str | None = None) -> None:
    self.core.round -= 1
    try:
        _original_start_read(self, done, requester)
    finally:
        self.core.round += 1


_original_start_read = RaftNode._start_read


def _noop(*_: object) -> None:
    return None


def _is_leader(core: RaftCore) -> bool:
    return core.is_leader


GUARDS: dict[str, tuple[Patch, ...]] = {
    "only conflicting entries are truncated": ((Follower, "_append_entries", _append_always_truncating),),
    "followers commit only matched entries": ((Follower, "_append_entries", _append_committing_unmatched),),
    "followers check log consistency": ((Follower, "_append_entries", _append_without_comparing),),
    "acknowledgements from other terms are ignored": ((Leader, "on_next_node_idx", _ack_of_any_term),),
    "outdated resets are ignored": ((Leader, "on_next_node_idx", _ack_always_resets),),
    "acknowledgements do not trigger resends": ((Leader, "on_next_node_idx", _ack_that_resends),),
    "each voter is counted once": ((Election, "on_response_vote", _count_duplicate_votes),),
    "votes from older terms are ignored": ((Election, "on_response_vote", _count_old_votes),),
    "leaders of older terms are rejected": ((Follower, "on_append_entries", _append_of_any_term),),
    "followers sync before acknowledging": ((Follower, "flush_acks", _ack_before_sync),),
    "queued acknowledgements of older terms are dropped": ((Follower, "flush_acks", _send_acks_of_old_terms),),
    "followers sync before committing": ((Follower, "flush_acks", _commit_before_sync),),
    "entries rejected by a full disk are not committed": ((Follower, "flush_acks", _keep_commit_on_full_disk),),
    "leaders sync before counting their own entries": (
        (RaftNode, "step", _step_syncing_after_commit),
        (Leader, "tick", _tick_without_sync),
        (RaftStorage, "setRaftCommitIndex", _noop),
    ),
    "term and vote are persisted": ((RaftStorage, "setCurrentTerm", _skip_persisting_vote),),
    "pre-vote": ((Election, "may_start_election", lambda _: True),),
    "no pre-vote while a leader is active": ((Election, "on_pre_vote", _pre_vote_despite_leader),),
    "no vote while a leader is active": ((Election, "on_request_vote", _vote_despite_leader),),
    "no vote or pre-vote while a leader is active": ((RaftBase, "has_recent_leader", property(lambda _: False)),),
    "a leader without a quorum steps down": ((Leader, "tick", _tick_without_check_quorum),),
    "a leader with a full disk steps down": ((RaftNode, "_on_disk_full", _noop),),
    "reads wait for a commit in the current term": ((Leader, "has_committed_in_term", property(_is_leader)),),
    "reads wait for a confirmation round": ((Leader, "is_round_confirmed", lambda *_: True),),
    "the confirmation round starts after the read": ((RaftNode, "_start_read", _read_using_earlier_round),),
    "a proposal succeeds only if its term matches": (
        (RaftNode, "_complete_proposals", _complete_proposals_of_any_term),
    ),
    "pysyncobj: votes require an up-to-date log": (
        (Election, "on_request_vote", _vote_for_any_log),
        (Election, "on_pre_vote", _pre_vote_for_any_log),
    ),
    "only entries of the current term are committed by counting": ((Leader, "tick", _tick_counting_any_term),),
}


@contextmanager
def disable_guard(guard: str) -> Iterator[None]:
    """Disable a safety guard for the duration of the context.

    Raises:
        KeyError: the guard is not in `GUARDS`.
    """
    with patched(GUARDS[guard]), patched_handlers(GUARDS[guard]):
        yield


@contextmanager
def patched_handlers(patches: Sequence[Patch]) -> Iterator[None]:
    """Apply the patches to `RaftCore`'s table of message handlers too, because it was built at import time."""
    handlers = dict(_HANDLERS)
    for _, name, patch in patches:
        for kind, handler in handlers.items():
            if handler.__name__ == name:
                _HANDLERS[kind] = patch  # type: ignore[assignment]
    try:
        yield
    finally:
        _HANDLERS.update(handlers)
