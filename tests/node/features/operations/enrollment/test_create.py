"""The creation of a cluster on a node that is not a member yet."""

from __future__ import annotations

import asyncio
import ssl
from contextlib import nullcontext
from pathlib import Path

import pytest

from chaos.harness.ports import free_addresses
from consensus.transport.handshake import dns_name
from node.config.addresses import split_address
from node.config.contacts import with_contacts
from node.config.schema import ClusterConfig, Config, ListenConfig, NodeConfig, S3Config, SupervisorConfig
from node.features.operations.enrollment import new_node
from node.features.operations.enrollment.data_directory import has_created_with
from node.features.operations.enrollment.new_node import NewNode
from node.features.operations.enrollment.protocol import EnrollmentFailed, connect
from node.pki.ca import CertificateAuthority
from node.pki.credentials import SUPPLIED_CA_FILE
from node.runtime.identity import NodeIdentity
from replication.stores import StoreUnavailable


def node_config(directory: Path, *, bucket: str = "", wait_seconds: float = 10.0) -> Config:
    raft, peer_api = free_addresses(2)
    return Config(
        node=NodeConfig(name="eu-1", region="eu", data_dir=str(directory)),
        listen=ListenConfig(raft=raft, peer_api=peer_api),
        cluster=ClusterConfig(address=f"{raft}/{peer_api.rpartition(':')[2]}"),
        supervisor=SupervisorConfig(create_wait_seconds=wait_seconds),
        s3=S3Config(bucket=bucket),
    )


async def test_creation_that_the_bucket_did_not_confirm_is_repeated_with_the_same_id(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    markers = []

    async def lose_first_reply(config: Config, identity: NodeIdentity, stack: object) -> None:
        markers.append(identity.cluster_id)
        if len(markers) == 1:
            raise StoreUnavailable("no response within 10 s")

    monkeypatch.setattr(new_node, "open_store", lose_first_reply)
    config = node_config(tmp_path, bucket="blobs")
    with pytest.raises(EnrollmentFailed, match="no response within 10 s"):
        await NewNode(config, nullcontext).create()
    assert NodeIdentity.load(tmp_path) is None  # A backup can still be restored here.

    await NewNode(config, nullcontext).create()
    assert markers == [with_contacts(config).cluster.id] * 2


async def test_creation_counts_as_done_only_with_the_same_ca(tmp_path: Path) -> None:
    config = node_config(tmp_path)
    own, other = (CertificateAuthority.create() for _ in range(2))
    assert not has_created_with(config, b"")

    await NewNode(config, nullcontext).create(own)
    pems = (b"", own.files["ca.crt"], other.files["ca.crt"])
    assert [has_created_with(with_contacts(config), pem) for pem in pems] == [True, True, False]
    assert (tmp_path / "tls" / SUPPLIED_CA_FILE).exists()


@pytest.mark.parametrize("port", ["raft", "peer_api"])
async def test_wiped_host_creates_no_cluster_while_its_former_peers_connect(tmp_path: Path, port: str) -> None:
    config = node_config(tmp_path)
    node = NewNode(config, nullcontext)
    async with node.listen():
        creation = asyncio.create_task(node.create())
        with pytest.raises(ssl.SSLCertVerificationError):
            await asyncio.open_connection(
                *split_address(getattr(config.listen, port)),
                ssl=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
                server_hostname=dns_name("eu-1", "c" * 32),
            )
        with pytest.raises(EnrollmentFailed, match=f"member eu-1 of cluster {'c' * 32}.*node replace eu-1"):
            await creation
    assert not with_contacts(config).cluster.members


async def test_other_connections_do_not_prevent_a_creation(tmp_path: Path) -> None:
    config = node_config(tmp_path, wait_seconds=0.1)
    node = NewNode(config, nullcontext)
    async with node.listen():
        creation = asyncio.create_task(node.create())
        async with connect(config.listen.peer_api):
            await creation
    assert with_contacts(config).cluster.members
