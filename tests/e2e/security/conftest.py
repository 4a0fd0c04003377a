"""The cluster that the tests of a file share."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.regions import IsolatedRegions, isolated_regions


@pytest.fixture(scope="module")
def regions(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IsolatedRegions]:
    """Three regions. A test that stops a member starts it again."""
    with isolated_regions(tmp_path_factory.mktemp("regions")) as running:
        yield running
        assert not any(node.errors_logged() for node in running.nodes), running.cluster.log_tails()
