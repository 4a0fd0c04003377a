"""An in-process node that may connect to the loopback interface, and a receiver there."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from node.features.lifecycle.webhooks import controller
from tests.support.lifecycle.receiver import WebhookReceiver, running_receiver
from tests.support.management import ManagedNode, managed_node


@pytest.fixture
async def api(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ManagedNode]:
    for name in ("MIN_BACKOFF_SECONDS", "SAVE_SECONDS"):
        monkeypatch.setattr(controller, name, 0.01)
    outbound = {"allowed_networks": ["127.0.0.1/32"], "allowed_networks_for_projects": ["127.0.0.1/32"]}
    async with managed_node(data_dir, outbound=outbound) as node:
        yield node


@pytest.fixture
def receiver() -> Iterator[WebhookReceiver]:
    with running_receiver() as server:
        yield server
