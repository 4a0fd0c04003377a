"""Garbage collection removes unreferenced blobs and keeps referenced ones, despite faults and concurrent pushes."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import random
import shutil
import signal
import threading
import time
from collections.abc import Iterable, Iterator
from email.utils import formatdate
from pathlib import Path
from typing import Any

import httpx
import pytest

from bench.harness.s3_server import SeaweedServer
from chaos.disk.control import LossyMount, fuse_unavailable_reason
from chaos.disk.faults import Fault
from chaos.harness.images import IMAGE_MANIFEST, build_manifest, descriptor_of, digest_of
from chaos.harness.node import NodeProcess
from consensus.model.names import Digest
from consensus.state.commands.blobs import DeleteBlob, MarkBlobs
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.view import StateReader
from consensus.system import clock
from node.features.placement.gc import controller
from node.maintenance.clock_skew import ClockSkewCheck
from node.storage.filesystem import FilesystemStore
from node.storage.protection import log_replaced_ms
from replication.peers.directory import PeerUnreachable
from replication.peers.messages import PeerRequest, PeerResponse
from replication.stores import StoreUnavailable
from tests.support.cli import meridian
from tests.support.nodes import blobs_at, running_node
from tests.support.oci_client import push_blob, push_image
from tests.support.registries import APP
from tests.support.storage.buckets import BucketStores
from tests.support.storage.garbage import store_with_log
from tests.support.waiting import eventually, until

GRACE_SECONDS = 4.0  # Longer than a busy machine takes between pushing a blob and pushing its manifest.
SECONDS = float(os.environ.get("MERIDIAN_COLLECT_SECONDS", "15"))
BLOBS = int(os.environ.get("MERIDIAN_COLLECT_BLOBS", "500"))  # The number of blobs that no manifest references.
CONTENTS = [b"shared layer %d" % number * 50 for number in range(24)]
TAGS = [f"t{number}" for number in range(12)]


@pytest.fixture
def node(tmp_path: Path) -> Iterator[NodeProcess]:
    """A node that collects the blobs of a deleted manifest without waiting for a rollback window."""
    with running_node(tmp_path) as node:
        node.change_settings(gc_grace=f"{GRACE_SECONDS}s", history={"rollback_window": "0s"})
        yield node


HOUR_MS = 3600 * 1000


class FakePeerClocks:
    """Fake members whose clocks report the given times. None stands for an unreachable member."""

    def __init__(self, **times_ms: int | None) -> None:
        self.times_ms = times_ms

    async def request(self, member: str, _: PeerRequest) -> PeerResponse:
        times_ms = self.times_ms[member]
        if times_ms is None:
            raise PeerUnreachable(member)
        return PeerResponse(200, [("date", formatdate(times_ms / 1000, usegmt=True))], b"")

    async def is_in_sync(self) -> bool:
        return await ClockSkewCheck(self, self.times_ms.keys).is_in_sync()


async def test_node_with_skewed_clock_collects_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """By this node's clock, a blob that was marked a moment ago would be a day old."""
    monkeypatch.setattr(controller, "MAX_ROUND_SECONDS", 0.05)
    now_ms = clock.wall_ms()
    async with store_with_log(tmp_path) as fixture:
        (digest,) = await fixture.push(b"content")
        await fixture.log.propose(MarkBlobs(APP, (digest,), fixture.views.applied()))
        monkeypatch.setattr(clock, "wall_ms", lambda: now_ms + 25 * HOUR_MS)
        async with fixture.collecting(24 * 3600, FakePeerClocks(us=now_ms, ap=now_ms).is_in_sync) as rounds:
            await until(lambda: rounds() > 3)
            assert fixture.has(digest)
        async with fixture.collecting(24 * 3600, FakePeerClocks(us=now_ms + 25 * HOUR_MS, ap=None).is_in_sync):
            await until(lambda: not fixture.has(digest))


async def test_clock_check_requires_a_majority() -> None:
    now_ms = clock.wall_ms()
    assert await FakePeerClocks().is_in_sync()
    assert await FakePeerClocks(us=now_ms, ap=now_ms - HOUR_MS).is_in_sync()
    assert not await FakePeerClocks(us=None, ap=now_ms - HOUR_MS).is_in_sync()
    assert not await FakePeerClocks(us=None).is_in_sync()


