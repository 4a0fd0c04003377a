"""The choice of a proxy for a URL, and the form of its address."""

from __future__ import annotations

import pytest

from node import network
from node.config.loader import ConfigError, load
from node.config.outbound import OutboundConfig, hide_credentials, parse_proxy

PROXY = "http://proxy.example.com:3128"


@pytest.mark.parametrize(
    ("no_proxy", "url", "is_direct"),
    [
        ("", "https://example.com", False),
        ("*", "https://example.com", True),
        ("other.org, EXAMPLE.com", "https://example.com.", True),
        ("example.com", "https://a.b.example.com", True),
        ("example.com", "https://badexample.com", False),
        (".example.com", "https://example.com", False),
        (".example.com", "https://a.example.com", True),
        ("*.example.com", "https://a.example.com", True),
        ("example.com:443", "https://example.com", True),
        ("example.com:443", "http://example.com", False),
        ("10.0.0.0/8", "http://10.1.2.3:5000", True),
        ("10.0.0.0/8", "http://11.1.2.3", False),
        ("10.1.2.3:5000", "http://10.1.2.3:5001", False),
        ("2.3", "http://10.1.2.3", False),
        ("fd12::/16", "http://[fd12::1]", True),
        ("[fd12::1]:80", "http://[fd12:0::1]", True),
        ("fd12::1", "http://[fd12::1]:81", True),
        (",:80,.,/,[", "http://example.com", False),
        ("", "http://localhost:5000", True),
        ("", "http://127.8.0.1", True),
        ("", "http://[::1]", True),
        ("", "http://169.254.169.254", True),
        ("", "http://[::ffff:169.254.170.2]", True),
        ("", "http://[fd00:ec2::254]", True),
        ("", "http://metadata.google.internal.", True),
    ],
)
def test_no_proxy_follows_the_rules_of_go(
    monkeypatch: pytest.MonkeyPatch, no_proxy: str, url: str, is_direct: bool
) -> None:
    network.configure(OutboundConfig(proxy=PROXY))
    monkeypatch.setenv("no_proxy", no_proxy)
    assert network.proxy_for(url) == (None if is_direct else PROXY)


def test_upper_case_precedes_lower_case_and_the_setting_precedes_both(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("https_proxy", "lower:1")
    assert network.proxy_for("https://example.com") == "http://lower:1"
    assert network.proxy_for("http://example.com") is None

    monkeypatch.setenv("HTTPS_PROXY", "upper:1")
    monkeypatch.setenv("NO_PROXY", "a.org")
    assert network.proxy_for("https://example.com") == "http://upper:1"

    network.configure(OutboundConfig(proxy=PROXY, no_proxy=("b.org",)))
    assert [network.proxy_for(f"https://{name}.org") for name in "abc"] == [None, None, PROXY]


@pytest.mark.parametrize("password", ["p@s/s#:", "p%40s%2Fs%23%3A"])
def test_a_password_may_be_encoded_or_not(password: str) -> None:
    assert parse_proxy(f"https://me:{password}@Proxy/") == "https://me:p%40s%2Fs%23%3A@proxy:443"
    assert hide_credentials(f"https://me:{password}@proxy") == "https://***@proxy"


@pytest.mark.parametrize(
    "text", ["socks5://me:hunter2@proxy", "http://me:hunter2", "me:hunter2@proxy:99999", "http://"]
)
def test_an_invalid_proxy_is_reported_without_its_password(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    with pytest.raises(ConfigError, match=r"\[outbound\] proxy: expected the URL") as setting:
        load(None, {"MERIDIAN_OUTBOUND_PROXY": text})
    monkeypatch.setenv("http_proxy", text)
    with pytest.raises(ConfigError, match="http_proxy: expected the URL") as variable:
        network.proxy_for("http://example.com")
    assert "hunter2" not in f"{setting.value} {variable.value}"
    assert network.proxy_for("http://localhost") is None
