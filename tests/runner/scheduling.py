"""Distributes test files to the workers of xdist, and keeps the files that share a cluster together."""

from __future__ import annotations

from collections import Counter

import pytest
from xdist.scheduler import LoadFileScheduling

# The tests in these paths use only their own repositories, so tests/clients/conftest.py gives them one cluster.
SHARED_CLUSTER_PATHS = (
    "tests/clients/artifacts/test_helm.py",
    "tests/clients/artifacts/test_oras.py",
    "tests/clients/artifacts/test_python_oras.py",
    "tests/clients/engines/",
    "tests/clients/test_crane.py",
    "tests/clients/test_skopeo.py",
)


def shares_cluster(test_id: str) -> bool:
    return test_id.startswith(SHARED_CLUSTER_PATHS)


def group_of(test_id: str) -> str:
    """Name the group of tests that one worker runs in sequence."""
    return "shared cluster" if shares_cluster(test_id) else test_id.partition("::")[0]


class GroupScheduling(LoadFileScheduling):  # type: ignore[misc]
    def _split_scope(self, nodeid: str) -> str:
        return group_of(nodeid)


def move_long_groups_first(items: list[pytest.Item]) -> None:
    """Keep a run from ending with one busy worker. A raised timeout, and then the number of tests, predict the time."""
    counts = Counter(group_of(item.nodeid) for item in items)
    timeouts = dict.fromkeys(counts, 0.0)
    for item in items:
        group = group_of(item.nodeid)
        marker = item.get_closest_marker("timeout")
        if marker and marker.args:
            timeouts[group] = max(timeouts[group], marker.args[0])

    def rank(item: pytest.Item) -> tuple[bool, float, int, str]:
        group = group_of(item.nodeid)
        return not shares_cluster(item.nodeid), -timeouts[group], -counts[group], group

    items.sort(key=rank)
