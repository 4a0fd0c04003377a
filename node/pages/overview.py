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
from node.features.operations.regions.api import RegionStatus, list_regions
from node.features.placement.copies.api import get_blob_safety
from node.features.placement.replication.api import get_cluster_replication
from node.schemas.api import ApiRequest
from node.schemas.replication import MemberLeases, MemberStatus
from replication.reports import ReplicatorReport

WIDTH, HEIGHT = 480, 360  # The size of the diagram in SVG units.
MAX_FULL_MESH = 5  # With more regions, the diagram shows only the links of the region that serves the page.

PAGES = PageGroup(__file__, Tab("Overview", "/", position=10))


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
    reports: tuple[ReplicatorReport, ...]
    x: float
    y: float

    @property
    def lag_seconds(self) -> float | None:
        """The highest 99th percentile of the time from a push to the copy in this region."""
        return max((each.lag.p99_seconds for each in self.reports if each.lag.p99_seconds is not None), default=None)

    @property
    def backlog_bytes(self) -> int:
        """The bytes that the policy requires here and that are still missing."""
        return sum(each.backlog.remaining_bytes or each.backlog.size_bytes for each in self.reports if each.backlog)

    @property
    def transfer_count(self) -> int:
        """The number of blobs that are being fetched."""
        return sum(len(each.transfers) for each in self.reports)

    def round_trips_to(self, other: RegionFigures) -> list[float]:
        """Return the recent round-trip times, in seconds, to the members of another region."""
        peers = (peer for each in self.reports for peer in each.members if peer.member in other.members)
        return [peer.round_trip_seconds for peer in peers if peer.round_trip_seconds is not None]

    def fetches_from(self, other: RegionFigures) -> bool:
        """Return whether a blob is on its way from another region."""
        transfers = (transfer for each in self.reports for transfer in each.transfers)
        return any(source.member in other.members for transfer in transfers for source in transfer.sources)


@dataclass(frozen=True, slots=True)
class RegionLink:
    """The link between two regions. If `is_busy`, blobs move from `source` to `target`."""

    source: RegionFigures
    target: RegionFigures
    label: str
    is_down: bool
    is_busy: bool


@PAGES.get("/")
async def show_overview(view: View) -> Response:
    """Show the cluster as this member sees it. A user who may not inspect the cluster starts at the repositories."""
    if not view.can("inspect"):
        return view.redirect("/repositories")
    call = view.api.call
    request = ApiRequest()
    replies = await view.soon(
        asyncio.gather(call(list_regions, request), call(get_leases, request), call(get_cluster_replication, request))
    )
    if replies is None:
        return view.render("overview", regions=None)
    statuses = replies[0].regions
    leases = replies[1].members
    members = replies[2].members
    own = leases[0].leases
    if own and own.partitioned and view.api.stale_seconds is None:
        view.api.stale_seconds = math.ceil(own.confirmed_seconds_ago or 0)
    leader = own.leader if own and not own.partitioned else None
    regions = [
        _figures(each, leases, members, leader, _position(number, len(statuses)))
        for number, each in enumerate(statuses)
    ]
    links = [
        _link(*pair)
        for pair in itertools.combinations(regions, 2)
        if len(regions) <= MAX_FULL_MESH or view.config.node.region in (pair[0].name, pair[1].name)
    ]
    is_standalone = leases[0].state == "standalone"
    return view.render("overview", regions=regions, links=links, leader=leader, is_standalone=is_standalone)


@PAGES.get("/single-copies")
async def show_single_copies(view: View) -> Response:
    """Show the bytes that have only one copy. This scans all blobs, so the overview updates it less often."""
    return view.render("single_copies", safety=await view.api.call(get_blob_safety, ApiRequest()))


def _figures(
    region: RegionStatus,
    leases: Sequence[MemberLeases],
    statuses: Sequence[MemberStatus],
    leader: str | None,
    position: tuple[float, float],
) -> RegionFigures:
    names = tuple(each.member for each in region.members)
    healthy = sum(each.healthy for each in region.members)
    if all(each.state == "unreachable" for each in leases if each.member in names):
        state = "Unreachable"
        tone = "bad"
    elif region.drained:
        state = "Drained"
        tone = "warn"
    elif healthy < len(names):
        state, tone = ("Degraded", "warn") if healthy else ("Unhealthy", "bad")
    else:
        state = "Healthy"
        tone = "good"
    return RegionFigures(
        name=region.region or "unknown",
        state=state,
        tone=tone,
        members=names,
        reasons=tuple(f"{each.member}: {each.reason}" for each in region.members if each.reason),
        is_leader=leader in names,
        reports=tuple(each.replication for each in statuses if each.member in names and each.replication),
        x=position[0],
        y=position[1],
    )


def _position(number: int, count: int) -> tuple[float, float]:
    """Spread the regions evenly around an ellipse that fills the diagram."""
    angles = [2 * math.pi * each / count + (math.pi / 2 if count == 2 else 0) for each in range(count)]
    xs = [round(math.sin(each), 3) for each in angles]
    ys = [round(-math.cos(each), 3) for each in angles]

    def scale(values: list[float], length: int, margin: int) -> float:
        spread = max(values) - min(values)
        return round(margin + (length - 2 * margin) * ((values[number] - min(values)) / spread if spread else 0.5), 1)

    return scale(xs, WIDTH, 75), scale(ys, HEIGHT, 50)


def _link(first: RegionFigures, second: RegionFigures) -> RegionLink:
    source, target = (second, first) if first.fetches_from(second) else (first, second)
    seconds = min([*first.round_trips_to(second), *second.round_trips_to(first)], default=None)
    is_down = "Unreachable" in (first.state, second.state)
    label = "no contact" if is_down else "not measured" if seconds is None else f"{max(1000 * seconds, 1):.0f} ms"
    return RegionLink(source, target, label, is_down, target.fetches_from(source))
