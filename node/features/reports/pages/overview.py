"""The overview: the regions, the links between them, and the state of replication."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass

from starlette.responses import Response

from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.operations.members.api import get_leases
from node.features.operations.regions.api import RegionMember, RegionStatus, list_regions
from node.features.placement.copies.api import get_blob_safety
from node.features.placement.replication.api import get_cluster_replication
from node.schemas.api import ApiRequest
from node.schemas.replication import MemberLeases, MemberStatus
from replication.reports import ReplicatorReport

WIDTH = 480  # The size of the diagram in SVG units.
HEIGHT = 360
MAX_FULL_MESH = 5  # With more regions, the diagram shows only the links of the region that serves the page.
_TONES = {"Healthy": "good", "Drained": "warn", "Degraded": "warn", "Unhealthy": "bad", "Unreachable": "bad"}

PAGES = PageGroup(__file__, Tab("Overview", "/operations/overview", position=5))


@dataclass(frozen=True, slots=True)
class RegionFigures:
    """A region with the combined figures of its members, and its position in the diagram.

    `tone` is "good", "warn" or "bad". `reports` has one item for each member whose replicator responded.
    """

    name: str
    state: str
    tone: str
    members: tuple[str, ...]
    reasons: tuple[str, ...]
    is_leader: bool
    is_reachable: bool
    reports: tuple[ReplicatorReport, ...]
    x: float
    y: float

    @property
    def lag_seconds(self) -> float | None:
        """The highest 99th percentile of the time from a push to the copy in this region."""
        lags = [report.lag.p99_seconds for report in self.reports if report.lag.p99_seconds is not None]
        return max(lags, default=None)

    @property
    def backlog_bytes(self) -> int:
        """The bytes that are still missing here."""
        return sum(map(missing_bytes, self.reports))

    @property
    def transfer_count(self) -> int:
        """The number of blobs that are being fetched."""
        return sum(len(report.transfers) for report in self.reports)

    def round_trips_to(self, other: RegionFigures) -> list[float]:
        """Return the recent round-trip times, in seconds, to the members of another region."""
        peers = (peer for report in self.reports for peer in report.members if peer.member in other.members)
        return [peer.round_trip_seconds for peer in peers if peer.round_trip_seconds is not None]

    def fetches_from(self, other: RegionFigures) -> bool:
        """Return whether a blob is on its way from another region."""
        transfers = (transfer for report in self.reports for transfer in report.transfers)
        return any(source.member in other.members for transfer in transfers for source in transfer.sources)


@dataclass(frozen=True, slots=True)
class RegionLink:
    """The link between two regions. If `is_busy`, blobs move from `source` to `target`."""

    source: RegionFigures
    target: RegionFigures
    label: str
    is_down: bool
    is_busy: bool


@PAGES.get("/operations/overview")
async def show_overview(view: View) -> Response:
    """Show the cluster as this member sees it."""
    replies = await view.soon(
        asyncio.gather(
            view.api.call(list_regions, ApiRequest()),
            view.api.call(get_leases, ApiRequest()),
            view.api.call(get_cluster_replication, ApiRequest()),
        )
    )
    if replies is None:
        return view.render("overview", regions=None)
    health, leases, replication = replies

    this_member = leases.members[0]
    own_lease = this_member.leases
    if own_lease and own_lease.partitioned and view.api.stale_seconds is None:
        view.api.stale_seconds = math.ceil(own_lease.confirmed_seconds_ago or 0)
    leader = own_lease.leader if own_lease and not own_lease.partitioned else None

    names = [region.region for region in health.regions]
    width = WIDTH if len(names) <= MAX_FULL_MESH else 2 * WIDTH
    positions = _positions(names, view.config.node.region, width)
    regions = [
        _figures(region, leases.members, replication.members, leader, positions[region.region])
        for region in health.regions
    ]
    links = [
        _link(first, second)
        for first, second in itertools.combinations(regions, 2)
        if len(regions) <= MAX_FULL_MESH or view.config.node.region in (first.name, second.name)
    ]
    is_standalone = this_member.state == "standalone"
    return view.render(
        "overview", regions=regions, links=links, width=width, leader=leader, is_standalone=is_standalone
    )


@PAGES.get("/single-copies")
async def show_single_copies(view: View) -> Response:
    """Show the bytes that have only one copy. This scans all blobs, so the overview updates it less often."""
    return view.render("single_copies", safety=await view.api.call(get_blob_safety, ApiRequest()))


def missing_bytes(report: ReplicatorReport) -> int:
    """Return a lower bound of the bytes that a member lacks.

    A second copy is among the transfers, but not in the backlog of the rules. A blob that a rule requires is in both.
    """
    required = (report.backlog.remaining_bytes or report.backlog.size_bytes) if report.backlog else 0
    in_transit = sum(transfer.size_bytes - transfer.received_bytes for transfer in report.transfers)
    return max(required, in_transit)


def _figures(
    region: RegionStatus,
    leases: Sequence[MemberLeases],
    statuses: Sequence[MemberStatus],
    leader: str | None,
    position: tuple[float, float],
) -> RegionFigures:
    names = tuple(status.member for status in region.members)
    healthy = sum(status.healthy for status in region.members)
    is_reachable = any(lease.state != "unreachable" for lease in leases if lease.member in names)
    if region.drained:
        state = "Drained"
    elif not is_reachable:
        state = "Unreachable"
    elif healthy < len(names):
        state = "Degraded" if healthy else "Unhealthy"
    elif any(status.faults for status in region.members):
        state = "Degraded"
    else:
        state = "Healthy"

    x, y = position
    return RegionFigures(
        name=region.region or "unknown",
        state=state,
        tone=_TONES[state],
        members=names,
        reasons=tuple(_describe_problem(status) for status in region.members if status.reason or status.faults),
        is_leader=leader in names,
        is_reachable=is_reachable,
        reports=tuple(status.replication for status in statuses if status.member in names and status.replication),
        x=x,
        y=y,
    )


def _describe_problem(status: RegionMember) -> str:
    reason = status.reason or f"these checks have a fault: {', '.join(status.faults)}"
    return f"{status.member}: {reason}"


def _positions(names: Sequence[str], own_region: str, width: int) -> dict[str, tuple[float, float]]:
    """Place the regions. If the diagram shows only the links of this member's region, that one is in the middle."""
    outer = [name for name in names if len(names) <= MAX_FULL_MESH or name != own_region]
    positions = {name: _position(number, len(outer), width) for number, name in enumerate(outer)}
    positions.setdefault(own_region, (width / 2, HEIGHT / 2))
    return positions


def _position(number: int, count: int, width: int) -> tuple[float, float]:
    """Spread the regions evenly around an ellipse that fills the diagram."""
    rotation = math.pi / 2 if count == 2 else 0  # Two regions stand side by side.
    angles = [rotation + 2 * math.pi * step / count for step in range(count)]
    xs = [round(math.sin(angle), 3) for angle in angles]
    ys = [round(-math.cos(angle), 3) for angle in angles]

    def scale(values: list[float], length: int, margin: int) -> float:
        spread = max(values) - min(values)
        fraction = (values[number] - min(values)) / spread if spread else 0.5
        return round(margin + (length - 2 * margin) * fraction, 1)

    return scale(xs, width, 75), scale(ys, HEIGHT, 50)


def _link(first: RegionFigures, second: RegionFigures) -> RegionLink:
    source, target = (second, first) if first.fetches_from(second) else (first, second)
    seconds = min([*first.round_trips_to(second), *second.round_trips_to(first)], default=None)
    is_down = not (first.is_reachable and second.is_reachable)
    if is_down:
        label = "no contact"
    elif seconds is None:
        label = "not measured"
    else:
        label = f"{max(1000 * seconds, 1):.0f} ms"
    return RegionLink(source, target, label, is_down, target.fetches_from(source))
