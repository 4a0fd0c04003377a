"""Distributes test files to the workers of xdist, and keeps the files that share a cluster together."""

from __future__ import annotations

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


def group_of(test_id: str) -> str:
    """Name the group of tests that one worker runs in sequence."""
    return "shared cluster" if test_id.startswith(SHARED_CLUSTER_PATHS) else test_id.partition("::")[0]


class GroupScheduling(LoadFileScheduling):  # type: ignore[misc]
    def _split_scope(self, nodeid: str) -> str:
        return group_of(nodeid)


def move_long_groups_first(items: list[pytest.Item]) -> None:
    """Keep a run from ending with one busy worker. A raised timeout predicts a long test."""
    timeouts: dict[str, float] = {}
    for item in items:
        group = group_of(item.nodeid)
        marker = item.get_closest_marker("timeout")
        seconds = marker.args[0] if marker else 0
        timeouts[group] = max(timeouts.get(group, 0), seconds)

    items.sort(key=lambda item: (-timeouts[group_of(item.nodeid)], group_of(item.nodeid)))
