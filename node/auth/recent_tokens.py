"""The tokens for pulls that a gateway has just signed. The nodes of a rollout all send the same request for one."""

from __future__ import annotations

from typing import NamedTuple

from consensus.system import clock
from node.access import Action
from node.auth.login import IssuedTokens
from node.auth.principal import Principal
from node.auth.state import AccessState
from node.auth.tokens import AccessEntry

REUSE_MS = 2000  # A client that ignores `issued_at` overestimates the lifetime of its token by at most this much.
MAX_TOKENS = 1024


class TokenReply(NamedTuple):
    """The response to a token request, with the caller that its credentials proved."""

    principal: Principal
    requested: list[AccessEntry]
    issued: IssuedTokens
    body: bytes

    @property
    def can_be_shared(self) -> bool:
        """Whether the token can only pull, and comes without a secret. Other tokens get sessions of their own."""
        return not self.issued.refresh and all(scope.actions == (Action.PULL,) for scope in self.issued.scopes)


class RecentTokens:
    """Replies by the hash of their request. Any change to accounts, keys or permissions discards all of them."""

    def __init__(self) -> None:
        self._replies: dict[bytes, TokenReply] = {}
        self._state: AccessState | None = None
        self._started_ms = 0

    def get(self, state: AccessState, request_key: bytes) -> TokenReply | None:
        """Return the reply to an identical request. The caller must still check the client's address and its limits."""
        now_ms = clock.cluster_ms()
        if state is not self._state or not 0 <= now_ms - self._started_ms < REUSE_MS:
            self._replies.clear()
            self._state = state
            self._started_ms = now_ms

        reply = self._replies.get(request_key)
        return reply if reply and now_ms + REUSE_MS < reply.issued.login.expires_ms else None

    def put(self, request_key: bytes, reply: TokenReply) -> None:
        """Keep a reply for the state of the last `get`, if it can be shared."""
        if request_key not in self._replies and len(self._replies) < MAX_TOKENS and reply.can_be_shared:
            self._replies[request_key] = reply
