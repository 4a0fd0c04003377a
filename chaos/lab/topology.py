"""A lab's topology: its regions, and the delay, rate and loss of each direction between two regions.

The topology is read from a TOML file. `world.toml`, next to this module, is a commented example. Links are applied in
file order. Each overrides `[default]` and earlier links, but only for the keys that it sets.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from itertools import permutations
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from chaos.lab.errors import TopologyError
from consensus.errors import InvalidName
from consensus.model.members import Role
from consensus.model.names import Region
from consensus.system.text import read
from node.config.unit_fields import convert_with_units

DEFAULT_TOPOLOGY = Path(__file__).with_name("world.toml")
CONGESTION_CONTROLS = ("cubic", "bbr", "reno")
MAX_REGIONS = 7
MAX_MS = 10_000.0
MAX_MBIT = 10_000.0
MAX_QUEUE_BYTES = 1 << 30
MIN_QUEUE_BYTES = 3000  # Two packets. With a smaller queue, a link carries almost nothing.

Pair = tuple[str, str]  # (source, destination)
CongestionControl = Literal["cubic", "bbr", "reno"]
Milliseconds = Annotated[float, Meta(ge=0, le=MAX_MS)]
Probability = Annotated[float, Meta(ge=0, le=1)]
Megabits = Annotated[float, Meta(gt=0, le=MAX_MBIT)]
QueueBytes = Annotated[int, Meta(ge=MIN_QUEUE_BYTES, le=MAX_QUEUE_BYTES)]


class _LinkFields(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, kw_only=True):
    delay_ms: Milliseconds | None = None
    jitter_ms: Milliseconds | None = None
    loss: Probability | None = None
    rate_mbit: Megabits | None = None
    queue_bytes: QueueBytes | None = None
    queue_ms: Milliseconds | None = None


class LinkChange(_LinkFields, frozen=True, forbid_unknown_fields=True, omit_defaults=True, kw_only=True):
    """A change to a link's settings. A field that is None is left unchanged. Units are ms, Mbit/s and bytes."""

    cut: bool | None = None

    @property
    def is_empty(self) -> bool:
        """Whether the change sets no field."""
        return self == LinkChange()


@dataclass(frozen=True, slots=True)
class LinkSettings:
    """The settings of a link, which is one direction between two regions.

    A random extra delay of up to `jitter_ms` is added to each packet. `loss` is the fraction of packets that are lost.
    A packet that does not fit in the queue is dropped. While `cut` is true, no packet is delivered.
    """

    delay_ms: float = 0.0
    jitter_ms: float = 0.0
    loss: float = 0.0
    rate_mbit: float = 1000.0
    queue_ms: float = 100.0
    queue_limit_bytes: int | None = None  # If set, this overrides `queue_ms`.
    cut: bool = False

    @property
    def bytes_per_second(self) -> float:
        """The rate limit in bytes per second."""
        return self.rate_mbit * 1e6 / 8

    @property
    def queue_bytes(self) -> int:
        """The maximum number of bytes that may wait for transmission."""
        if self.queue_limit_bytes is not None:
            return self.queue_limit_bytes
        return min(MAX_QUEUE_BYTES, max(MIN_QUEUE_BYTES, round(self.queue_ms / 1e3 * self.bytes_per_second)))

    def with_change(self, change: LinkChange) -> LinkSettings:
        """Return a copy of these settings with `change` applied.

        Raises:
            TopologyError: the change sets both `queue_bytes` and `queue_ms`.
        """
        if change.queue_bytes is not None and change.queue_ms is not None:
            raise TopologyError("set either queue_bytes or queue_ms, not both")
        values = {name: value for name, value in msgspec.structs.asdict(change).items() if value is not None}
        if "queue_ms" in values:
            values["queue_limit_bytes"] = None
        if "queue_bytes" in values:
            values["queue_limit_bytes"] = values.pop("queue_bytes")
        return replace(self, **values)


@dataclass(frozen=True, slots=True)
class Topology:
    """The regions in order, the link for each direction, and each region's TCP congestion control algorithm.

    A region that is not in `roles` has a voter.
    """

    regions: tuple[str, ...]
    links: Mapping[Pair, LinkSettings]
    congestion_control: Mapping[str, CongestionControl]
    roles: Mapping[str, Role] = field(default_factory=dict)

    def round_trip_ms(self, one: str, other: str) -> float:
        """Return the round-trip time between two regions, excluding jitter and queueing.

        Raises:
            KeyError: a region is unknown.
        """
        return self.links[one, other].delay_ms + self.links[other, one].delay_ms


