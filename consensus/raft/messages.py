"""The Raft messages as their handlers receive them. On the wire they are maps, in the format that pysyncobj uses."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta, field

from consensus.model.members import JoinRole, Member, TermStart
from consensus.raft.storage import KINDS, NO_OP, RaftEntry
from consensus.transport.port import Message

Index = Annotated[int, Meta(ge=0, le=2**63 - 1)]


class Hello(msgspec.Struct, frozen=True):
    """A node's description of itself.

    Attributes:
        member: Its record in its newest membership, or its configured name, region and addresses if it has none.
        cluster_id, version: The id and the version of that membership.
        is_empty: Whether it has never been part of a cluster, so that it can only join as a new member.
        role: See `RaftIdentity`.
    """

    member: Member
    cluster_id: str = ""
    version: int = 0
    is_empty: bool = False
    role: JoinRole = "auto"
    max_cluster_version: int = 0


class RaftMessage(msgspec.Struct, frozen=True, kw_only=True):
    """The fields of every message. `RaftBase.send` adds the ids, and `RaftBase.history` the last two fields."""

    term: Index
    sender_id: str | None = field(name="from", default=None)
    recipient_id: str | None = field(name="to", default=None)
    cluster_id: str = ""  # A node without a membership sends none.
    terms: tuple[TermStart, ...] = ()
    commit_index: int = 0


class AppendEntries(RaftMessage, frozen=True, tag="append_entries"):
    """New entries or a heartbeat. A `quiet` heartbeat needs no response.

    Without `prev_index`, the leader has compacted the entries that it would send, and its log starts at `first`.
    """

    round: int
    number: int
    prev_index: Index | None = field(name="prevLogIdx", default=None)
    prev_term: int = field(name="prevLogTerm", default=0)
    entries: tuple[RaftEntry, ...] = ()
    first: int = 0
    quiet: bool = False

    def __post_init__(self) -> None:
        for offset, (command, index, _) in enumerate(self.entries, start=1):
            if index - offset != self.prev_index:
                raise ValueError("the entries do not have consecutive indexes")
            if command[:1] not in KINDS:
                raise ValueError("an entry has an unsupported kind")
            if command[:1] == NO_OP and len(command) > 1:
                raise ValueError("a no-op entry has a payload")


class AppendResponse(RaftMessage, frozen=True, tag="next_node_idx"):
    """The acknowledgement or the rejection of the `AppendEntries` with the same `round` and `number`."""

    next_node_idx: int
    success: bool
    reset: bool
    round: int
    number: int


class PreVote(RaftMessage, frozen=True, tag="pre_vote"):
    """The question whether the recipient would vote for the sender."""

    last_log_index: int
    last_log_term: int


class PreVoteGranted(RaftMessage, frozen=True, tag="pre_vote_granted"):
    """The positive response to a `PreVote`."""

    last_log_index: int


class RequestVote(RaftMessage, frozen=True, tag="request_vote"):
    """A request for a vote. `transfer` means that the leader has asked the sender to take over."""

    last_log_index: int
    last_log_term: int
    transfer: bool


class Vote(RaftMessage, frozen=True, tag="response_vote"):
    """A vote. `silent_ms` is the time since the voter last took part in a leader's round."""

    silent_ms: object = None  # The vote counts even if this is invalid.


class TimeoutNow(RaftMessage, frozen=True, tag="timeout_now"):
    """The leader's request to start an election at once."""


class StaleTerm(RaftMessage, frozen=True, tag="stale"):
    """The rejection of a message from an earlier term."""


class HelloMessage(RaftMessage, frozen=True, tag="hello"):
    """The sender's hello. `position` is the recipient's id, and the term and the index that it is known to have."""

    hello: Hello
    position: tuple[str, int, int]


class Join(RaftMessage, frozen=True, tag="join"):
    """The hello of an empty node, which a member forwards to the leader."""

    hello: Hello


class Alive(RaftMessage, frozen=True, tag="alive"):
    """The heartbeat of a member whose log is in etcd."""


class Propose(RaftMessage, frozen=True, tag="propose"):
    """A command that a follower forwards to the leader."""

    request: int
    payload: bytes


class ChangeMembership(RaftMessage, frozen=True, tag="change_membership"):
    """An encoded membership that a follower forwards to the leader."""

    request: int
    payload: bytes


class Proposed(RaftMessage, frozen=True, tag="proposed"):
    """The index at which the leader has appended a proposal, or 0. `refused` explains a refused membership."""

    request: int
    index: int
    refused: str | None = None


class ReadIndexRequest(RaftMessage, frozen=True, tag="read"):
    """A request for a read index."""

    request: int


class ReadIndexResponse(RaftMessage, frozen=True, tag="read_at"):
    """A read index, or 0 if the sender cannot confirm that it leads."""

    request: int
    index: int


class TransferLeader(RaftMessage, frozen=True, tag="transfer_leader"):
    """A request that the leader hands over to `peer`."""

    peer: str


_TYPES = {message_type.__struct_config__.tag: message_type for message_type in RaftMessage.__subclasses__()}


def decode_message(fields: Message) -> RaftMessage:
    """Validate a received message. Unknown fields are ignored, so that a later release can add some.

    Raises:
        ValueError: the type is unknown, or a field is missing or invalid.
    """
    message_type = _TYPES.get(str(fields.get("type")))
    if message_type is None:
        raise ValueError("the message has an unknown type")
    try:
        return msgspec.convert(fields, message_type, builtin_types=(bytes,))
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from error
