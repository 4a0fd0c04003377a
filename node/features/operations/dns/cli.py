"""The `meridian region dns` command group."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from ipaddress import ip_address, ip_network
from itertools import chain
from pathlib import Path, PurePath
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import click

from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.options import Duration
from node.client.output import json_option, row_of, show_json, show_table, warn
from node.features.operations.dns import powerdns
from node.features.operations.dns.powerdns import Address, Network
from node.features.operations.regions.api import RegionStatus, list_regions
from node.features.placement.replication.api import get_cluster_replication
from node.schemas.api import ApiRequest

_PORT = click.IntRange(1, 65535)


def _region_option(
    flag: str, name: str, parse: Callable[[str], object], kind: str, text: str
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    def convert(value: str) -> tuple[str, object]:
        region, separator, rest = value.partition("=")
        if not separator:
            raise ValueError(f"expected REGION={kind}, got {value!r}")
        return region, parse(rest)

    return click.option(flag, name, type=convert, multiple=True, metavar=f"REGION={kind}", help=f"{text} Repeatable.")


def _parse_nameserver(text: str) -> tuple[str, int]:
    parts = urlsplit(f"//{text}")
    return str(ip_address(parts.hostname or text)), parts.port or 53


class _Name(NamedTuple):
    """A host name, and the port or the whole URL if the user has given them."""

    host: str
    port: int | None
    url: str | None


def _parse_name(text: str) -> _Name:
    is_url = "://" in text
    parts = urlsplit(text if is_url else f"//{text}")
    if not parts.hostname:
        raise ValueError(f"expected a name such as registry.example.com or registry.example.com:8443, got {text!r}")
    return _Name(parts.hostname, parts.port, text if is_url else None)


_subnet_option = _region_option("--subnet", "subnets", ip_network, "CIDR", "A subnet of the region's clients.")
_url_option = click.option(
    "--url", metavar="URL", help="The URL that clients use, if its scheme or port differs from the members'."
)


@click.group("dns")
def dns() -> None:
    """Send clients to the nearest healthy region with one DNS name."""


@dns.command("generate")
@click.argument("name")
@click.option(
    "--output-dir", "output", type=click.Path(path_type=Path, file_okay=False), required=True, help="Where to write."
)
@click.option("--ns", metavar="HOST", multiple=True, required=True, help="A name server of the zone. Repeatable.")
@_subnet_option
@_region_option("--address", "addresses", ip_address, "IP", "A public address, which replaces those of the members.")
@_url_option
@click.option(
    "--ttl",
    type=Duration("1s", "1h", whole=True),
    default=f"{powerdns.DEFAULT_TTL_SECONDS}s",
    show_default=True,
    help="How long an answer is valid.",
)
@click.option(
    "--interval",
    type=Duration("1s", "1m", whole=True),
    default=f"{powerdns.DEFAULT_INTERVAL_SECONDS}s",
    show_default=True,
    help="The time between checks.",
)
@click.option(
    "--listen", type=ip_address, metavar="IP", multiple=True, help="Where PowerDNS listens. The default is everywhere."
)
@click.option("--listen-port", type=_PORT, default=53, show_default=True, help="The port of PowerDNS.")
@click.option("--install-dir", default="/etc/powerdns", show_default=True, help="Where PowerDNS will find the files.")
@pass_client
def generate(client: ApiClient, /, *, name: str, output: Path, **options: Any) -> None:
    """Write a PowerDNS configuration that resolves NAME to the nearest healthy region.

    A client gets its own region, or else the nearest one that passes /healthz. If none does, it gets the nearest one
    that passes /healthz?scope=local. The distances are the round-trip times that the cluster has measured.

    \b
    Example:
      meridian region dns generate registry.example.com --output-dir pdns --ns ns1.example.com \\
        --subnet eu=10.1.0.0/16 --subnet us=10.2.0.0/16
    """
    regions = _regions(client, [*options["subnets"], *options["addresses"]])
    scheme, port = _scheme_and_port(regions, options["url"])
    zone = powerdns.Zone(
        name=name.lower().removesuffix("."),
        nameservers=[host.lower().removesuffix(".") for host in options["ns"]],
        scheme=scheme,
        port=port,
        addresses={region: _addresses(status, options["addresses"]) for region, status in regions.items()},
        subnets={subnet: region for region, subnet in options["subnets"]},
        round_trips=_round_trips(client),
        ttl_seconds=options["ttl"],
    )
    if conflicts := [subnet for region, subnet in options["subnets"] if zone.subnets[subnet] != region]:
        raise click.UsageError(f"the subnet {conflicts[0]} is given for two regions")

    try:
        files = powerdns.generate(
            zone,
            directory=PurePath(options["install_dir"]),
            listen=options["listen"] or [ip_address("0.0.0.0"), ip_address("::")],  # noqa: S104
            port=options["listen_port"],
            interval_seconds=options["interval"],
        )
    except ValueError as error:
        raise click.UsageError(str(error)) from error

    output.mkdir(parents=True, exist_ok=True)
    for file, text in files.items():
        (output / file).write_text(text)

    for region, addresses in zone.addresses.items():
        own, *others = zone.order(region)
        click.echo(f"{own} ({', '.join(map(str, addresses))}) fails over to: {', '.join(others) or 'no other region'}")
        if unknown := [other for other in others if (region, other) not in zone.round_trips]:
            warn(f"{region} has no round-trip time to {', '.join(unknown)}, so its order may be wrong")
    click.echo(f"wrote {', '.join(files)} to {output}")


@dns.command("check")
@click.argument("name", type=_parse_name)
@click.option("--nameserver", type=_parse_nameserver, metavar="IP[:PORT]", help="Ask this server, not the system's.")
@_subnet_option
@_url_option
@pass_client
@json_option
def check(
    client: ApiClient, /, *, name: _Name, subnets: Sequence[tuple[str, Network]], as_json: bool, **options: Any
) -> None:
    """Resolve NAME, and check that each answer leads to a healthy region of this cluster.

    NAME can end with the port that clients use, which is by default that of the members. The name is also resolved for
    each subnet, which must get its own region if that is healthy. Many resolvers drop the client subnet from a query,
    so give an authoritative --nameserver. Exits with code 1 if there is a problem.

    \b
    Example:
      meridian region dns check registry.example.com --nameserver 192.0.2.53 --subnet us=10.2.0.0/16
    """
    from node.features.operations.dns.check import Checker

    regions = _regions(client, subnets)
    scheme, port = _scheme_and_port(regions, options["url"] or name.url, name.port)
    tls = client.context_with_system_cas()
    checker = Checker(name.host.removesuffix("."), scheme, port, tls, regions, options["nameserver"])
    answers = checker.check()
    for region, subnet in subnets:
        answers += checker.check(subnet, region)

    is_ok = not any(answer.problem for answer in answers)
    if as_json:
        show_json({"name": name.host, "ok": is_ok, "answers": answers})
    else:
        show_table(["subnet", "address", "ttl seconds", "region", "problem"], [row_of(answer) for answer in answers])
    click.get_current_context().exit(0 if is_ok else 1)


def _regions(client: ApiClient, named: Iterable[tuple[str, object]]) -> dict[str, RegionStatus]:
    """Return the regions that have members, by name. The regions that the options name must be among them."""
    client.timeout = SLOW_TIMEOUT_SECONDS
    statuses = sorted(client.call(list_regions, ApiRequest()).regions, key=lambda status: status.region)
    regions = {status.region: status for status in statuses if status.region and status.members}
    if unknown := {region for region, _ in named} - regions.keys():
        raise click.UsageError(f"no region {min(unknown)!r}: expected one of {', '.join(regions)}")
    return regions


def _scheme_and_port(regions: Mapping[str, RegionStatus], url: str | None, port: int | None = None) -> tuple[str, int]:
    members = chain.from_iterable(status.members for status in regions.values())
    urls = [url] if url else [member.url for member in members]
    found = set()
    try:
        for parts in map(urlsplit, urls):
            default_port = 80 if parts.scheme == "http" else 443
            found.add((parts.scheme, port or parts.port or default_port))
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="'--url'") from error
    if len(found) != 1:
        raise click.UsageError("the members differ in their scheme or port; give the URL that clients use with --url")

    scheme, found_port = found.pop()
    if scheme not in {"http", "https"}:
        raise click.BadParameter("expected an http or https URL", param_hint="'--url'")
    return scheme, found_port


def _addresses(region: RegionStatus, public: Iterable[tuple[str, Address]]) -> list[Address]:
    """Return the region's public addresses, or else those to which its members' hosts resolve now."""
    addresses = {address for name, address in public if name == region.region}
    if not addresses:
        for member in region.members:
            addresses |= _resolve(member.url)
    return sorted(addresses, key=str)


def _resolve(url: str) -> set[Address]:
    try:
        results = socket.getaddrinfo(urlsplit(url).hostname, None)
    except OSError as error:
        raise click.ClickException(f"cannot resolve {url}: {error}; give --address instead") from error
    return {ip_address(socket_address[0]) for *_, socket_address in results}


def _round_trips(client: ApiClient) -> dict[tuple[str, str], float]:
    """Return the shortest round-trip time that has been measured between each pair of regions, in either direction."""
    shortest: dict[tuple[str, str], float] = {}
    for member in client.call(get_cluster_replication, ApiRequest()).members:
        peers = member.replication.members if member.replication else ()
        for peer in peers:
            if peer.round_trip_seconds is None:
                continue
            seconds = peer.network_round_trip_seconds or peer.round_trip_seconds
            for pair in ((member.region, peer.region), (peer.region, member.region)):
                shortest[pair] = min(seconds, shortest.get(pair, seconds))
    return shortest
