"""Small messages of the lease service that travel inside the next Raft message to a member (decision 74)."""

from __future__ import annotations

from collections.abc import Callable

from consensus.raft.base import RaftBase, Send
from consensus.transport.port import Message

_FIELD = "attachment"


class Attachments:
    """The attachments of one member. They may be lost, and wait for as long as Raft sends nothing.

    `on_received` is called on the event loop with the sender's name, after the effects of the message that carried the
    attachment have been published.
    """

    def __init__(self) -> None:
        self.on_received: Callable[[str, bytes], None] = lambda _member, _data: None
        self._waiting: dict[str, bytes] = {}

    def put(self, member: str, data: bytes) -> None:
        """Attach `data` to the next message for a member, in place of any that is still waiting. Thread-safe."""
        self._waiting[member] = data

    def send(self, send: Send, peer: str, message: Message) -> bool:
        """Send a message together with the attachment that is waiting for its recipient."""
        data = self._waiting.pop(peer, None)
        return send(peer, message if data is None else message | {_FIELD: data})


def attachment_of(core: RaftBase, peer: str, message: Message) -> bytes | None:
    """Return the attachment of a message that a member of this cluster has sent to this member."""
    data = message.get(_FIELD)
    if not isinstance(data, bytes) or core.membership is None or peer not in core.peers:
        return None
    expected_ids = (core.peers[peer].id, core.identity.member.id, core.membership.cluster_id)
    ids = (message.get("from"), message.get("to"), message.get("cluster_id"))
    return data if ids == expected_ids else None
