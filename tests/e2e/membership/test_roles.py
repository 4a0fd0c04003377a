"""Two data centers, a witness and an edge, as real nodes."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import closing

import pytest

from chaos.harness.cluster import ProcessCluster
from chaos.harness.node import NodeProcess
from consensus.model.members import JoinRole
from consensus.model.names import Digest
from consensus.state.read.view import StateReader
from node.cluster.members import published_stores
from tests.support.cli import meridian
from tests.support.consensus.etcd import ENGINE
from tests.support.membership.checks import push_tag, put_tag, read_tag
from tests.support.nodes import blobs_at, running_cluster
from tests.support.oci_client import push_layers
from tests.support.waiting import eventually

ROLES: dict[str, JoinRole] = {"branch": "edge", "third": "learner" if ENGINE == "etcd" else "witness"}
needs_witness = pytest.mark.skipif(ENGINE == "etcd", reason="a cluster on etcd has no witness")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    directory = tmp_path_factory.mktemp("roles")
    with running_cluster(directory, "eu", "us", *ROLES, gateways=1, roles=ROLES, relayed=()) as running:
        running["eu"].change_settings(default_copies=2)
        yield running


def holders(node: NodeProcess, digest: str) -> set[str]:
    """Return the members in whose stores the log records a blob."""
    with closing(StateReader(node.data_dir / "state")) as reader:
        stores = reader.read_blocking(lambda txn: txn.blob_locations(Digest.parse(digest)))
        return {record.member for record in reader.read_blocking(published_stores) if record.store in stores}


@needs_witness
def test_roles_are_shown_and_decide_where_clients_go(cluster: ProcessCluster) -> None:
    eu = cluster["eu"]
    listing = meridian("node", "list", "--json", cwd=eu.directory)
    assert {row["member"]: row["role"] for row in json.loads(listing.stdout)["members"]}.items() >= ROLES.items()
    assert [region["region"] for region in eu.api("/regions").json()["regions"]] == ["eu", "us"]

    for name, local_status in (("branch", 200), ("third", 503)):
        with cluster[name].client() as client:
            assert client.get("/healthz").status_code == 503
            assert client.get("/healthz?scope=local").status_code == local_status
    assert "third is a witness" in put_tag(cluster["third"], "v1").text
    assert "cannot lead" in eu.api("/cluster/leader", {"member": "third"}).text


@needs_witness
def test_push_at_an_edge_is_copied_to_two_full_regions(cluster: ProcessCluster) -> None:
    eu = cluster["eu"]
    with cluster["branch"].client() as client:
        digests = push_layers(client, "edge", os.urandom(1000))
    eventually(lambda: all(holders(eu, digest) == {"branch", "eu", "us"} for digest in digests))
    assert not blobs_at(cluster["third"])
    assert "cannot become a witness, because it stores" in eu.api("/cluster/members/us", {"role": "witness"}).text

    rule = {"kind": "ReplicationRule", "name": "all", "spec": {"repositories": ["**"], "regions": ["branch"]}}
    assert "only edges or witnesses" in eu.api("/apply", {"resources": [rule]}).text


def test_edge_that_is_switched_off_blocks_nothing(cluster: ProcessCluster) -> None:
    eu, branch = cluster["eu"], cluster["branch"]
    branch.kill()
    push_tag(eu, "v1", b"without the edge")
    cluster.store_ca()
    assert eu.api("/cluster/ca").json()["waiting"] == {}
    for command in (("doctor",), ("node", "list")):
        result = meridian(*command, cwd=eu.directory)
        assert result.returncode == 0, result.stdout

    branch.start_and_wait()
    assert read_tag(branch, "v1") == b"without the edge"
