"""Slow queries that start on stale state, in a region whose quorum returns before they end."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from consensus.model.names import RepositoryName, Tag
from node.errors import ManifestUnknown, StateUnconfirmed
from node.management import reads


@pytest.mark.parametrize("outcome", [None, ManifestUnknown(RepositoryName("app"), Tag("v2"))], ids=["none", "error"])
async def test_absence_in_stale_state_is_not_confirmed_later(monkeypatch: pytest.MonkeyPatch, outcome: object) -> None:
    monkeypatch.setattr(reads, "is_stale_request", lambda: True)
    services = Mock()
    services.this_member.read_local = AsyncMock(side_effect=[outcome])
    services.read = AsyncMock(side_effect=lambda query: query(Mock()))  # With a quorum, any result is returned.

    with pytest.raises(StateUnconfirmed, match="may exist in another"):
        await reads.read_in_background(services, Mock())
