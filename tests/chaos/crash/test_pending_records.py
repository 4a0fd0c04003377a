"""Kills a member, or cuts its power, between the acknowledgement of a blob and its record.

The member's Raft links are cut while its read lease is still valid. It then acknowledges a blob that it cannot record.
Its peer API is not relayed, so the other members can ask it for the blob whenever it is running.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import httpx
import pytest

from chaos.disk.control import LossyMount, fuse_unavailable_reason
from chaos.disk.faults import Fault
from chaos.harness import images, oci
from chaos.harness.cluster import ProcessCluster, loopback_cluster
from chaos.harness.images import build_manifest, descriptor_of, digest_of
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess
from consensus.leases import LEASE_SECONDS
from consensus.model.names import Digest, RepositoryName
from consensus.state.read.intents import intents_of
from consensus.state.read.view import StateReader
from tests.support.nodes import TEST_SETTINGS, blobs_at, wait_until_ready
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(300)
needs_fuse = pytest.mark.skipif(bool(fuse_unavailable_reason()), reason=f"FUSE: {fuse_unavailable_reason()}")

APP = "team/app"
CONFIG = b"{}"
HOLDER = "ap"  # A learner, so that it never leads, and the other member has a quorum without it.


class IntentCluster:
    """A member that holds an intent on APP, and another member."""

    def __init__(self, cluster: ProcessCluster) -> None:
        self.cluster = cluster
        self.holder = cluster[HOLDER]
        self.other = cluster["eu"]

    def pending_files(self, layer: bytes) -> list[Path]:
        digest_hex = Digest.parse(digest_of(layer)).hex
        return list(self.holder.data_dir.glob(f"intents/*/{digest_hex}.*.pending"))

    def open_intent(self) -> None:
        """Wait until the holder has an intent, and no pending records."""
        wait_until_ready(self.holder, self.other)
        eventually(lambda: send(self.holder, oci.post_blob(APP, CONFIG)).status_code == 201 and has_intent(self.holder))
        eventually(lambda: not self.pending_files(CONFIG))

    def acknowledge_layers(self, count: int) -> list[bytes]:
        """Return new layers that the holder has acknowledged and that no state has. Its Raft links stay cut."""
        layers: list[bytes] = eventually(lambda: self._try_to_acknowledge(count))
        for layer in layers:
            assert self.pending_files(layer)
            assert not is_linked(self.holder, layer)
            assert not is_linked(self.other, layer)
        return layers

    def _try_to_acknowledge(self, count: int) -> list[bytes]:
        """Return no layers if the lease ran out first, which can happen on a slow machine."""
        self.open_intent()
        layers = [os.urandom(1000) for _ in range(count)]
        with self.holder.client() as client, suppress(httpx.TimeoutException):
            client.timeout = httpx.Timeout(LEASE_SECONDS)
            self.cluster.relay.cut(self.cluster.relay.links_of(HOLDER), "drop")
            if all(oci.send(client, oci.post_blob(APP, layer)).status_code == 201 for layer in layers):
                return layers
        self.cluster.relay.heal()
        return []

    def crash_holder(self) -> None:
        """Kill the holder. On a lossy file system, it also loses the data that it has not synced."""
        self.holder.kill()
        if self.cluster.mounts:
            self.cluster.mounts[HOLDER].crash()

    def restart_holder(self) -> None:
        self.cluster.relay.heal()
        self.holder.start()
        wait_until_ready(self.holder, self.other)

    def check_push_completes(self, layer: bytes) -> None:
        """Check that the holder records a layer without being asked, and that the rest of its push succeeds."""
        eventually(lambda: is_linked(self.other, layer) and not self.pending_files(layer))
        for node in (self.holder, self.other):
            response = send_until_available(node, oci.get_blob(APP, digest_of(layer)))
            assert (response.status_code, response.content) == (200, layer)
        assert send_until_available(self.other, put_image(layer)).status_code == 201


@contextmanager
def intent_cluster(directory: Path, *, lossy: bool) -> Iterator[IntentCluster]:
    settings = {**TEST_SETTINGS, "node.gateways": 1}
    mount = LossyMount if lossy else None
    with loopback_cluster(
        directory, ["eu"], settings, learners=[HOLDER], relayed=["raft"], mount=mount, prefix=KILL_ON_PARENT_EXIT
    ) as cluster:
        for node in cluster.nodes.values():
            node.start()
        wait_until_ready(*cluster.nodes.values())
        cluster.initialize()
        yield IntentCluster(cluster)


def send(node: NodeProcess, request: oci.Request) -> httpx.Response:
    with node.client() as client:
        return oci.send(client, request)


def send_until_available(node: NodeProcess, request: oci.Request) -> httpx.Response:
    """Repeat a request after a 503, as a client does while the members reconnect."""

    def attempt() -> httpx.Response | None:
        response = send(node, request)
        return None if response.status_code == 503 else response

    response: httpx.Response = eventually(attempt)
    return response


def put_image(layer: bytes) -> oci.Request:
    manifest = build_manifest(descriptor_of(CONFIG, images.CONFIG), [descriptor_of(layer, images.PLAIN_LAYER)])
    return oci.put_manifest(APP, digest_of(manifest), manifest)


def is_linked(node: NodeProcess, layer: bytes) -> bool:
    with closing(StateReader(node.data_dir / "state")) as reader:
        return (
            reader.read_blocking(lambda txn: txn.blob(RepositoryName(APP), Digest.parse(digest_of(layer)))) is not None
        )


def has_intent(node: NodeProcess) -> bool:
    with closing(StateReader(node.data_dir / "state")) as reader:
        return bool(reader.read_blocking(lambda txn: intents_of(txn, HOLDER)))


@pytest.mark.parametrize(
    "lossy", [pytest.param(False, id="kill", marks=pytest.mark.e2e), pytest.param(True, id="power", marks=needs_fuse)]
)
def test_acknowledged_blob_survives_a_crash_before_its_record(tmp_path: Path, lossy: bool) -> None:
    with intent_cluster(tmp_path, lossy=lossy) as cluster:
        layer, repeated = cluster.acknowledge_layers(2)
        cluster.crash_holder()
        assert cluster.pending_files(layer)

        get_layer = oci.get_blob(APP, digest_of(layer))
        assert send(cluster.other, get_layer.as_head()).status_code == 404
        for request in (get_layer, oci.delete_blob(APP, digest_of(layer)), put_image(layer)):
            response = send(cluster.other, request)
            assert response.status_code == 503
            assert f"member {HOLDER}" in response.text
        assert send(cluster.other, oci.get_blob("team/other", digest_of(layer))).status_code == 404

        for blob in (repeated, CONFIG):  # Only the holder had them.
            assert send(cluster.other, oci.post_blob(APP, blob)).status_code == 201
        assert send(cluster.other, put_image(repeated)).status_code == 201
        assert not is_linked(cluster.other, layer)

        cluster.restart_holder()
        cluster.check_push_completes(layer)
        cluster.check_push_completes(repeated)


def test_member_records_the_blob_of_a_killed_gateway(tmp_path: Path) -> None:
    with intent_cluster(tmp_path, lossy=False) as cluster:
        (layer,) = cluster.acknowledge_layers(1)
        os.kill(cluster.holder.child_pid("gateway-0"), signal.SIGKILL)
        cluster.holder.wait_for("gateway_serving", 2)
        assert cluster.pending_files(layer)
        assert not is_linked(cluster.other, layer)

        cluster.cluster.relay.heal()
        cluster.check_push_completes(layer)


@needs_fuse
def test_holder_whose_state_lost_the_intent_does_not_deny_the_blob(tmp_path: Path) -> None:
    """The state database is not synced for each entry, so a member can serve before it knows of its own intent."""
    with intent_cluster(tmp_path, lossy=True) as cluster:
        (layer,) = cluster.acknowledge_layers(1)
        cluster.crash_holder()
        cluster.holder.start()
        cluster.holder.wait_for("gateway_serving")
        assert not has_intent(cluster.holder)
        assert send(cluster.other, oci.get_blob(APP, digest_of(layer))).status_code == 503

        cluster.cluster.relay.heal()
        cluster.check_push_completes(layer)


@needs_fuse
def test_record_that_a_power_cut_brings_back_does_not_undo_a_deletion(tmp_path: Path) -> None:
    with intent_cluster(tmp_path, lossy=True) as cluster:
        (layer,) = cluster.acknowledge_layers(1)
        cluster.cluster.relay.heal()
        eventually(lambda: is_linked(cluster.other, layer) and not cluster.pending_files(layer))
        assert send(cluster.other, oci.delete_blob(APP, digest_of(layer))).status_code == 202

        cluster.crash_holder()
        assert cluster.pending_files(layer)
        cluster.restart_holder()
        eventually(lambda: not cluster.pending_files(layer))

        assert {event["reason"] for event in cluster.holder.events("pending_record_dropped")} == {"superseded"}
        for node in (cluster.holder, cluster.other):
            assert send_until_available(node, oci.get_blob(APP, digest_of(layer))).status_code == 404


def test_purge_covers_a_blob_that_is_pending_at_a_stopped_member(tmp_path: Path) -> None:
    with intent_cluster(tmp_path, lossy=False) as cluster:
        secret, other_layer = cluster.acknowledge_layers(2)
        cluster.crash_holder()
        purge = {"digest": digest_of(secret)}
        assert [entry["member"] for entry in cluster.other.api("/purges", purge).json()["pending"]] == [HOLDER]
        assert cluster.other.api("/purges", {"digest": digest_of(other_layer), "repositories": "hr/**"}).is_success

        cluster.restart_holder()
        cluster.check_push_completes(other_layer)
        eventually(lambda: not cluster.pending_files(secret))
        assert send(cluster.other, oci.get_blob(APP, digest_of(secret))).status_code == 404

        assert not cluster.other.api("/purges", purge).json()["pending"]
        assert digest_of(secret) not in blobs_at(cluster.holder)


@needs_fuse
def test_member_that_cannot_end_its_intent_can_be_removed(tmp_path: Path) -> None:
    with intent_cluster(tmp_path, lossy=True) as cluster:
        cluster.open_intent()
        cluster.cluster.mounts[HOLDER].set_faults([Fault("fsyncdir", "EIO", match="/intents")])
        path = f"/cluster/members/{HOLDER}/removal"
        assert cluster.other.api(path, {}).is_success
        eventually(lambda: cluster.other.api(path).json().get("removed"), seconds=120)

        assert cluster.holder.count_events("controller_failed")
        assert send(cluster.other, oci.get_blob(APP, digest_of(CONFIG))).content == CONFIG
        assert send(cluster.other, oci.get_blob(APP, digest_of(b"unknown"))).status_code == 404


def test_clean_stop_ends_the_intents_of_a_member(tmp_path: Path) -> None:
    with intent_cluster(tmp_path, lossy=False) as cluster:
        cluster.open_intent()
        assert send(cluster.holder, oci.post_blob(APP, b"layer")).status_code == 201
        assert cluster.holder.stop() == 0

        eventually(lambda: not has_intent(cluster.other))
        assert is_linked(cluster.other, b"layer")
