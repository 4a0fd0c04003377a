"""The Raft protocol for one member: the three roles combined, and the dispatch of incoming messages.

Meridian subclasses pysyncobj instead of forking it, and replaces most of its protocol. From pysyncobj it uses,
unchanged, the election timer, term handling, the rule that votes go only to up-to-date logs, and leadership transfer.
Replication, the commit rule, pre-vote, check-quorum, membership changes and leadership confirmation are Meridian's
code. That code avoids the following defects of pysyncobj 0.3.17:

- Acknowledged entries can be truncated. In `follower`, only a conflict causes truncation, a committed entry is never
  truncated, and the commit index advances only over entries that match the leader's log.
- Acknowledgements carry no term. Here every message has a term, and `leader` drops acknowledgements from other terms.
- Stale rejections make the leader resend entries. `leader` ignores a rejection of a message that was sent before the
  last reset, and an acknowledgement never causes in-flight entries to be resent.
- Votes are counted instead of voters. `election` counts each voter once per term.
- An isolated node disrupts the cluster when it returns. `election` adds pre-vote, and ignores vote requests while a
  leader is in contact.
- A partitioned leader stays leader for 30 s. In `leader`, it steps down after `RaftTiming.check_quorum_timeout` without
  a majority.
- Nothing is synced. Here the log is synced before an acknowledgement is sent and before the leader counts its own copy.
  The term and vote are synced before a vote is sent.
- Membership changes are not serialized. `membership` allows one at a time.
- An exception in apply or in a callback is not handled safely. pysyncobj applies no entries and runs no proposal
  callbacks here; `node` completes the proposals.
- Data is pickled. `pysyncobj_pin` disables pickle.

The core has no threads and does no I/O except through its storage. The caller supplies messages and the time, and
outgoing messages go to `send`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from consensus.raft.base import RaftTiming
from consensus.raft.election import Election
from consensus.raft.follower import Follower
from consensus.raft.membership import MembershipChanges
from consensus.raft.messages import (
    Alive,
    AppendEntries,
    AppendResponse,
    HelloMessage,
    Join,
    PreVote,
    PreVoteGranted,
    RaftMessage,
    RequestVote,
    StaleTerm,
    TimeoutNow,
    Vote,
)
from consensus.raft.pysyncobj_pin import Node

__all__ = ["RaftCore", "RaftTiming"]


class RaftCore(MembershipChanges, Follower, Election):
    """The Raft state machine of one member: Meridian's roles on top of pysyncobj's `SyncObj`.

    `tick`, `flush_acks` and `handle` propagate storage errors. After LogUnavailable or MemberHalted the member must
    stop. After LogFull the caller must call `step_down`.
    """

    def handle(self, peer: str, message: RaftMessage) -> None:
        """Handle a message that this member `accepts`. Raises ValueError if the message violates the protocol."""
        handler = _HANDLERS[type(message)]
        handler(self, Node(peer), message)


_HANDLERS: dict[type[RaftMessage], Callable[[RaftCore, Node, Any], None]] = {
    AppendEntries: RaftCore.on_append_entries,
    AppendResponse: RaftCore.on_next_node_idx,
    RequestVote: RaftCore.on_request_vote,
    Vote: RaftCore.on_response_vote,
    PreVote: RaftCore.on_pre_vote,
    PreVoteGranted: RaftCore.on_pre_vote_granted,
    TimeoutNow: RaftCore.on_timeout_now,
    StaleTerm: RaftCore.on_stale,
    HelloMessage: RaftCore.on_hello,
    Join: RaftCore.on_join,
    Alive: RaftCore.on_alive,
}
