"""The simulated streams that carry lease messages between metadata servers. They can drop or delay any message.

A message is delivered at most once. It can be overtaken by other messages, and it can reach a later process than the
one for which it was meant. A cut in the network of the log also cuts these streams.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from random import Random

from chaos.simulation.network import Scheduler, SimulatedNetwork
from chaos.simulation.plan import SimulationPlan

_DELAY_PROBABILITY = 0.05

Deliver = Callable[[str, str, bytes], None]
# Returns a message's extra delay in seconds, or None to drop it.
DelayOverride = Callable[[str, str, bytes], float | None]


class LeaseNetwork:
    """The lease streams, one for each direction between two members."""

    def __init__(self, plan: SimulationPlan, schedule: Scheduler, network: SimulatedNetwork, deliver: Deliver) -> None:
        self._plan = plan
        self._schedule = schedule
        self._network = network
        self._deliver = deliver
        self._rngs = {pair: Random(f"lane/{plan.seed}/{pair[0]}>{pair[1]}") for pair in network.links}
        self.blocked: set[tuple[str, str]] = set()  # The (sender, receiver) pairs whose messages are currently dropped.
        self.delay_override: DelayOverride | None = None
        self.kept_out_of_roster: set[str] = set()  # The proposals that would add these nodes are lost.
        self.messages: Counter[tuple[str, str]] = Counter()  # The number of messages for each (sender, receiver).

    def send(self, sender: str, receiver: str, message: bytes) -> None:
        """Send a message, with no guarantee of delivery."""
        rng = self._rngs[sender, receiver]
        link = self._network.links[sender, receiver]
        faults_stopped = self._network.faults_stopped
        self.messages[sender, receiver] += 1
        delay = link.delay + (self._plan.jitter + link.extra_delay) * rng.random()
        extra_delay: float | None = 0.0
        if not faults_stopped:
            if (sender, receiver) in self.blocked or rng.random() < self._plan.lease_loss_probability:
                return
            extra_delay = rng.expovariate(1.0) if rng.random() < _DELAY_PROBABILITY else 0.0
            extra_delay = self.delay_override(sender, receiver, message) if self.delay_override else extra_delay
        if extra_delay is not None:
            self._schedule_delivery(sender, receiver, message, delay + extra_delay)

    def _schedule_delivery(self, sender: str, receiver: str, message: bytes, delay: float) -> None:
        def deliver() -> None:
            link = self._network.links[sender, receiver]
            if not link.cuts:
                self._deliver(sender, receiver, message)
            elif link.buffering:
                self._schedule(0.1, link.name, deliver)

        self._schedule(delay, f"{sender}>{receiver}", deliver)
