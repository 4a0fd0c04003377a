"""Tests the parsing and validation of topology files."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.lab.errors import TopologyError
from chaos.lab.topology import LinkChange, LinkSettings, load_topology, parse_topology

pytestmark = pytest.mark.e2e

TWO_REGIONS = 'regions = ["eu", "us"]\n'


def test_default_topology_has_documented_settings() -> None:
    topology = load_topology()
    assert topology.regions == ("eu", "us", "ap")
    assert [topology.round_trip_ms(*pair) for pair in (("eu", "us"), ("us", "ap"), ("eu", "ap"))] == [80, 150, 220]
    assert {link.rate_mbit for link in topology.links.values()} == {200}
    assert {(link.jitter_ms, link.loss, link.cut) for link in topology.links.values()} == {(0, 0, False)}
    assert set(topology.congestion_control.values()) == {"cubic"}
    assert topology.links["eu", "us"].queue_bytes == 2_500_000


def test_later_link_sections_override_earlier_ones_and_defaults() -> None:
    topology = parse_topology(
        f"""{TWO_REGIONS}
        [default]
        rate_mbit = 50
        jitter_ms = 2
        [[links]]
        between = ["eu", "us"]
        round_trip_ms = 30
        queue_bytes = 100_000
        [[links]]
        from = "us"
        to = "eu"
        delay_ms = 45
        loss = 0.01
        queue_ms = 10
        """
    )
    assert topology.links["eu", "us"] == LinkSettings(15, 2, 0, 50, queue_limit_bytes=100_000)
    assert topology.links["us", "eu"] == LinkSettings(45, 2, 0.01, 50, 10)
    assert topology.links["us", "eu"].queue_bytes == 62_500
    assert topology.round_trip_ms("eu", "us") == 60


def test_congestion_control_is_set_globally_or_per_region() -> None:
    assert parse_topology(f'{TWO_REGIONS}congestion_control = "bbr"').congestion_control == {"eu": "bbr", "us": "bbr"}
    assert parse_topology(f'{TWO_REGIONS}congestion_control = {{us = "bbr"}}').congestion_control == {
        "eu": "cubic",
        "us": "bbr",
    }


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "missing required field `regions`"),
        ("regions = [", "Invalid"),
        ('regions = ["eu"]', "regions: expected 2 to 7, got 1"),
        ('regions = ["eu", "eu"]', "regions: a region is listed twice"),
        ('regions = ["eu", "U S"]', "regions: 'U S'"),
        (f"{TWO_REGIONS}[default]\ndistance = 3", "unknown field `distance` - at `$.default`"),
        (f"{TWO_REGIONS}[default]\nloss = 1.5", "<= 1.0 - at `$.default.loss`"),
        (f"{TWO_REGIONS}[default]\ndelay_ms = -1", ">= 0.0 - at `$.default.delay_ms`"),
        (f"{TWO_REGIONS}[default]\nrate_mbit = 0", "> 0.0 - at `$.default.rate_mbit`"),
        (f"{TWO_REGIONS}[default]\nqueue_bytes = 10", ">= 3000 - at `$.default.queue_bytes`"),
        (f"{TWO_REGIONS}[default]\ndelay_ms = 1\nround_trip_ms = 2", "default: set either round_trip_ms or delay_ms"),
        (f"{TWO_REGIONS}[default]\nqueue_ms = 1\nqueue_bytes = 9999", "default: set either queue_bytes or queue_ms"),
        (f"{TWO_REGIONS}[[links]]\nloss = 0", "links, number 1: expected either between"),
        (f'{TWO_REGIONS}[[links]]\nfrom = "eu"', "links, number 1: expected either between"),
        (f'{TWO_REGIONS}[[links]]\nbetween = ["eu", "mars"]', "links, number 1: eu to mars: expected two of eu, us"),
        (f'{TWO_REGIONS}[[links]]\nbetween = ["eu", "eu"]', "links, number 1: eu to eu: expected two of eu, us"),
        (
            f'{TWO_REGIONS}[[links]]\nfrom = "eu"\nto = "us"\nround_trip_ms = 3',
            "round_trip_ms applies to both directions",
        ),
        (f'{TWO_REGIONS}congestion_control = "tahoe"', "congestion_control"),
        (f'{TWO_REGIONS}congestion_control = {{mars = "bbr"}}', "congestion_control: mars: not listed in regions"),
    ],
)
def test_invalid_topology_is_rejected_with_reason(text: str, message: str) -> None:
    with pytest.raises(TopologyError) as raised:
        parse_topology(text)
    assert message in str(raised.value)


def test_load_error_names_file(tmp_path: Path) -> None:
    with pytest.raises(TopologyError, match="no-such-file"):
        load_topology(tmp_path / "no-such-file")
    (tmp_path / "bad.toml").write_text("regions = []")
    with pytest.raises(TopologyError, match=r"bad\.toml: regions: expected 2 to 7"):
        load_topology(tmp_path / "bad.toml")


def test_link_change_affects_only_given_fields() -> None:
    link = LinkSettings(40, 1, 0.1, 200, queue_limit_bytes=9000)
    assert link.with_change(LinkChange(loss=0.0)) == LinkSettings(40, 1, 0, 200, queue_limit_bytes=9000)
    assert link.with_change(LinkChange(queue_ms=20)).queue_bytes == 500_000
    assert link.with_change(LinkChange(cut=True)).cut
    assert LinkChange().is_empty
    assert not LinkChange(cut=False).is_empty
