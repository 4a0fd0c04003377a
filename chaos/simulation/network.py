"""The simulated network, with one link for each direction between two members.

By default, the network honours the transport's contract: messages arrive at most once and in order. Losing a message
closes the connection, which may also lose the messages in flight. The sender is notified later, and the connection is
then re-established. A cut link either buffers all messages until it is healed, or drops them.

An unreliable network ignores the contract. It drops, duplicates and reorders messages, and replays old ones.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container
from random import Random

from chaos.simulation.plan import MessageFaults, SimulationPlan
from consensus.transport.port import Message

_HISTORY_SIZE = 200  # The number of messages per link that are kept for replay.
_LOSS_PROBABILITY = 0.02
_REPLAY_PROBABILITY = 0.02
_DELAY_PROBABILITY = 0.05
_DEFAULT_FAULTS = MessageFaults(_LOSS_PROBABILITY, 0.0, 0.0)

_FREQUENT_TYPES = {"append_entries", "next_node_idx", "propose", "proposed", "read", "read_at", "hello", "join"}

# Runs a callback after a delay in seconds. The string key orders events that are due at the same time.
Scheduler = Callable[[float, str, Callable[[], None]], None]
Deliver = Callable[[str, str, Message], None]
LinkChangeCallback = Callable[[str, str, bool], None]
DropFilter = Callable[[str, str, Message], bool]  # Returns True if the message should be dropped.


class _Link:
    __slots__ = (
        "buffered",
        "buffering",
        "connected",
        "cuts",
        "delay",
        "epoch",
        "extra_delay",
        "history",
        "last_delivery_at",
        "name",
        "rare_history",
        "rng",
        "wanted",
    )

    def __init__(self, seed: int, name: str, delay: float) -> None:
        self.name = name
        self.delay = delay  # The minimum delay, in seconds.
        self.rng = Random(f"link/{seed}/{name}")
        self.connected = False
        self.wanted = True  # Whether the sender asks its transport for this link.
        self.epoch = 0  # Messages that were sent in an earlier epoch are never delivered.
        self.cuts = 0
        self.buffering = False  # Whether messages sent during a cut are buffered instead of dropped.
        self.buffered: list[Message] = []
        self.last_delivery_at = 0.0  # The delivery time of the most recent message.
        self.extra_delay = 0.0  # The maximum additional delay, in seconds.
        self.history: deque[Message] = deque(maxlen=_HISTORY_SIZE)
        # Infrequent messages, such as those of elections.
        self.rare_history: deque[Message] = deque(maxlen=_HISTORY_SIZE)


class SimulatedNetwork:
    """The links between all members and etcd. A message must not be modified after it has been sent."""

    def __init__(
        self,
        plan: SimulationPlan,
        schedule: Scheduler,
        deliver: Deliver,
        on_link_change: LinkChangeCallback,
        now: Callable[[], float],
    ) -> None:
        self._plan = plan
        self._schedule = schedule
        self._deliver = deliver
        self._on_link_change = on_link_change
        self._now = now
        self._alive: set[str] = set()
        self.faults_stopped = False
        self.drop_filter: DropFilter | None = None
        self.links = {
            (sender, receiver): _Link(
                plan.seed, f"{sender}>{receiver}", plan.delays.get((sender, receiver), plan.delay)
            )
            for sender in plan.endpoints
            for receiver in plan.endpoints
            if sender != receiver
        }

    def send(self, sender: str, receiver: str, message: Message) -> bool:
        """Send a message and return whether it was accepted. Only a link that is known to be down rejects it."""
        link = self.links[sender, receiver]
        if not link.connected:
            return False
        if self.drop_filter and self.drop_filter(sender, receiver, message):
            self.disconnect(sender, receiver, deliver_in_flight=True)
        elif self._plan.unreliable_network and not self.faults_stopped:
            self._send_unreliably(link, sender, receiver, message)
        elif link.cuts:
            if link.buffering:
                link.buffered.append(message)
        elif not self.faults_stopped and link.rng.random() < self._plan.loss_probability:
            self.disconnect(sender, receiver, deliver_in_flight=link.rng.random() < 0.5)
        else:
            self._send_in_order(link, sender, receiver, message)
        return True

    def start(self, name: str) -> None:
        """Open the connections to and from a member that has started."""
        self._alive.add(name)
        for pair in self._links_of(name):
            self._connect(pair)

    def stop(self, name: str) -> None:
        """Close the connections of a member that has stopped.

        Messages in flight to or from it are lost, unless the network is unreliable.
        """
        self._alive.discard(name)
        for sender, receiver in self._links_of(name):
            self.disconnect(sender, receiver, deliver_in_flight=self._plan.unreliable_network)

    def set_peers(self, sender: str, receivers: Container[str]) -> None:
        """Open and close a member's links, so that it has one to each of `receivers`."""
        for pair, link in self.links.items():
            if pair[0] == sender and link.wanted != (pair[1] in receivers):
                link.wanted = not link.wanted
                if link.wanted:
                    self._connect(pair)
                else:
                    self.disconnect(*pair, deliver_in_flight=True)

    def discard_messages_to(self, name: str) -> None:
        """Never deliver or replay the messages that have been sent to a node so far."""
        for (_, receiver), link in self.links.items():
            if receiver == name:
                link.epoch += 1
                link.buffered.clear()
                link.history.clear()
                link.rare_history.clear()

    def cut(self, sender: str, receiver: str, *, buffer: bool) -> None:
        """Block one direction of a link until `heal` has been called once for each cut."""
        link = self.links[sender, receiver]
        link.cuts += 1
        link.buffering = buffer
        if not buffer:
            delay = link.rng.uniform(0.3, 2.0)
            self._schedule(delay, link.name, lambda: self._detect_cut(sender, receiver))

    def heal(self, sender: str, receiver: str) -> None:
        """Undo one cut. If it was the last one, send the buffered messages."""
        link = self.links[sender, receiver]
        link.cuts -= 1
        if link.cuts:
            return
        if link.buffering and link.connected:
            for message in link.buffered:
                self._send_in_order(link, sender, receiver, message)
        elif not link.buffering and not self._plan.unreliable_network:
            self.disconnect(sender, receiver, deliver_in_flight=True)
        link.buffered = []
        if not link.connected:
            self._connect((sender, receiver))

    def disconnect(self, sender: str, receiver: str, *, deliver_in_flight: bool) -> None:
        """Close the connection in one direction, and reconnect when possible.

        If `deliver_in_flight` is true, the messages in flight still arrive.
        """
        link = self.links[sender, receiver]
        if not deliver_in_flight:
            link.epoch += 1
            link.buffered = []
        if link.connected:
            link.connected = False
            self._on_link_change(sender, receiver, False)
            self._connect((sender, receiver))

    def _links_of(self, name: str) -> list[tuple[str, str]]:
        return [pair for pair in self.links if name in pair]

    def _detect_cut(self, sender: str, receiver: str) -> None:
        link = self.links[sender, receiver]
        if link.cuts and not link.buffering and not self._plan.unreliable_network:
            self.disconnect(sender, receiver, deliver_in_flight=True)

    def _connect(self, pair: tuple[str, str]) -> None:
        link = self.links[pair]
        delay = link.rng.uniform(0.02, 0.6)

        def connect() -> None:
            is_possible = self._alive.issuperset(pair) and (not link.cuts or self._plan.unreliable_network)
            if link.wanted and is_possible and not link.connected:
                link.connected = True
                self._on_link_change(*pair, True)

        self._schedule(delay, link.name, connect)

    def _delay(self, link: _Link) -> float:
        return link.delay + (self._plan.jitter + link.extra_delay) * link.rng.random()

    def _send_in_order(self, link: _Link, sender: str, receiver: str, message: Message) -> None:
        now = self._now()
        link.last_delivery_at = max(link.last_delivery_at, now + self._delay(link))
        self._schedule_delivery(link, sender, receiver, message, link.last_delivery_at - now)

    def _send_unreliably(self, link: _Link, sender: str, receiver: str, message: Message) -> None:
        rng = link.rng
        if link.cuts:
            if link.buffering:
                link.history.append(message)
            return

        (link.history if message["type"] in _FREQUENT_TYPES else link.rare_history).append(message)
        faults = self._plan.message_faults.get(message["type"], _DEFAULT_FAULTS)
        if rng.random() >= faults.loss_probability:
            extra_delay = (
                rng.expovariate(1 / 2.0) if rng.random() < _DELAY_PROBABILITY else faults.max_delay * rng.random()
            )
            self._schedule_delivery(link, sender, receiver, message, self._delay(link) + extra_delay)
        if rng.random() < max(faults.duplicate_probability, self._plan.duplicate_probability):
            extra_delay = rng.expovariate(1 / 0.5) if rng.random() < 0.5 else 0.0
            self._schedule_delivery(link, sender, receiver, message, self._delay(link) + extra_delay)
        if rng.random() < _REPLAY_PROBABILITY:
            self._schedule_delivery(
                link, sender, receiver, rng.choice(link.history or link.rare_history), self._delay(link)
            )
        if link.rare_history and rng.random() < _REPLAY_PROBABILITY:
            self._schedule_delivery(link, sender, receiver, rng.choice(link.rare_history), self._delay(link))

    def _schedule_delivery(self, link: _Link, sender: str, receiver: str, message: Message, delay: float) -> None:
        epoch = link.epoch

        def deliver() -> None:
            if epoch == link.epoch and receiver in self._alive:
                self._deliver(sender, receiver, message)

        self._schedule(delay, link.name, deliver)
