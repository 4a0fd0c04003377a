"""The memory limit of a container limits the number of scans."""

from pathlib import Path

import pytest

from node.features.security.scanning.worker import container_memory_bytes, scan_slots

GIB = 1024**3


@pytest.mark.parametrize(("limit", "slots"), [("max", 16), (2**63, 16), (16 * GIB, 5), (8 * GIB, 1), (GIB, 1)])
def test_slots_on_a_large_host(tmp_path: Path, limit: str | int, slots: int) -> None:
    file = tmp_path / "memory.max"
    file.write_text(f"{limit}\n")
    assert scan_slots(64, container_memory_bytes([tmp_path / "absent", file])) == slots
