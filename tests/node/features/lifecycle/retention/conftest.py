"""The fixture of the retention tests."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from node.features.identity.pulls import file as pulls_file
from tests.support.lifecycle.retention import Repo
from tests.support.management import managed_node


@pytest.fixture
async def repo(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Repo]:
    """Yield the repository team/app of a new node."""
    monkeypatch.setattr(pulls_file, "FLUSH_SECONDS", 0.001)
    async with managed_node(tmp_path) as api:
        yield Repo(api)
