"""The findings about the network, which compare the probes of all members. Does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from node.features.operations.members.findings import Finding
from node.features.operations.members.links import NOT_LISTENING, ONE_WAY, PORT_NAMES, SILENT, PortProbe
from replication.peers.messages import WRONG_RECIPIENT

SLOW_ROUND_TRIP_MS = 500  # This is more than the distance between any two continents explains.

Pair = tuple[str, str]


def check_links(links: Sequence[PortProbe], regions: Mapping[str, str]) -> Iterator[Finding]:
    """Report each failed link once, and the slow links. `regions` has the region of each member, if it is known."""

    def label(member: str) -> str:
        region = regions.get(member) or member
        return member if region == member else f"{member} in region {region}"

    failed = [link for link in links if link.problem]
    one_way = sorted({(link.source, link.target) for link in failed if link.problem == ONE_WAY})
    for source, target in one_way:
        problem = f"packets from {label(source)} to {label(target)} are lost, while those from {target} arrive"
        yield Finding("error", "links", problem, f"Check the routes and the firewalls from {source} to {target}.")

    explained = {frozenset(pair) for pair in one_way}
    failed = [link for link in failed if frozenset((link.source, link.target)) not in explained]
    unanswered = {(link.source, link.target, link.port): link for link in failed if _is_unanswered(link)}
    mutual = [link for (source, target, port), link in unanswered.items() if (target, source, port) in unanswered]
    by_pair = {(link.source, link.target): link for link in mutual if link.source < link.target}
    for (one, other), link in sorted(by_pair.items()):
        problem = f"{label(one)} and {label(other)} are running, but cannot reach each other: {link.problem}"
        fix = "Check the routes between them, and that their firewalls admit the Raft and peer API ports."
        yield Finding("error", "links", problem, fix)

    yield from _check_ports([link for link in failed if link not in mutual], links)
    yield from _check_round_trips(round_trips_ms(links))


def _is_unanswered(link: PortProbe) -> bool:
    return not (link.responded or link.is_certificate_problem)


def _check_ports(failed: Sequence[PortProbe], links: Sequence[PortProbe]) -> Iterator[Finding]:
    sources_by_failure: dict[PortProbe, list[str]] = defaultdict(list)
    for link in failed:
        sources_by_failure[replace(link, source="", skew_seconds=0.0, round_trip_ms=None)].append(link.source)

    for failure, sources in sources_by_failure.items():
        port = f"the {PORT_NAMES[failure.port]} port of {failure.target} at {failure.address}"
        problem = f"{', '.join(sources)} cannot reach {port}: {failure.problem}"
        yield Finding("error", "ports", problem, _port_fix(failure, sources, links))


def _port_fix(failure: PortProbe, sources: Sequence[str], links: Sequence[PortProbe]) -> str:
    """Return the remedy for a port that `sources` cannot reach, given what the other probes show."""
    target = failure.target
    working = [link for link in links if link.port == failure.port and not link.problem]
    if failure.problem == WRONG_RECIPIENT:
        return (
            f"Run `meridian status` here and on {target}. If the cluster ids differ, see "
            "docs/how-to/recover-a-node.md#a-node-is-in-another-cluster."
        )
    if failure.is_certificate_problem:
        return (
            "Run `meridian doctor` on both nodes. A node that was removed, or switched off while the CA was rotated, "
            "must join again: see docs/how-to/manage-members.md#replace-a-member."
        )
    if others := sorted(link.source for link in working if link.target == target):
        return (
            f"That port works from {', '.join(others)}. Check the address, the routes and the firewalls from "
            f"{', '.join(sources)} to {target}."
        )
    if failure.problem == SILENT:
        return (
            f"The process on {target} is hung or stopped, or its machine is overloaded or waiting for a disk. "
            "Read the log of that node, and restart it if this lasts for a minute."
        )
    if any(link.source == target for link in working):
        return (
            f"{target} is running, and its outgoing connections work. Check that it still has this address, that its "
            f"listen.{failure.port} serves it, and that no firewall blocks the incoming connections."
        )
    if failure.problem == NOT_LISTENING:
        return f"Check that {target} is running, and that its listen.{failure.port} serves this address. Read its log."
    return (
        f"Check that {target} is running, that its listen.{failure.port} serves this address, and that no firewall "
        "blocks it."
    )


def round_trips_ms(links: Sequence[PortProbe]) -> dict[Pair, int]:
    """Return the round trip from each source to each target that responded. The faster port has less noise."""
    fastest: dict[Pair, int] = {}
    for link in links:
        if link.round_trip_ms is not None:
            pair = (link.source, link.target)
            fastest[pair] = min(link.round_trip_ms, fastest.get(pair, link.round_trip_ms))
    return fastest


def _check_round_trips(round_trips: Mapping[Pair, int]) -> Iterator[Finding]:
    """Name a member if it has several links and all are slow. Otherwise name the link."""
    by_member: dict[str, dict[str, int]] = defaultdict(dict)
    for (source, target), milliseconds in sorted(round_trips.items()):
        slower = max(milliseconds, round_trips.get((target, source), 0))
        by_member[source][target] = slower
        by_member[target][source] = slower

    fix = "Check the network there for congestion and detours. Restarting a node does not help."
    slow_members = set()
    for member, peers in sorted(by_member.items()):
        if len(peers) > 1 and min(peers.values()) > SLOW_ROUND_TRIP_MS:
            slow_members.add(member)
            times = ", ".join(f"{milliseconds} ms to {peer}" for peer, milliseconds in sorted(peers.items()))
            yield Finding("warning", "links", f"{member} is slow to reach: a round trip takes {times}", fix)

    for member, peers in sorted(by_member.items()):
        for peer, milliseconds in sorted(peers.items()):
            if member < peer and milliseconds > SLOW_ROUND_TRIP_MS and slow_members.isdisjoint((member, peer)):
                problem = f"the link between {member} and {peer} is slow: a round trip takes {milliseconds} ms"
                yield Finding("warning", "links", problem, fix)
