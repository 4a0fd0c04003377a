"""The fixture of the tests of `node.registry.checks`."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.content_paths.site import Site, open_site
from tests.support.security.node import speed_up


@pytest.fixture
async def site(data_dir: Path, cheap_passwords: None, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    speed_up(monkeypatch)
    monkeypatch.setattr("node.features.external.mirrors.controller.REPORT_SECONDS", 0.01)
    async with open_site(data_dir) as running:
        yield running
