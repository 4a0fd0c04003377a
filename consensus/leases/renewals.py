"""Which grants are worth a message. Pure.

Each write has every node report, and a report is an ask. To answer all of them would renew a lease of seconds by some
milliseconds each time. A grant that is not sent is one that got lost, which the rules allow for; what it says of stable
is published anyway.
"""

from __future__ import annotations

from consensus.leases.messages import Grant


class Renewals:
    """Of a steward: a node that has got a lease hears of it again after `seconds`, and of all else at once."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._last: dict[str, tuple[float, Grant]] = {}  # that was sent to each node, and when

    def is_news(self, now: float, node: str, grant: Grant) -> bool:
        """Whether it is to be sent; then it counts as sent."""
        sent_at, sent = self._last.get(node, (0.0, None))
        if sent and now - sent_at < self._seconds and _renews(grant, sent):
            return False
        self._last[node] = now, grant
        return True


def _renews(grant: Grant, before: Grant) -> bool:
    if grant.left is None or before.left is None or grant.give_up:
        return False
    return (grant.term, grant.incarnation) == (before.term, before.incarnation)
