"""The memory limit of a container limits the number of scans."""

import pytest

from node.features.security.scanning.worker import scan_slots

GIB = 1024**3


@pytest.mark.parametrize(("limit", "slots"), [(None, 16), (2**63, 16), (16 * GIB, 5), (8 * GIB, 1), (GIB, 1)])
def test_slots_on_a_large_host(limit: int | None, slots: int) -> None:
    assert scan_slots(64, limit) == slots
