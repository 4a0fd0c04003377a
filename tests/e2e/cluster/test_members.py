"""Two real members fetch blobs from each other and forward upload requests to each other."""

from __future__ import annotations

import asyncio
from pathlib import Path

import httpx
import msgspec
import pytest

from chaos.harness.client import upload_path
from chaos.harness.cluster import ProcessCluster
from chaos.harness.node import NodeProcess
from chaos.harness.ports import free_ports
from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.proposer import Proposer
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from node.metadata.rpc import MetadataClient
from tests.support.nodes import running_node
from tests.support.oci_client import push_blob
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def record_location(node: NodeProcess, digest: str, size: int, store: str) -> None:
    """Record in the log that `store` has the blob, and wait until this node has applied that."""

    async def propose() -> None:
        client = MetadataClient(node.runtime_dir / "metadata.sock")
        try:
            blob = BlobDescriptor(Digest.parse(digest), size)
            await Proposer(client, "test").propose(RecordBlobs(RepositoryName("team/app"), StoreId(store), (blob,)))
        finally:
            await client.close()

    asyncio.run(propose())


def test_member_serves_blobs_and_uploads_of_another_member(pair: ProcessCluster) -> None:
    eu, us = pair["eu"], pair["us"]
    content = bytes(range(256)) * 40_000
    with eu.client() as at_eu, us.client() as at_us:
        digest = push_blob(at_eu, content)
        record_location(
            us, digest, len(content), msgspec.json.decode((eu.data_dir / "identity").read_bytes())["store_id"]
        )
        for _ in range(3):
            assert at_us.get(f"/v2/team/app/blobs/{digest}").content == content
        eventually(lambda: 'meridian_fetches_total{outcome="stored"} 1.0' in us.admin("/metrics").text)
        location = upload_path(at_eu.post("/v2/team/app/blobs/uploads/"))
        for client in (at_us, at_eu, at_us):
            location = upload_path(client.patch(location, content=b"part"))
        assert at_us.get(location).headers["range"] == "0-11"
        eu.kill()
        lost = at_us.get(location)
        assert (lost.status_code, lost.json()["errors"][0]["code"]) == (404, "BLOB_UPLOAD_UNKNOWN")


def test_forwarded_upload_resumes_after_its_member_restarts(pair: ProcessCluster) -> None:
    eu, us = pair["eu"], pair["us"]
    with eu.client() as at_eu, us.client() as at_us:
        location = upload_path(at_eu.post("/v2/team/app/blobs/uploads/"))
        assert at_us.patch(location, content=b"part").status_code == 202
        assert eu.stop() == 0
        assert at_us.get(location).status_code == 404
        eu.start_and_wait()
        eventually(lambda: at_us.get(location).status_code == 204)
        assert at_us.get(location).headers["range"] == "0-3"


def test_standalone_node_does_not_listen_for_peers(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    with running_node(tmp_path, gateways=1, settings={"listen.peer_api": f"127.0.0.1:{port}"}) as node:
        assert "peer_api" not in node.events("node_serving")[0]
        with pytest.raises(httpx.ConnectError):
            httpx.get(f"http://127.0.0.1:{port}/", trust_env=False)
