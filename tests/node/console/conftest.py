"""The fixtures of the console's tests."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.access import SecuredNode
from tests.support.console.client import Browser, console_node


@pytest.fixture
async def secured(data_dir: Path, cheap_passwords: None) -> AsyncIterator[SecuredNode]:
    """A node whose configuration also has auth.mode "rbac", because the console reads that."""
    async with console_node(data_dir) as node:
        yield node


@pytest.fixture
async def admin(secured: SecuredNode) -> Browser:
    """The browser of the administrator `root`."""
    return await Browser(secured).log_in(await secured.user("root", "admin"))
