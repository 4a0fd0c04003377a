"""Starts, repeats and abandons a migration in a membership that is kept in memory. `tests/etcd` uses a real etcd."""

from __future__ import annotations

from collections.abc import Callable
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from consensus.model.members import Member, Membership
from node.config.schema import Config
from node.errors import Conflict, InvalidRequest
from node.features.operations.etcd import api
from node.features.operations.etcd.api import MemberReadiness, MigrationRequest, MigrationStatus
from node.schemas.api import ApiRequest

ENDPOINTS = ("http://etcd.test:2379",)


class Cluster:
    """A cluster with the member eu, which cannot use etcd while it has a `problem`."""

    def __init__(self) -> None:
        self.membership = Membership("id", 1, (Member("eu", "1", voter=True),))
        self.problem = ""
        self._services = Mock(config=Config(), cluster=Mock(call_all=self._report_readiness))

    async def start(self, request: MigrationRequest) -> MigrationStatus:
        return await api.start_migration.handler(self._services, request)

    async def abort(self) -> MigrationStatus:
        return await api.abort_migration.handler(self._services, ApiRequest())

    def cut_over(self) -> None:
        assert self.membership.etcd
        self.membership = replace(self.membership, etcd=replace(self.membership.etcd, index=7, term=1))

    async def change(self, _read: object, _metadata: object, change: Callable[[Membership], Membership]) -> Membership:
        self.membership = change(self.membership)
        return self.membership

    async def _report_readiness(self, *_: object) -> list[MemberReadiness]:
        assert self.membership.etcd
        return [MemberReadiness("eu", "eu", self.membership.etcd.id, self.membership.uses_etcd, self.problem)]


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    cluster = Cluster()
    monkeypatch.setattr(api, "change_membership", cluster.change)
    return cluster


async def test_migration_is_held_only_when_every_member_has_reached_etcd(cluster: Cluster) -> None:
    cluster.problem = "connection refused"
    status = await cluster.start(MigrationRequest(endpoints=ENDPOINTS, hold=True))
    assert status.phase == "preparing"

    started = cluster.membership
    cluster.problem = ""
    status = await cluster.start(MigrationRequest(hold=True))
    assert status.phase == "held"
    assert cluster.membership == started


async def test_migration_has_exactly_one_target(cluster: Cluster) -> None:
    with pytest.raises(InvalidRequest, match="no etcd is given"):
        await cluster.start(MigrationRequest())

    await cluster.start(MigrationRequest(endpoints=ENDPOINTS))
    with pytest.raises(Conflict, match="abort that migration first"):
        await cluster.start(MigrationRequest(endpoints=("http://other.test:2379",)))


async def test_migration_can_be_abandoned_until_the_cut_over(cluster: Cluster) -> None:
    await cluster.start(MigrationRequest(endpoints=ENDPOINTS))
    status = await cluster.abort()
    assert (status.phase, cluster.membership.etcd) == ("none", None)

    await cluster.start(MigrationRequest(endpoints=ENDPOINTS))
    cluster.cut_over()
    with pytest.raises(Conflict, match="can no longer be abandoned"):
        await cluster.abort()
