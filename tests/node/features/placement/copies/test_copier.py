"""The copier counts the blobs that it could not copy in time."""

from __future__ import annotations

import math
from unittest.mock import AsyncMock

import pytest
from prometheus_client import REGISTRY

from consensus.model.names import Digest
from node.features.placement.copies import copier
from node.features.placement.copies.plan import Blob, CopyRule, Holder, Layout


async def test_only_a_blob_that_needs_a_copy_counts_as_timed_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copier, "GIVE_UP_SECONDS", -1.0)
    digest, stores = Digest.parse("sha256:" + "0" * 64), frozenset({"a"})
    blobs = [Blob(1, digest, 1, stores, ("team/app",)), Blob(2, digest, 1, stores, ("scratch/app",))]
    holders = (Holder("eu-1", "eu", "a"), Holder("us-1", "us", "b"))
    before = REGISTRY.get_sample_value("meridian_copy_timeouts_total") or 0
    subject = copier.Copier(AsyncMock(read=AsyncMock(return_value=blobs)))
    subject.add([1, 2])
    await subject.step(Layout(holders, rules=(CopyRule(repositories=("scratch/**",), copies=1),)))
    assert REGISTRY.get_sample_value("meridian_copy_timeouts_total") == before + 1


def test_flood_of_one_project_neither_displaces_nor_delays_the_copy_of_another() -> None:
    subject = copier.Copier(AsyncMock())
    subject.add_changed(dict.fromkeys(range(1000), "flood"), max_pending=1000)
    subject.add_changed({5000: "quiet"}, max_pending=1000)
    assert (len(subject.pending), subject.has_skipped, subject.older_blobs) == (1000, True, 0)
    assert 5000 in subject._take_due(math.inf)