async def test_grace_period_covers_the_durability_deadline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Blobs are kept for as long as the policy lets a push wait for copies, even if gc_grace is shorter."""
    now_ms = clock.wall_ms()
    spec = json.dumps({"repositories": ["**"], "copies": 2, "wait_on_push": True, "deadline_seconds": 600}).encode()
    async with store_with_log(tmp_path) as fixture:
        (digest,) = await fixture.push(b"content")
        await fixture.log.propose(WriteResources((ResourceWrite("DurabilityRule", "all", spec),)))
        await fixture.log.propose(MarkBlobs(APP, (digest,), fixture.views.applied()))
        monkeypatch.setattr(clock, "wall_ms", lambda: now_ms + 600_000)
        async with fixture.collecting(0.2) as rounds:
            await until(lambda: rounds() > 3)
            assert fixture.has(digest)
            await fixture.log.propose(WriteResources((ResourceWrite("DurabilityRule", "all", None),)))
            await until(lambda: not fixture.has(digest))


async def test_undeletable_blob_does_not_block_other_deletions(tmp_path: Path) -> None:
    if missing := fuse_unavailable_reason():
        pytest.skip(f"no lossy file system: {missing}")
    with LossyMount(tmp_path / "disk") as mount:
        async with store_with_log(tmp_path, mount.directory) as fixture:
            digests = await fixture.push(*(b"blob %d" % number for number in range(9)))
            for digest in digests:
                await fixture.log.propose(DeleteBlob(APP, digest))
            stuck = sorted(digests)[0]
            mount.set_faults([Fault("unlink", "EIO", stuck.hex)])
            async with fixture.collecting(0.2):
                await until(lambda: [*filter(fixture.store.contains, digests)] == [stuck])
                mount.set_faults([])
                await until(lambda: not fixture.store.contains(stuck))


class UnavailableStore(FilesystemStore):
    """A store that behaves like a bucket which stops responding in the middle of a round."""

    def older_than(self, digests: Iterable[Digest], cutoff: float) -> list[Digest]:
        raise StoreUnavailable("no response")


async def test_store_outage_fails_the_round_without_per_blob_errors(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with store_with_log(tmp_path) as fixture:
        await fixture.push(b"one", b"two")
        with contextlib.closing(
            UnavailableStore.at(fixture.store.directory, store_id=fixture.store.store_id, min_free_bytes=0)
        ) as fixture.store:
            async with fixture.collecting(0.2) as rounds:
                await until(lambda: rounds() > 2)
    logged = {(record.message, record.__dict__.get("reason")) for record in caplog.records}
    assert logged == {("gc_failed", "no response")}


async def test_restored_log_is_detected_before_the_first_round(tmp_path: Path) -> None:
    """Later, clients would push the lost content again, and the log would grow past the checkpoint."""
    async with store_with_log(tmp_path) as fixture:
        await fixture.push(b"content")
        checkpoint_file = tmp_path / "gc-checkpoint"
        checkpoint_file.write_text(f"{fixture.views.applied() + 2}\n")  # `collecting` writes one entry.
        async with fixture.collecting(24 * 3600) as rounds:
            await until(lambda: log_replaced_ms(fixture.store))
            assert not rounds()


@pytest.mark.slow
async def test_restored_log_keeps_blobs_already_in_the_bucket(s3_server: SeaweedServer, tmp_path: Path) -> None:
    """A blob stored just before the restore is kept too, although the S3 store underestimates the age of blobs."""
    bucket = BucketStores(s3_server, tmp_path / "node", age_margin_seconds=5)
    async with store_with_log(tmp_path, bucket=bucket) as fixture:
        (before,) = await fixture.push(b"before")
        await fixture.log.propose(DeleteBlob(APP, before))
        checkpoint = str(fixture.views.applied() + 2)  # `collecting` writes one entry.
        await fixture.store.write_gc_checkpoint(checkpoint)
        await asyncio.sleep(2)  # S3 timestamps have a resolution of one second.

        async def restore_was_detected() -> bool:
            return await log_replaced_ms(fixture.store) > 0

        async with fixture.collecting(0.2):
            await until(restore_was_detected)
            await asyncio.sleep(2)  # Gives the next blob a timestamp after the detection.
            (after,) = await fixture.push(b"after")
            await fixture.log.propose(DeleteBlob(APP, after))
            await until(lambda: asyncio.to_thread(lambda: not fixture.store.contains(after)))
            assert await asyncio.to_thread(fixture.store.contains, before)


async def test_blobs_are_kept_for_a_salvage_until_the_old_history_is_deleted(tmp_path: Path) -> None:
    async with store_with_log(tmp_path) as fixture:
        (digest,) = await fixture.push(b"only the halted member's history references this")
        await fixture.log.propose(DeleteBlob(APP, digest))
        previous = tmp_path / "previous" / "time"
        previous.mkdir(parents=True)
        (previous / "alarm").touch()
        os.utime(previous, (time.time() + 1,) * 2)  # The clock of the file system is coarse.
        async with fixture.collecting(0.05) as rounds:
            await until(lambda: rounds() > 10)
            assert fixture.store.contains(digest)
            shutil.rmtree(previous)
            await until(lambda: not fixture.store.contains(digest))


def test_unreferenced_blobs_are_removed(node: NodeProcess) -> None:
    with node.client() as client:
        image = json.loads(push_image(client, "kept"))
        referenced = {image["config"]["digest"], image["layers"][0]["digest"]}
        deleted = json.loads(push_image(client, "deleted"))
        unreferenced = {deleted["config"]["digest"], push_blob(client, b"unreferenced")}
        path = "/v2/team/app/manifests/deleted"
        digest = client.head(path).headers["docker-content-digest"]
        assert client.delete(f"/v2/team/app/manifests/{digest}").status_code == 202
        assert unreferenced <= blobs_at(node)
        eventually(lambda: blobs_at(node) == referenced)
        for blob in unreferenced:
            assert client.head(f"/v2/team/app/blobs/{blob}").status_code == 404
        push_image(client, "deleted")
        assert client.get(path).status_code == 200
        for blob in referenced:
            assert client.get(f"/v2/team/app/blobs/{blob}").status_code == 200


@pytest.mark.slow
def test_restoring_an_older_log_does_not_delete_newer_blobs(node: NodeProcess) -> None:
    """The operator may still find a newer backup that references them."""
    data, backup = node.data_dir, node.directory / "backup"
    with node.client() as client:
        push_image(client, "old")
        push_image(client, "deleted")
        digest = client.head("/v2/team/app/manifests/deleted").headers["docker-content-digest"]
        assert client.delete(f"/v2/team/app/manifests/{digest}").status_code == 202
        eventually((data / "gc-checkpoint").exists)
    node.stop()
    for name in ("wal", "state"):
        shutil.copytree(data / name, backup / name)
    node.start_and_wait()
    with node.client() as client:
        push_image(client, "new")
        push_image(client, "deleted")  # In the backup, the blobs of this image are unreferenced.
        before = blobs_at(node)
        with contextlib.closing(StateReader(data / "state")) as state_reader:
            applied = state_reader.applied()
        eventually(lambda: int((data / "gc-checkpoint").read_text()) >= applied)
    node.stop()
    for name in ("wal", "state"):
        shutil.rmtree(data / name)
        (backup / name).rename(data / name)
    node.start_and_wait()
    with node.client() as client:
        assert client.get("/v2/team/app/manifests/new").status_code == 404
        unreferenced = push_blob(client, b"unreferenced")
    eventually(lambda: unreferenced not in blobs_at(node))
    assert blobs_at(node) == before


@pytest.mark.slow
def test_gc_status_reports_unreferenced_blobs(tmp_path: Path) -> None:
    with running_node(tmp_path) as node, node.client() as client:
        push_image(client, "kept")
        output = meridian("admin", "gc", "status", cwd=node.directory).stdout
        assert "unreferenced blobs: 0, 0 B\ngrace period: 24 h;" in output
        push_blob(client, b"unreferenced")

        def repositories() -> Any:
            return json.loads(meridian("admin", "gc", "status", "--json", cwd=node.directory).stdout)["repositories"]

        eventually(repositories)  # The log gets a blob without a manifest up to a second after its upload.
        assert repositories() == [{"repository": "team/app", "blobs": 1, "size_bytes": 12}]
        assert (
            "unreferenced blobs: 1, 12 B\ngrace period: 24 h; marked for deletion: 0\n"
            in meridian("admin", "gc", "status", cwd=node.directory).stdout
        )


class Pusher:
    """Pushes and deletes random images. Like Docker, it does not upload a blob that a HEAD request finds."""

    def __init__(self, node: NodeProcess, seed: int) -> None:
        self._node = node
        self._random = random.Random(seed)
        self.pushed = 0
        self.manifests: set[str] = set()  # Includes the manifests that were rejected.

    def run(self, stop: threading.Event) -> None:
        while not stop.is_set():
            with contextlib.suppress(httpx.HTTPError, AssertionError), self._node.client() as client:
                while not stop.is_set():
                    self._act(client)

    def _act(self, client: httpx.Client) -> None:
        path = f"/v2/team/app/manifests/{self._random.choice(TAGS)}"
        if self._random.random() < 0.3 and (head_response := client.head(path)).status_code == 200:
            client.delete(f"/v2/team/app/manifests/{head_response.headers['docker-content-digest']}")
            return
        layers = []
        for content in self._random.sample(CONTENTS, 3):
            digest = digest_of(content)
            if client.head(f"/v2/team/app/blobs/{digest}").status_code != 200:
                push_blob(client, content)
            layers.append(descriptor_of(content))
        time.sleep(self._random.random() * GRACE_SECONDS / 2)
        content = build_manifest(layers[0], layers)
        self.manifests.add(digest_of(content))
        response = client.put(path, content=content, headers={"content-type": IMAGE_MANIFEST})
        self.pushed += response.status_code == 201


def push_unreferenced(node: NodeProcess, numbers: Iterator[int]) -> None:
    """Push one unreferenced blob for each number, retrying until the push is acknowledged."""
    number = next(numbers, None)
    while number is not None:
        with contextlib.suppress(httpx.HTTPError), node.client() as client:
            while number is not None:
                content = b"unreferenced %d" % number
                path = f"/v2/team/app/blobs/uploads/?digest={digest_of(content)}"
                if client.post(path, content=content).status_code == 201:
                    number = next(numbers, None)


@pytest.mark.slow
@pytest.mark.timeout(120 + 2 * SECONDS + BLOBS / 50)
def test_referenced_blobs_survive_concurrent_pushes_deletes_and_kills(node: NodeProcess) -> None:
    stop, pushers = threading.Event(), [Pusher(node, seed) for seed in range(6)]
    threads = [threading.Thread(target=pusher.run, args=(stop,)) for pusher in pushers]
    unreferenced = [
        threading.Thread(target=push_unreferenced, args=(node, iter(range(each, BLOBS, 8)))) for each in range(8)
    ]
    for thread in (*threads, *unreferenced):
        thread.start()
    deadline, rng = time.monotonic() + SECONDS, random.Random(0)
    while time.monotonic() < deadline or any(thread.is_alive() for thread in unreferenced):
        time.sleep(rng.uniform(1, 4))
        with contextlib.suppress(ProcessLookupError):
            os.kill(node.child_pid(rng.choice(["metadata", "gateway-0", "gateway-1", "maintenance"])), signal.SIGKILL)
    eventually(lambda: sum(pusher.pushed for pusher in pushers) > 10)
    stop.set()
    for thread in threads:
        thread.join()
    eventually(lambda: node.admin("/readyz").status_code == 200)
    with node.client() as client:
        tags = client.get("/v2/team/app/tags/list").raise_for_status().json()["tags"]
        referenced, untagged = set(), set().union(*(pusher.manifests for pusher in pushers))
        for tag in tags:
            manifest = client.get(f"/v2/team/app/manifests/{tag}").raise_for_status()
            untagged.discard(digest_of(manifest.content))
            for layer in manifest.json()["layers"]:
                content = client.get(f"/v2/team/app/blobs/{layer['digest']}").raise_for_status().content
                assert digest_of(content) == layer["digest"]
                referenced.add(layer["digest"])
        for digest in untagged:
            assert client.delete(f"/v2/team/app/manifests/{digest}").status_code in {202, 404}
        eventually(lambda: blobs_at(node) == referenced, 60 + BLOBS / 500)  # All unreferenced blobs are removed.
