"""Fixtures that apply to every multi-region test."""

from __future__ import annotations

from pathlib import Path

import pytest

from node.replicator import rpc
from replication.fetch import fetcher
from replication.peers import client


@pytest.fixture(autouse=True)
def empty_stores(shared_stores: Path) -> None:
    """Remove the blobs that earlier tests left in the shared stores.

    A node does not fetch a blob that it already has, so a leftover would make a test depend on the order of the run.
    For example, every test image has the same config blob.
    """
    for blob in shared_stores.glob("*/blobs/sha256/*/*"):
        blob.unlink()


@pytest.fixture(autouse=True)
def replication_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Adjust replication for nodes that share one process on a busy machine."""
    # TLS handshakes would otherwise take most of a test's time.
    monkeypatch.setattr(client, "WARM_CONNECTIONS", 1)
    # A failing fetch waits this long for gossip to name another source.
    monkeypatch.setattr(fetcher, "PROPAGATION_SECONDS", 0.2)
    # Tests wait until a node has no request in progress, and a long poll is one.
    monkeypatch.setattr("node.api.peer.app.LONG_POLL_SECONDS", 0.01)
    # A prefetch request is silently dropped if the replicator does not respond within this time.
    monkeypatch.setattr(rpc, "STATUS_TIMEOUT_SECONDS", 30.0)
