"""The fixture shared by the tests of tag rules and quotas."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.management import ManagedNode, managed_node


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[ManagedNode]:
    async with managed_node(tmp_path) as running:
        yield running
