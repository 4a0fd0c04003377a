"""Replication rules with `regions: ["*"]`."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.harness import oci
from chaos.harness.images import IMAGE_MANIFEST, digest_of
from consensus.model.members import MEMBERSHIP_KIND, Member, Membership, Role
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.policy import ReplicationRuleSpec
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.view import ReadTxn
from consensus.version import SCHEDULED_DRILLS_VERSION
from tests.support.management import ManagedNode, document, managed_node
from tests.support.replication.platforms import image_of

EVERYWHERE = document("ReplicationRule", "everywhere", {"repositories": ["**"], "regions": ["*"]})


async def set_members(api: ManagedNode, **roles: Role) -> None:
    members = tuple(Member(f"{region}-1", region, region).with_role(role) for region, role in roles.items())
    spec = Membership("c" * 32, 1, members).encode()
    await api.services.proposer.propose(WriteResources((ResourceWrite(MEMBERSHIP_KIND, "cluster", spec),)))


async def test_rule_follows_the_members_but_selects_no_edge_or_witness(tmp_path: Path) -> None:
    async with managed_node(tmp_path) as api:
        assert not (await api.apply(EVERYWHERE))["warnings"]
        await set_members(api, eu="voter", shop="edge", tie="witness")
        before = await api.services.read(ReadTxn.policy)
        assert before.policy.target_regions == {"eu"}

        await set_members(api, eu="voter", shop="edge", tie="witness", sa="learner")
        after = await api.services.read(ReadTxn.policy)
        assert after.policy.target_regions == {"eu", "sa"}
        assert after.version > before.version
        assert (await api.get("/resources/ReplicationRule/everywhere"))["spec"]["regions"] == ["*"]


async def test_promotion_works_after_the_members_have_changed(tmp_path: Path) -> None:
    async with managed_node(tmp_path) as api:
        await oci.send(api.node.client, oci.post_blob("dev/app", b"{}", digest_of(b"{}")))
        await oci.send(api.node.client, oci.put_manifest("dev/app", "v1", image_of(b"{}"), IMAGE_MANIFEST))
        await api.apply(EVERYWHERE)
        await set_members(api, eu="voter")
        await api.post("/promotions", images=[{"source": "dev/app:v1", "target": "prod/app:v1"}])
        view = await api.services.read(lambda txn: txn.resolve(RepositoryName("prod/app"), Tag("v1")))
        assert view.digest == Digest.parse(digest_of(image_of(b"{}")))


def test_value_is_new_and_stands_alone() -> None:
    rule = ReplicationRuleSpec(repositories=("**",), regions=("*",), min_regions=2)
    assert rule.new_values() == {"regions": SCHEDULED_DRILLS_VERSION}
    assert not ReplicationRuleSpec(repositories=("**",), regions=("eu",)).new_values()
    with pytest.raises(ValueError, match="cannot list others"):
        ReplicationRuleSpec(repositories=("**",), regions=("*", "eu"))
