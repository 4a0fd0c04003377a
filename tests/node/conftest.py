"""Fixtures that give each test its own in-process node or cluster.

Only the blob stores are shared between tests, because syncing a new store's directories to disk takes a second. Sharing
is safe because a blob left by another test does not belong to any repository.
"""

from __future__ import annotations

import functools
import math
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from argon2 import PasswordHasher
from starlette import routing

from consensus.model import parts
from node.storage.filesystem import FilesystemStore
from replication.fetch import scheduler, transfer
from replication.peers import client
from tests.support.access import SecuredNode, secured_node
from tests.support.gateway.cluster import InProcessCluster
from tests.support.gateway.node import STORE_ID, InProcessNode, in_process_node
from tests.support.membership.member_certificates import CertificateAuthority


@pytest.fixture(scope="session", autouse=True)
def shared_routes() -> Iterator[None]:
    """Compile the pattern of each route only once, although every test creates its own application."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(routing, "compile_path", functools.cache(routing.compile_path))
        yield


@pytest.fixture(autouse=True)
def complete_first_render(monkeypatch: pytest.MonkeyPatch) -> None:
    """Wait for every call of a page, so that its content does not depend on the speed of this machine."""
    monkeypatch.setattr("node.console.view.FIRST_RENDER_SECONDS", None)


@pytest.fixture(scope="session")
def shared_blobs_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a blob store that all tests share."""
    directory = tmp_path_factory.mktemp("store") / "blobs"
    FilesystemStore.at(directory, store_id=STORE_ID, min_free_bytes=0).close()
    return directory


@pytest.fixture
def data_dir(shared_blobs_dir: Path, tmp_path: Path) -> Path:
    """A private data directory whose `blobs` subdirectory links to the shared blob store."""
    directory = tmp_path / "data"
    (directory / "state").mkdir(parents=True)
    (directory / "blobs").symlink_to(shared_blobs_dir)
    return directory


@pytest.fixture
async def node(data_dir: Path) -> AsyncIterator[InProcessNode]:
    """An in-process node with the default configuration."""
    async with in_process_node(data_dir) as node:
        yield node


@pytest.fixture
def cheap_passwords(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hash passwords with the least effort that Argon2 allows."""
    monkeypatch.setattr("node.auth.credentials._hasher", lambda: PasswordHasher(1, 8, 1))


@pytest.fixture
def quick_usage_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the pauses of about a second in a usage report, for tests that call every page or operation."""
    monkeypatch.setattr("node.features.identity.pulls.file.FLUSH_SECONDS", 0.01)
    monkeypatch.setattr("node.features.lifecycle.usage.sending.FLUSH_INTERVAL_MS", 0)


@pytest.fixture
def quick_purges(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the second for which a purge waits for concurrent pushes. File times still advance meanwhile."""
    monkeypatch.setattr("node.storage.filesystem.ERASE_DELAY_SECONDS", 0.02)


@pytest.fixture
async def secured(data_dir: Path, cheap_passwords: None) -> AsyncIterator[SecuredNode]:
    """An in-process node with authentication, and without any account."""
    async with secured_node(data_dir) as node:
        yield node


@pytest.fixture(scope="session")
def shared_stores(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory for the identities and blob stores of cluster members, which all tests share."""
    return tmp_path_factory.mktemp("stores")


@pytest.fixture
def cluster(shared_stores: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[InProcessCluster]:
    """An in-process cluster that has no members yet. It has no proxies, so the kernel measures its distances."""
    monkeypatch.setattr(client, "PROXIED_SECONDS", math.inf)
    cluster = InProcessCluster(tmp_path / "nodes", CertificateAuthority(tmp_path / "ca"), shared_stores)
    yield cluster
    for endpoint in cluster.endpoints.values():
        endpoint.listener.close()


@pytest.fixture
def fetch_whole_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """Request each piece in one range request, as from a nearby peer, however busy this machine is."""
    monkeypatch.setattr(transfer, "SPAN_BYTES", parts.PART_BYTES)


@pytest.fixture
def fetch_in_spans(monkeypatch: pytest.MonkeyPatch) -> None:
    """Request each piece in several smaller ranges, as from a distant peer."""
    monkeypatch.setattr(scheduler, "NEAR_SECONDS", 0.0)
