"""Tests the reservation of loopback ports."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from chaos.harness.ports import _reserve, free_addresses, free_base_port, free_ports

pytestmark = pytest.mark.e2e

RESERVE = "import sys; from chaos.harness.ports import _reserve; _reserve([0], [int(sys.argv[1])])"


def test_reserved_ports_are_distinct_and_below_ephemeral_range() -> None:
    first_ephemeral_port = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    ports = free_ports(20)
    assert len(set(ports)) == 20
    assert max(ports) < first_ephemeral_port
    assert free_base_port() + 307 < first_ephemeral_port


def test_reserved_ports_cannot_be_reserved_again_by_any_process() -> None:
    for port in (free_base_port() + 1, *free_ports(2), int(free_addresses(1)[0].rpartition(":")[2])):
        result = subprocess.run(
            [sys.executable, "-c", RESERVE, str(port)], capture_output=True, timeout=30, check=False
        )
        assert b"no free ports" in result.stderr
        with pytest.raises(RuntimeError, match="no free ports"):
            _reserve([0], [port])
