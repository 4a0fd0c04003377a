"""Helpers for the tests of replication between the nodes of an in-process cluster."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any
from unittest.mock import AsyncMock

import httpx

from chaos.harness import oci
from chaos.harness.images import IMAGE_MANIFEST
from consensus.model.members import Role
from consensus.model.names import Digest
from consensus.model.policy import DurabilityRule, ReplicationPolicy
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.cluster import RaiseClusterVersion
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.version import MAX_CLUSTER_VERSION
from node.api.management.app import ManagementApp
from node.cluster.keeping import keep
from node.cluster.members import publish_store
from node.cluster.settings import SETTINGS_KIND
from node.features.loaded import OPERATIONS
from node.resources.kinds import SINGLETON_NAME
from replication.copies.messages import KeepRequest, KeepResponse
from tests.support.content import typed_digest
from tests.support.gateway.cluster import REPOSITORY, ClusterNode, InProcessCluster, set_roles, two_regions
from tests.support.gateway.node import RequestRecorder, remember
from tests.support.gateway.policy import replace_policy
from tests.support.membership.member_certificates import CertificateFiles
from tests.support.waiting import until

REPLICATION_PATH = "/api/v1/replication"
EMPTY = b"{}"  # The config blob of every test image.

ThreeNodes = tuple[ClusterNode, ClusterNode, ClusterNode]


def durable(copies: int = 2, deadline_seconds: int = 20, **fields: Any) -> ReplicationPolicy:
    """Return a policy under which a push to `team/*` needs this many copies."""
    rule = DurabilityRule(repositories=("team/*",), copies=copies, wait_on_push=True, deadline_seconds=deadline_seconds)
    return ReplicationPolicy(durability=(rule,), **fields)


@asynccontextmanager
async def three_regions(
    cluster: InProcessCluster, policy: ReplicationPolicy, default_copies: int = 1
) -> AsyncIterator[ThreeNodes]:
    """Run the nodes `eu`, `us` and `ap` with this policy."""
    for name in ("eu", "us", "ap"):
        cluster.add(name)
    async with two_regions(cluster) as (eu, us), cluster.run_node("ap") as ap:
        await form_cluster(eu, us, ap, default_copies=default_copies)
        eu.prefer_sources(us.store_id, ap.store_id)
        eu.services.this_member.round_trips = AsyncMock(return_value={"us": 0.0, "ap": 0.1})
        await set_policy((eu, us, ap), policy)
        yield eu, us, ap


async def until_peers_known(*nodes: ClusterNode) -> None:
    """Wait until each node's replicator knows the identities of all the others."""

    async def knows_all(node: ClusterNode) -> bool:
        report = await node.services.replicator.report()
        return report is not None and sum(bool(peer.store) for peer in report.members) >= len(nodes) - 1

    for node in nodes:
        await until(partial(knows_all, node))


async def form_cluster(*nodes: ClusterNode, default_copies: int = 1, **others: Role) -> None:
    """Record the nodes as members with their stores, and raise the cluster version, in each node's log.

    The logs are not replicated, so tests record blobs themselves. Only pushes that wait by default use write intents.
    """
    await until_peers_known(*nodes)
    await set_roles(nodes, **others)
    settings = ResourceWrite(SETTINGS_KIND, SINGLETON_NAME, b'{"default_copies": 1}')
    for node in nodes:
        if default_copies == 1:
            node.registry.intents.writer._may_hold_intent = lambda *_: False
            await node.proposer.propose(WriteResources((settings,)))
        await node.proposer.propose(RaiseClusterVersion(MAX_CLUSTER_VERSION))
        for member in nodes:
            command = node.state_reader.read_blocking(partial(publish_store, member.name, member.store_id))
            await node.proposer.propose(command)


async def store_copies(node: ClusterNode, sizes: Mapping[Digest, int], wait_seconds: float) -> KeepResponse:
    """Ask a node for copies, as a push does."""
    blobs = tuple((str(digest), size_bytes) for digest, size_bytes in sizes.items())
    request = KeepRequest(blobs, "demand", repository=REPOSITORY, wait_seconds=wait_seconds)
    return await keep.handler(node.management, request)


async def set_policy(nodes: Sequence[ClusterNode], policy: ReplicationPolicy) -> None:
    """Set the policy in the state of each node."""
    for node in nodes:
        assert (await node.proposer.propose(replace_policy(node.state_reader, policy))).status is ResultStatus.DONE


async def put_manifest(
    node: ClusterNode, content: bytes, tag: str = "v1", media_type: str = IMAGE_MANIFEST
) -> httpx.Response:
    """Send a manifest PUT and return the response."""
    return await oci.send(node.client, oci.put_manifest(REPOSITORY, tag, content, media_type))


async def push_manifest(node: ClusterNode, content: bytes, tag: str = "v1", media_type: str = IMAGE_MANIFEST) -> str:
    """Push a manifest, which must succeed, and return its digest."""
    response = await put_manifest(node, content, tag, media_type)
    assert response.status_code == 201, response.text
    return remember(content)


def blob_url(digest: str) -> str:
    return f"/v2/{REPOSITORY}/blobs/{digest}"


def blob_locations(node: ClusterNode, content: bytes) -> set[str]:
    """Return the stores that have the blob, according to this node's state."""
    return set(node.state_reader.read_blocking(lambda txn: txn.blob_locations(typed_digest(content))))


def peer_routes(node: ClusterNode) -> list[str]:
    """Return the route of each request that the node's peer API has finished."""
    return [record.route for record in node.peer_recorder.finished]


def copy_requests(node: ClusterNode) -> int:
    """Return how many requests to store copies the node has finished."""
    return peer_routes(node).count("keep") + peer_routes(node).count("sent_batch")


@asynccontextmanager
async def peer_api_client(
    node: ClusterNode, cluster: InProcessCluster, files: CertificateFiles
) -> AsyncIterator[httpx.AsyncClient]:
    """Yield a client of the node's peer API that presents this certificate."""
    context = files.client_context()
    context.check_hostname = False
    url = f"https://127.0.0.1:{cluster.endpoints[node.name].port}"
    async with httpx.AsyncClient(verify=context, base_url=url, timeout=10, trust_env=False) as client:
        yield client


@asynccontextmanager
async def management_client(node: ClusterNode) -> AsyncIterator[httpx.AsyncClient]:
    """Yield a loopback client of the node's management API."""
    transport = httpx.ASGITransport(ManagementApp(node.management, OPERATIONS, RequestRecorder()))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        yield client


async def explain_blob(client: httpx.AsyncClient, digest: str) -> dict[str, dict[str, Any]]:
    """Return the management API's report on a blob, by member."""
    response = await client.get(f"{REPLICATION_PATH}/blobs/{digest}")
    assert response.status_code == 200, response.text
    return {each["member"]: each for each in response.json()["members"]}
