"""Support for tests of the outbound proxy."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from node import network
from node.config.outbound import OutboundConfig


@pytest.fixture
def direct_network(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Start a test without a proxy, and undo its calls of `network.configure`."""
    for name in ("HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.lower(), raising=False)
    network.configure(OutboundConfig())
    yield
    network.configure(OutboundConfig())
