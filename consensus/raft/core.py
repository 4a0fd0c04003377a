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

import logging
from collections.abc import Callable

from consensus.raft.base import RaftTiming
from consensus.raft.election import Election
from consensus.raft.follower import Follower
from consensus.raft.membership import MembershipChanges
from consensus.raft.pysyncobj_pin import Node
from consensus.transport.port import Message

__all__ = ["RaftCore", "RaftTiming"]

_logger = logging.getLogger(__name__)


class RaftCore(MembershipChanges, Follower, Election):
    """The Raft state machine of one member: Meridian's roles on top of pysyncobj's `SyncObj`.

    `tick`, `flush_acks` and `receive` propagate storage errors. After LogUnavailable or MemberHalted the member must
    stop. After LogFull the caller must call `step_down`.
    """

    def receive(self, peer: str, message: Message) -> None:
        """Handle a message from an authenticated member. An invalid message is logged and dropped."""
        node = Node(peer)
        handler = _HANDLERS.get(str(message.get("type")))
        if handler is None or not _is_term(message.get("term")):
            _logger.warning("raft_message_dropped", extra={"peer": peer, "reason": "unknown type or invalid term"})
            return
        if not self.accepts(peer, message):
            return

        try:
            handler(self, node, message)
        except (KeyError, TypeError, ValueError, IndexError, AttributeError) as error:
            _logger.warning("raft_message_dropped", extra={"peer": peer, "reason": repr(error)})


def _is_term(value: object) -> bool:
    return type(value) is int and 0 <= value < 2**63


_HANDLERS: dict[str, Callable[[RaftCore, Node, Message], None]] = {
    "append_entries": RaftCore.on_append_entries,
    "next_node_idx": RaftCore.on_next_node_idx,
    "request_vote": RaftCore.on_request_vote,
    "response_vote": RaftCore.on_response_vote,
    "pre_vote": RaftCore.on_pre_vote,
    "pre_vote_granted": RaftCore.on_pre_vote_granted,
    "timeout_now": RaftCore.on_timeout_now,
    "stale": RaftCore.on_stale,
    "hello": RaftCore.on_hello,
    "join": RaftCore.on_join,
    "alive": RaftCore.on_alive,
}
