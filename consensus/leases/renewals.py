"""Which grants are worth a message. Pure.

Each write has every node report, and a report is an ask. To answer all of them would renew a lease of seconds by some
milliseconds each time. A grant that is not sent is one that got lost, which the rules allow for; what it says of stable
is published, too. That may get lost as well, with a line: so whoever asks for another reason than to report, or behind
an ask that has not come, is answered.
"""

from __future__ import annotations

from consensus.leases.messages import Ask, Grant


class Renewals:
    """Of a steward: a node that has a lease and reports hears of it once that is `seconds` longer, or so long ago."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._asked: dict[str, Ask] = {}  # the last of each node
        self._sent: dict[str, tuple[float, Grant]] = {}  # and when

    def is_news(self, now: float, ask: Ask, grant: Grant) -> bool:
        """Whether that answer to it is to be sent; then it counts as sent."""
        before, self._asked[ask.node] = self._asked.get(ask.node), ask
        is_report = before is not None and ask.nonce == before.nonce + 1 and ask.applied > before.applied
        if is_report and self._only_renews(now, grant, *self._sent[ask.node]):
            return False
        self._sent[ask.node] = now, grant
        return True

    def _only_renews(self, now: float, grant: Grant, sent_at: float, sent: Grant) -> bool:
        if grant.left is None or sent.left is None or (grant.term, grant.incarnation) != (sent.term, sent.incarnation):
            return False
        return now - sent_at + max(0.0, grant.left - sent.left) < self._seconds
