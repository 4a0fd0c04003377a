"""Decides whether this node's contact with a quorum is good enough for DNS to send clients here. Does no I/O.

The flag `caught_up` is not suitable for that. With round trips of 220 ms, the election timeout is up to 4.4 s, so an
ordinary election can clear the flag in every region at once. An election does not break the connections between the
surviving members, so the decision rests on those connections, and only much later on the missing leader.
"""

from __future__ import annotations

from consensus.system.backoff import Backoff

DISCONNECTED_SECONDS = 2.0  # Detecting that a connection is silent takes 2 s more.
LEADERLESS_SECONDS = 15.0  # Long enough for two rounds of an election with round trips of 220 ms.
MIN_HOLD_SECONDS = 3.0
MAX_HOLD_SECONDS = 24.0
RELAPSE_SECONDS = 60.0  # A failure within this time of a recovery doubles the hold.

NO_QUORUM = "no quorum, or this node has not caught up with the leader"
RECOVERING = "the quorum has been back for only a few seconds"


class QuorumHealth:
    """The state behind `/healthz`. After a failure, it passes only once it has been healthy for the hold time.

    The first pass has no hold, so that a new cluster is usable as soon as it is ready.
    """

    def __init__(self) -> None:
        self._is_passing = False
        self._hold_seconds = 0.0
        self._holds = Backoff(MIN_HOLD_SECONDS, MAX_HOLD_SECONDS)
        self._connected_at = self._disconnected_at = self._recovered_at = float("-inf")
        self._healthy_since = float("inf")

    def update(self, now: float, *, is_connected: bool, caught_up: bool, confirmed_at: float) -> str:
        """Return the reason why the check fails, or "". Call this several times per second.

        `is_connected` is whether a majority of the voters is connected. `confirmed_at` is the last time at which a
        leader confirmed this node's state.
        """
        if is_connected:
            self._connected_at = now
        else:
            self._connected_at = max(self._connected_at, confirmed_at)
            self._disconnected_at = now

        if self._is_passing:
            if now - self._connected_at < DISCONNECTED_SECONDS and now - confirmed_at < LEADERLESS_SECONDS:
                return ""
            is_relapse = now - self._recovered_at < RELAPSE_SECONDS
            if not is_relapse:
                self._holds.reset()
            self._hold_seconds = self._holds.next_delay()
            self._is_passing = False

        awaits_confirmation = self._hold_seconds > 0 and confirmed_at < self._disconnected_at
        if not caught_up or awaits_confirmation:
            self._healthy_since = float("inf")
            return NO_QUORUM
        self._healthy_since = min(self._healthy_since, now)
        if now - self._healthy_since < self._hold_seconds:
            return RECOVERING

        self._is_passing = True
        if self._hold_seconds:
            self._recovered_at = now
        return ""
