"""Distributes test files to the workers of xdist, and keeps the files that share a cluster together."""

from __future__ import annotations

import zlib

import pytest
from xdist.scheduler import LoadFileScheduling

# The tests in these paths use only their own repositories, so tests/clients/conftest.py gives them one cluster.
SHARED_CLUSTER_PATHS = (
    "tests/clients/artifacts/test_helm.py",
    "tests/clients/artifacts/test_oras.py",
    "tests/clients/artifacts/test_python_oras.py",
    "tests/clients/engines/",
    "tests/clients/test_conformance.py",
    "tests/clients/test_crane.py",
    "tests/clients/test_skopeo.py",
)
LATEST_START_OF_LONG_GROUPS = 0.7  # As a fraction of all groups.


def group_of(test_id: str) -> str:
    """Name the group of tests that one worker runs in sequence."""
    return "shared cluster" if test_id.startswith(SHARED_CLUSTER_PATHS) else test_id.partition("::")[0]


class GroupScheduling(LoadFileScheduling):  # type: ignore[misc]
    def _split_scope(self, nodeid: str) -> str:
        return group_of(nodeid)


def interleave_groups(items: list[pytest.Item]) -> None:
    """Shuffle the groups, in the same way on every run.

    In alphabetical order, all workers would run clusters at the same time, and these would starve each other. A group
    with a `timeout` marker is expected to be long. It starts early, so that the run does not end with one busy worker.
    """
    long_groups = {group_of(item.nodeid) for item in items if item.get_closest_marker("timeout")}

    def position(item: pytest.Item) -> float:
        group = group_of(item.nodeid)
        fraction = zlib.crc32(group.encode()) / 2**32
        return fraction * LATEST_START_OF_LONG_GROUPS if group in long_groups else fraction

    items.sort(key=position)
