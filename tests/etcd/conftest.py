"""Fixtures that run a real etcd."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

import pytest

from chaos.harness.etcd import EtcdCluster
from consensus.etcd.client import EtcdAccess
from tests.support.consensus.etcd import CreateMembers, EtcdMembers, running_etcd


@pytest.fixture(scope="module")
def shared_etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    """An etcd of three members, which the tests of a module share. Each log in it has its own keys."""
    with running_etcd(tmp_path_factory.mktemp("etcd")) as etcd:
        yield etcd


@pytest.fixture
async def create() -> AsyncIterator[CreateMembers]:
    """A function that prepares a log in an etcd, with the other arguments of `EtcdMembers`. No member is started."""
    created: list[EtcdMembers] = []

    async def create(etcd: EtcdCluster | EtcdAccess, *arguments: str) -> EtcdMembers:
        access = etcd if isinstance(etcd, EtcdAccess) else EtcdAccess(tuple(etcd.endpoints))
        created.append(members := EtcdMembers(access, *arguments))
        await members.prepare()
        return members

    yield create
    for members in created:
        await members.close()
