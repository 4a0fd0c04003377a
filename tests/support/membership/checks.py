"""Checks the membership and the readiness of real nodes."""

from __future__ import annotations

from contextlib import suppress

import httpx

from chaos.harness import oci
from chaos.harness.cluster import ProcessCluster
from chaos.harness.node import NodeProcess
from consensus.model.members import Membership
from consensus.raft.base import RaftTiming
from tests.support.oci_client import retry_on_503
from tests.support.registries import PLAIN_MEDIA_TYPE
from tests.support.waiting import eventually


def membership_of(cluster: ProcessCluster, name: str) -> Membership:
    """Wait until a node has applied a membership, and return it."""
    membership: Membership = eventually(lambda: cluster.membership(name))
    return membership


def wait_for_voters(cluster: ProcessCluster, *names: str) -> Membership:
    """Wait until the named nodes agree that they are the voters, and return the membership."""

    def agreed() -> Membership | None:
        first, *others = (membership_of(cluster, name) for name in names)
        is_complete = {each.name for each in first.voters} == set(names)
        return first if is_complete and all(each == first for each in others) else None

    membership: Membership = eventually(agreed)
    return membership


def id_of(membership: Membership, name: str) -> str:
    (member_id,) = (each.id for each in membership.members if each.name == name)
    return member_id


def readiness(node: NodeProcess) -> str:
    """Return the body of a failing readiness check, or "" if the node is ready or does not respond."""
    with suppress(httpx.TransportError):
        response = node.admin("/readyz")
        return response.text if response.status_code == 503 else ""
    return ""


def put_tag(node: NodeProcess, tag: str, content: bytes = b"content") -> httpx.Response:
    """Try once to push a manifest without layers."""
    with node.client() as client:
        return oci.send(client, oci.put_manifest("team/app", tag, content, PLAIN_MEDIA_TYPE))


def push_tag(node: NodeProcess, tag: str, content: bytes = b"content") -> None:
    retry_on_503(lambda: put_tag(node, tag, content)).raise_for_status()


def read_tag(node: NodeProcess, tag: str) -> bytes | None:
    """Return the manifest from a linearizable read, or None if the tag does not exist."""
    with node.client() as client:
        headers = {"meridian-consistency": "linearizable"}
        response = retry_on_503(lambda: client.get(f"/v2/team/app/manifests/{tag}", headers=headers))
    return None if response.status_code == 404 else response.raise_for_status().content


def assert_no_quorum(*nodes: NodeProcess) -> None:
    """Check that after time for two elections, these nodes refuse writes and do not claim to be up to date."""

    def uptime() -> float:
        return float(nodes[0].admin("/status").json()["uptime_seconds"])

    for node in nodes:
        node.wait_for("metadata_serving")
        node.wait_for("gateway_serving")
    end = uptime() + 2 * RaftTiming().election_max
    eventually(lambda: uptime() >= end)
    for node in nodes:
        assert readiness(node)
        assert put_tag(node, "refused").status_code == 503
        with node.client() as client:
            response = client.get("/v2/team/app/manifests/v1")
        assert response.status_code == 503 or "meridian-stale" in response.headers, response.text
