"""Tests that a new denial of a region that the cluster does not know is refused."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from consensus.model.policy import ReplicationPolicy, ResidencyRule
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.view import ReadTxn
from node.auth.join_tokens import JOIN_TOKENS, StoredToken
from tests.support.consensus.images import resource
from tests.support.gateway.cluster import ClusterNode, InProcessCluster, first_region, set_roles
from tests.support.gateway.replication import management_client
from tests.support.http_server import on_uvloop

pytestmark = pytest.mark.e2e


def denial(*regions: str, name: str = "hr", pattern: str = "hr/**") -> dict[str, Any]:
    return {"kind": "ResidencyRule", "name": name, "spec": {"repositories": [pattern], "denied_regions": regions}}


async def refusal(node: ClusterNode, *documents: dict[str, Any], dry_run: bool = True) -> str:
    """Return the reason why the documents are refused, or "" if they are accepted."""
    async with management_client(node) as client:
        response = await client.post("/api/v1/apply", json={"resources": documents, "dry_run": dry_run})
    assert response.status_code in {200, 400}, response.text
    return response.text if response.is_error else ""


@on_uvloop
async def test_new_denial_of_an_unknown_region_is_refused(cluster: InProcessCluster) -> None:
    async with first_region(cluster) as eu:
        assert not await refusal(eu, denial("apac")), "a node without members only warns"
        await set_roles([eu], ap="witness")
        for dry_run in (True, False):
            reason = await refusal(eu, denial("ap", "apac"), dry_run=dry_run)
            assert "ResidencyRule hr denies the unknown region apac; the known regions are ap, eu." in reason
            assert "allowed_regions" in reason
        assert eu.state_reader.read_blocking(ReadTxn.policy).policy == ReplicationPolicy()
        assert not await refusal(eu, denial("ap"))


@on_uvloop
async def test_stored_denial_of_an_unknown_region_stays_valid(cluster: InProcessCluster) -> None:
    async with first_region(cluster) as eu:
        await set_roles([eu], ap="voter")
        await eu.proposer.propose(resource("ResidencyRule", "hr", repositories=["hr/**"], denied_regions=["sa"]))
        assert not await refusal(eu, denial("sa"))
        assert not await refusal(eu, denial("ap", name="other"))
        assert "unknown region sa" in await refusal(eu, denial("sa", name="other"))

        assert not await refusal(eu, denial("ap", "sa", pattern="legal/**"), dry_run=False)
        stored = eu.state_reader.read_blocking(ReadTxn.policy).policy.residency
        assert stored == (ResidencyRule(repositories=("legal/**",), denied_regions=("ap", "sa")),)


@on_uvloop
async def test_tokens_backups_and_scanners_make_a_region_known(cluster: InProcessCluster) -> None:
    tokens = StoredToken(region="joining"), StoredToken(region="expired", expires_ms=1)
    writes = tuple(ResourceWrite(JOIN_TOKENS.name, token.region, msgspec.json.encode(token)) for token in tokens)
    url = "https://127.0.0.1:1"
    spec = {"repositories": ["**"], "url": url, "registry_url": url, "region": "lab"}
    scanner = {"kind": "ExternalScanner", "name": "lab", "spec": spec}
    async with first_region(cluster) as eu:
        await set_roles([eu])
        await eu.proposer.propose(WriteResources(writes))
        await eu.proposer.propose(resource("BackupSchedule", "daily", destination="/backups", region="vault"))

        assert not await refusal(eu, denial("joining", "vault"))
        assert "unknown region expired" in await refusal(eu, denial("expired"))
        assert "unknown region lab" in await refusal(eu, denial("lab"))
        assert not await refusal(eu, denial("lab"), scanner)
