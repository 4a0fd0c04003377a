"""Tests for the client process of the transfer benchmarks."""

from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

from bench.harness.servers import meridian
from bench.transfers.lab import RegionClientProcess


def test_client_process_pulls_what_it_has_pushed(tmp_path: Path) -> None:
    with meridian(tmp_path) as server:
        lab = Mock(command=lambda _, *command: ["env", f"REGISTRY={server.address}", *command])
        with closing(RegionClientProcess(lab, "eu")) as client:
            pushed = client.call("push", seed="v1", size_bytes=3_000_000)
            assert client.call("pull", seed="v1")["ended"] > pushed["acknowledged"]
            assert len(client.call("pull_concurrently", seed="v1", size_bytes=3_000_000, clients=2)["last_byte"]) == 2
