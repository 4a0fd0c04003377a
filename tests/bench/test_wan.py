"""Tests for the latency bounds and the results section of `bench.cluster.wan`."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from bench.cluster.wan import (
    LeaderStability,
    MetadataWriter,
    WriteLatency,
    WriteThroughput,
    format_section,
    latency_lower_bound,
)
from consensus.errors import LogBusy, LogUnavailable
from consensus.state.commands.base import ResultStatus
from node.metadata.rpc import MetadataClient


@pytest.mark.parametrize(
    ("region", "leader", "seconds"),
    [
        ("eu", "eu", 0.3),
        ("us", "eu", 0.38),
        ("ap", "eu", 0.38),
        ("eu", "us", 0.31),
        ("us", "us", 0.23),
        ("ap", "us", 0.31),
        ("eu", "ap", 0.52),
        ("us", "ap", 0.52),
        ("ap", "ap", 0.37),
    ],
)
def test_lower_bound_includes_the_wait_for_the_other_lease_holders(region: str, leader: str, seconds: float) -> None:
    assert latency_lower_bound(region, leader) == pytest.approx(seconds)


def test_section_shows_latency_throughput_and_stability() -> None:
    text = format_section(
        [WriteLatency("us", "eu", (0.3, 0.4, 0.325))],
        [WriteThroughput("us", "at the leader", 2100.4, 0.4, 0.9)],
        [LeaderStability("idle", 600, 3, 3, 0)],
    )
    assert "| us | eu | 325 | 310 | **1.05** | 1.2 |" in text
    assert "| at the leader (us) | **2,100** | 400 | 900 | 2,000 |" in text
    assert "| idle | 10 | 0 | **0** | 0 |" in text


async def test_write_is_repeated_while_the_leader_changes_or_the_log_is_busy() -> None:
    client = AsyncMock(MetadataClient)
    client.propose.side_effect = [LogUnavailable("transfer"), LogBusy("busy"), Mock(status=ResultStatus.DONE)]
    await MetadataWriter(client, 1).write()
    assert client.propose.await_count == 3
