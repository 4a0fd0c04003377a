"""The parts of a node that must not wait for an edge, or choose a member with a limited role."""

from __future__ import annotations

from typing import get_args

import pytest

from consensus.model.members import LIMITED_ROLES, Role
from consensus.model.names import RepositoryName
from consensus.state.commands.scans import Job, JobKind
from node.errors import SecretUnavailable
from node.features.operations.members.upgrade import MemberVersion, supported_version
from node.features.security.scanning.assignment import NO_MEMBER, choose_member
from node.maintenance.clock_skew import ClockSkewCheck
from tests.support.content import typed_digest
from tests.support.gateway.cluster import InProcessCluster, first_region, set_roles


async def test_edge_that_is_switched_off_blocks_neither_a_new_key_nor_the_clock_check(
    cluster: InProcessCluster,
) -> None:
    async with first_region(cluster, "branch") as eu:
        cluster.endpoints["branch"].listener.close()
        await set_roles([eu], branch="learner")
        with pytest.raises(SecretUnavailable):
            await eu.management.keyring.rotate()

        await set_roles([eu], branch="edge")
        await eu.management.keyring.rotate()
        assert await ClockSkewCheck(None, eu.services.members.without_edges).is_in_sync()


async def test_limited_roles_get_no_scans_and_open_no_write_intents(cluster: InProcessCluster) -> None:
    job = Job(JobKind.SCAN, RepositoryName("team/app"), typed_digest(b"image"))
    async with first_region(cluster) as eu:
        read_local = eu.management.state.read_blocking
        for role in get_args(Role):
            await set_roles([eu], eu=role)
            assert read_local(lambda txn: choose_member(txn, job)) == (NO_MEMBER if role in LIMITED_ROLES else "eu")
            assert read_local(eu.registry.intents.holder.is_stepping_down) == (role in LIMITED_ROLES)


def test_edge_holds_the_cluster_version_down_only_while_it_responds() -> None:
    upgraded = MemberVersion("eu", "eu", "2.0.0", 2)
    assert supported_version([upgraded, MemberVersion("branch", "branch")], edges={"branch"}) == 2
    assert supported_version([upgraded, MemberVersion("branch", "branch", "1.0.0", 1)], edges={"branch"}) == 1
    assert supported_version([upgraded, MemberVersion("us", "us")], edges={"branch"}) == 0
