"""A fixture and helpers for tests that run `meridian image import --from harbor`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from node.features.external.client import copy
from node.features.external.imports.harbor import pulls
from node.features.external.imports.harbor.draft import owner_for
from tests.support.harbor.server import PASSWORD, USERNAME, FakeHarbor, fake_harbor
from tests.support.management import Json
from tests.support.terminal import Terminal


@pytest.fixture
async def harbor(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FakeHarbor]:
    await terminal.log_in(await terminal.node.robot("importer", "admin"))
    monkeypatch.setenv("MERIDIAN_SOURCE_PASSWORD", PASSWORD)
    monkeypatch.setattr(copy, "MAX_BACKOFF_SECONDS", 0.001)
    monkeypatch.setattr(pulls, "FLUSH_SECONDS", 0)
    async with fake_harbor() as running:
        yield running


def command(harbor: FakeHarbor, options: str) -> str:
    return f"image import {harbor.url} --from harbor --source-username {USERNAME} {options}"


async def step(terminal: Terminal, harbor: FakeHarbor, names: str, options: str = "", code: int = 0) -> Json:
    """Run the steps, whose names are separated by spaces. The last one gets the options, and returns its report."""
    *earlier, last = names.split()
    for name in earlier:
        await terminal.run(command(harbor, f"--step {name}"))
    report: Json = await terminal.json(command(harbor, f"--step {last} {options}"), code=code)
    return report


async def imported(terminal: Terminal, harbor: FakeHarbor) -> dict[str, Any]:
    """Return the specs of the import's resources in Meridian, by KIND/PROJECT/NAME or KIND/NAME."""
    specs = {}
    for document in await terminal.node.admin.items("/resources"):
        if document.get("owner") == owner_for(harbor.url):
            name = "/".join(filter(None, (document["kind"], document.get("project"), document["name"])))
            specs[name] = document["spec"]
    return specs


def lines(report: Json, *sections: str) -> str:
    """Return the remarks in some sections of a report, one on each line."""
    return "\n".join(": ".join(filter(None, remark.values())) for section in sections for remark in report[section])


def differences(report: Json) -> dict[str, list[str]]:
    """Return the names in a report's comparison by their states, without the states that no name has."""
    found: dict[str, list[str]] = {}
    for project in report["comparison"]:
        for state, names in project.items():
            if isinstance(names, list) and names:
                found[state] = sorted([*found.get(state, ()), *names])
    return found