class _DefaultSection(_LinkFields, frozen=True, forbid_unknown_fields=True, kw_only=True):
    round_trip_ms: Milliseconds | None = None

    def change(self) -> LinkChange:
        if self.round_trip_ms is not None and self.delay_ms is not None:
            raise TopologyError("set either round_trip_ms or delay_ms, not both")
        values = {name: getattr(self, name) for name in _LinkFields.__struct_fields__}
        if self.round_trip_ms is not None:
            values["delay_ms"] = self.round_trip_ms / 2
        return LinkChange(**values)


class _LinkSection(
    _DefaultSection, frozen=True, forbid_unknown_fields=True, kw_only=True, rename={"source": "from", "sink": "to"}
):
    between: tuple[str, str] | None = None
    source: str | None = None
    sink: str | None = None

    def pairs(self) -> list[Pair]:
        if self.between is not None and self.source is None and self.sink is None:
            one, other = self.between
            return [(one, other), (other, one)]
        if self.between is not None or self.source is None or self.sink is None:
            raise TopologyError('expected either between = ["A", "B"], or from and to')
        if self.round_trip_ms is not None:
            raise TopologyError("round_trip_ms applies to both directions: use delay_ms with from and to")
        return [(self.source, self.sink)]


class _TopologyFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    regions: list[str]
    congestion_control: CongestionControl | dict[str, CongestionControl] = "cubic"
    roles: dict[str, Role] = {}
    default: _DefaultSection = _DefaultSection()
    links: list[_LinkSection] = []


def load_topology(path: Path = DEFAULT_TOPOLOGY) -> Topology:
    """Load a topology from a TOML file.

    Raises:
        TopologyError: the file is unreadable or invalid. The message names the file.
    """
    try:
        return parse_topology(read(path))
    except (OSError, TopologyError) as error:
        raise TopologyError(f"{path}: {error}") from error


def parse_topology(text: str) -> Topology:
    """Parse a topology from TOML text.

    Raises:
        TopologyError: the text is not a valid topology.
    """
    try:
        file = convert_with_units(msgspec.toml.decode(text), _TopologyFile)
    except msgspec.MsgspecError as error:
        raise TopologyError(str(error)) from error
    regions = _regions(file.regions)
    links = dict.fromkeys(permutations(regions, 2), _apply_section(LinkSettings(), file.default, "default"))
    for number, entry in enumerate(file.links, 1):
        where = f"links, number {number}"
        for pair in _pairs(entry, where):
            if pair not in links:
                raise TopologyError(f"{where}: {' to '.join(pair)}: expected two of {', '.join(regions)}")
            links[pair] = _apply_section(links[pair], entry, where)
    if misplaced := file.roles.keys() - set(regions[1:]):
        raise TopologyError(f"roles: {min(misplaced)}: expected a region after the first, which is always a voter")
    return Topology(regions, links, _congestion(file.congestion_control, regions), file.roles)


def _regions(names: Iterable[str]) -> tuple[str, ...]:
    regions = tuple(names)
    for name in regions:
        try:
            Region.parse(name)
        except InvalidName as error:
            raise TopologyError(f"regions: {error.text!r}: {error.reason}") from error
    if len(set(regions)) != len(regions):
        raise TopologyError("regions: a region is listed twice")
    if not 2 <= len(regions) <= MAX_REGIONS:
        raise TopologyError(f"regions: expected 2 to {MAX_REGIONS}, got {len(regions)}")
    return regions


def _pairs(entry: _LinkSection, where: str) -> list[Pair]:
    try:
        return entry.pairs()
    except TopologyError as error:
        raise TopologyError(f"{where}: {error}") from error


def _apply_section(link: LinkSettings, entry: _DefaultSection, where: str) -> LinkSettings:
    try:
        return link.with_change(entry.change())
    except TopologyError as error:
        raise TopologyError(f"{where}: {error}") from error


def _congestion(
    configured: CongestionControl | dict[str, CongestionControl], regions: Iterable[str]
) -> dict[str, CongestionControl]:
    if not isinstance(configured, dict):
        return dict.fromkeys(regions, configured)
    if unknown := configured.keys() - set(regions):
        raise TopologyError(f"congestion_control: {', '.join(sorted(unknown))}: not listed in regions")
    return {name: configured.get(name, "cubic") for name in regions}
