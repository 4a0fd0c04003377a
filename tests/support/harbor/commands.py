"""A fixture and helpers for tests that run `meridian image import --from harbor`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from node.features.external.client import copy
from tests.support.harbor.server import PASSWORD, USERNAME, FakeHarbor, fake_harbor
from tests.support.management import Json
from tests.support.terminal import Terminal


@pytest.fixture
async def harbor(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FakeHarbor]:
    await terminal.log_in(await terminal.node.robot("importer", "admin"))
    monkeypatch.setenv("MERIDIAN_SOURCE_PASSWORD", PASSWORD)
    monkeypatch.setattr(copy, "MAX_BACKOFF_SECONDS", 0.001)
    async with fake_harbor() as running:
        yield running


def command(harbor: FakeHarbor, options: str = "") -> str:
    return f"image import {harbor.url} --from harbor --source-username {USERNAME} {options}"


def written(report: Json) -> dict[str, Any]:
    """Return the specs in the file, by KIND/PROJECT/NAME or KIND/NAME."""
    documents = yaml.safe_load_all(Path(report["harbor"]["resources_file"]).read_text())
    return {
        f"{one['kind']}/{one.get('project', '')}/{one['name']}".replace("//", "/"): one["spec"] for one in documents
    }


def omitted(report: Json) -> str:
    return "\n".join(": ".join(omission.values()) for omission in report["harbor"]["not_converted"])
