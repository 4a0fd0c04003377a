"""Tests for reading the client's address, scheme and host from the headers of trusted proxies."""

from __future__ import annotations

from typing import Literal

import pytest

from node.config.schema import HttpConfig
from node.http.forwarded import MAX_HOPS, Forwarded, TrustedProxies

TRUSTED = ("10.0.0.0/8", "fd00::/8", "192.0.2.200")
CLIENT = "192.0.2.1"


def resolve(*lines: str, family: Literal["x-forwarded", "forwarded"] = "x-forwarded") -> Forwarded:
    headers = [(name.encode(), value.encode("latin-1")) for name, value in (line.split(": ", 1) for line in lines)]
    return TrustedProxies(HttpConfig(trusted_proxies=TRUSTED, forwarded_headers=family)).resolve(headers)


def test_only_listed_addresses_and_networks_are_trusted() -> None:
    proxies = TrustedProxies(HttpConfig(trusted_proxies=TRUSTED))
    assert all(map(proxies.includes, ["10.1.2.3", "::ffff:10.1.2.3", "fd00::1%eth0", "192.0.2.200"]))
    assert not any(map(proxies.includes, ["11.0.0.1", "::10.1.2.3", "fe00::1", CLIENT, "127.0.0.1", "", "unknown"]))
    assert not TrustedProxies(HttpConfig()).includes("127.0.0.1")


@pytest.mark.parametrize(
    ("chain", "address"),
    [
        ([CLIENT], CLIENT),
        ([f"{CLIENT}:4711"], CLIENT),
        ([f"::ffff:{CLIENT}"], CLIENT),
        (["2001:db8::1"], "2001:db8::1"),  # Regression test: the first group was taken for an IPv4 address.
        (["[2001:DB8:0::1]"], "2001:db8::1"),
        (["[2001:db8::1]:_port"], "2001:db8::1"),
        ([CLIENT, "10.0.0.1", "fd00::1"], CLIENT),
        (["6.6.6.6", CLIENT], CLIENT),
        (["6.6.6.6", "10.0.0.2", CLIENT, "10.0.0.1"], CLIENT),
        (["10.0.0.2", "10.0.0.1"], "10.0.0.2"),
        (["6.6.6.6", "unknown", "10.0.0.1"], "10.0.0.1"),
        (["6.6.6.6", *["10.0.0.1"] * MAX_HOPS], "10.0.0.1"),
        ([*["6.6.6.6"] * 3000, CLIENT], CLIENT),
        *((["6.6.6.6", text], "") for text in ("_hidden", "example.com", "1.2.3", "[", "\xff\0", "1" * 30_000)),
    ],
    ids=lambda value: ascii(value)[:50],
)
def test_client_is_the_last_address_that_is_not_a_trusted_proxy(chain: list[str], address: str) -> None:
    assert resolve("x-forwarded-for: " + ", ".join(chain)).address == address
    assert resolve(*(f"x-forwarded-for: {node}" for node in chain)).address == address
    elements = [f'For="{node}"' for node in chain]
    assert resolve("forwarded: " + ",".join(elements), family="forwarded").address == address
    assert resolve(*(f"forwarded: {element}" for element in elements), family="forwarded").address == address


def test_other_family_of_headers_is_ignored() -> None:
    assert resolve("forwarded: for=6.6.6.6;proto=https;host=evil", "x-real-ip: 6.6.6.6") == Forwarded()
    assert resolve("x-forwarded-for: 6.6.6.6", "x-forwarded-proto: https", family="forwarded") == Forwarded()


@pytest.mark.parametrize(
    "value",
    [
        f'for="6.6.6.6, for={CLIENT}',
        f'for=6.6.6.6;x="\\, for="{CLIENT}"',
        f'for={CLIENT};host="a;for=6.6.6.6"',
        f'for={CLIENT};host="a,for=6.6.6.6"',
        f'host="a;for=6.6.6.6;\\\\";for={CLIENT}',
        f'for={CLIENT};host="a\\",for=6.6.6.6;b=\\""',
        f'for={CLIENT};host="{";" * 100}"',
        '\\"' * 15_000 + f", for={CLIENT}",
    ],
    ids=lambda value: value[:50],
)
def test_quotes_do_not_let_a_client_choose_its_address(value: str) -> None:
    """Regression test: separators in a Host header that the proxy had quoted were taken for the proxy's own."""
    assert resolve(f"forwarded: {value}", family="forwarded").address == CLIENT


def test_scheme_and_host_come_from_the_outermost_trusted_proxy() -> None:
    elements = f"for=6.6.6.6;proto=http;host=evil, for={CLIENT};proto=HTTPS;host=outer, for=10.0.0.1;proto=http;host=in"
    assert resolve(f"forwarded: {elements}", family="forwarded") == Forwarded(CLIENT, "https", "outer")
    chain = f"x-forwarded-for: 6.6.6.6, {CLIENT}, 10.0.0.1"
    appended = ("x-forwarded-proto: http, https, http", "x-forwarded-host: evil, outer, inner")
    assert resolve(chain, *appended) == Forwarded(CLIENT, "https", "outer")
    assert resolve(chain, "x-forwarded-proto: https", "x-forwarded-port: 1") == Forwarded(CLIENT, "https", port="1")
    assert resolve("x-forwarded-proto: https") == Forwarded(scheme="https")
    assert resolve("x-forwarded-proto: javascript") == Forwarded()


@pytest.mark.parametrize(
    ("host", "port", "authority"),
    [
        ("", "", "header"),
        ("", "8443", "header:8443"),
        ("a", "443", "a"),
        ("a:1", "2", "a:1"),
        ("[::1]", "2", "[::1]:2"),
        ("[::1]:1", "2", "[::1]:1"),
        ("a", "1/x", "a"),
    ],
)
def test_port_is_added_to_a_host_that_needs_it(host: str, port: str, authority: str) -> None:
    assert Forwarded(host=host, port=port).authority("header") == authority
