"""Tests for the latency bounds and the results section of `bench.cluster.wan`."""

from __future__ import annotations

import pytest

from bench.cluster.wan import LeaderStability, WriteLatency, WriteThroughput, format_section, latency_lower_bound


@pytest.mark.parametrize(
    ("region", "leader", "seconds"),
    [
        ("eu", "eu", 0.08),
        ("us", "eu", 0.16),
        ("ap", "eu", 0.3),
        ("eu", "us", 0.16),
        ("us", "us", 0.08),
        ("ap", "us", 0.23),
        ("eu", "ap", 0.37),
        ("us", "ap", 0.3),
        ("ap", "ap", 0.15),
    ],
)
def test_lower_bound_is_round_trips_to_leader_and_nearest_follower(region: str, leader: str, seconds: float) -> None:
    assert latency_lower_bound(region, leader) == pytest.approx(seconds)


def test_section_shows_latency_throughput_and_stability() -> None:
    text = format_section(
        [WriteLatency("us", "eu", (0.1, 0.2, 0.168))],
        [WriteThroughput("us", "at the leader", 2100.4, 0.4, 0.9)],
        [LeaderStability("idle", 600, 3, 3, 0)],
    )
    assert "| us | eu | 168 | 160 | **1.05** | 1.2 |" in text
    assert "| at the leader (us) | **2,100** | 400 | 900 | 2,000 |" in text
    assert "| idle | 10 | 0 | **0** | 0 |" in text
