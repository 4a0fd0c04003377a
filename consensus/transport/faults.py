"""The hook through which a failover drill delays or cuts this member's links to other members."""

from __future__ import annotations

import math
from collections.abc import Callable

CUT = math.inf
POLL_SECONDS = 0.05  # The interval between checks of whether a fault has ended. Nothing polls without a fault.

LinkDelay = Callable[[str], float]
"""Returns the seconds by which messages to a member are delayed: normally 0, and CUT if none may be sent or received.

It is called for every message and on any thread, so it must be fast.
"""


def no_delay(member: str) -> float:
    """Return 0 for every member."""
    return 0.0
