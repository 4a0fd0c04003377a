"""Generates the files of PowerDNS. `tests/e2e/cli/test_dns.py` gives them to a real server."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address, ip_network
from pathlib import PurePath
from typing import Any

import pytest

from node.features.operations.dns import powerdns

ZONE = powerdns.Zone(
    name="registry.example.test",
    nameservers=["ns.example.test"],
    scheme="https",
    port=443,
    addresses={"eu": [ip_address("192.0.2.1")], "us": [ip_address("192.0.2.2")], "ap": [ip_address("2001:db8::3")]},
    subnets={ip_network("10.0.0.0/8"): "eu", ip_network("10.2.0.0/16"): "us"},
    round_trips={("eu", "us"): 0.22, ("eu", "ap"): 0.08, ("us", "ap"): 0.15},
    ttl_seconds=10,
)


def generate(zone: powerdns.Zone) -> dict[str, str]:
    listen = [ip_address("127.0.0.1")]
    return powerdns.generate(zone, directory=PurePath("/etc/powerdns"), listen=listen, port=53, interval_seconds=2)


def test_clients_prefer_their_own_region_and_then_the_nearest_one() -> None:
    assert ZONE.order("eu") == ["eu", "ap", "us"]
    assert ZONE.order("us") == ["us", "ap", "eu"]  # The distance to eu is unknown.


def test_zone_has_every_address_and_checks_the_longest_prefix_first() -> None:
    files = generate(ZONE)
    assert 'file "/etc/powerdns/meridian.zone"' in files["named.conf"]

    records = files["meridian.zone"]
    for address in ZONE.all_addresses:
        assert str(address) in records
    assert records.index("10.2.0.0/16") < records.index("10.0.0.0/8")


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"nameservers": ["ns'); os.exit() --.test"]}, "invalid host name"),
        ({"nameservers": ["ns.example.test\n"]}, "invalid host name"),
        ({"addresses": {"eu": [ip_address("fe80::1%'..os.exit()..'")]}}, "invalid address"),
    ],
)
def test_values_cannot_inject_code(change: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        generate(replace(ZONE, **change))
