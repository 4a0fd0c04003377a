"""The work of a push and of a pull, counted in real processes. `tests/consensus/state/test_work.py` counts rows."""

from __future__ import annotations

import os
import time
from collections import Counter, deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import httpx
import pytest

from chaos.harness import access, oci, procfs
from chaos.harness.cluster import ProcessCluster
from chaos.harness.images import CONFIG, LAYER, build_manifest, descriptor_of, digest_of
from consensus.model.names import Digest
from consensus.state.read.view import StateReader
from node.replicator.rpc import ReplicatorService
from tests.support.nodes import running_cluster
from tests.support.waiting import eventually
from tests.support.work.counts import Work, counting, record_work

REPOSITORY = "team/app"
MEMBERS = ("eu", "us", "ap")
BLOBS = 6  # Five layers and a config.
COUNTED = 10
UNCOUNTED = 30  # The pushes that make the state larger between two counts.


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    def prepare(cluster: ProcessCluster) -> None:
        cluster.default_copies = 2
        for member in MEMBERS:
            record_work(cluster[member])

    settings = dict.fromkeys(MEMBERS, access.RBAC)
    directory = tmp_path_factory.mktemp("work")
    with running_cluster(directory, *MEMBERS, gateways=1, settings=settings, relayed=(), prepare=prepare) as running:
        yield running


@pytest.fixture(scope="module")
def client(cluster: ProcessCluster) -> Iterator[httpx.Client]:
    account = access.create_robot(cluster["eu"], "ci", "writer")
    with cluster["eu"].client() as client:
        token = client.get(f"/token?scope=repository:{REPOSITORY}:pull,push", auth=account).json()["token"]
        client.headers["authorization"] = f"Bearer {token}"
        yield client


def push(client: httpx.Client, tag: str) -> list[str]:
    """Push an image with the requests of docker, which uploads layers together. Return the digests of its blobs."""

    def upload(blob: bytes) -> None:
        assert oci.send(client, oci.get_blob(REPOSITORY, digest_of(blob)).as_head()).status_code == 404
        started = oci.send(client, oci.start_upload(REPOSITORY))
        patched = oci.send(client, oci.patch_upload(started.headers["location"], blob))
        assert oci.send(client, oci.finish_upload(patched.headers["location"], digest_of(blob))).status_code == 201

    config, layers = os.urandom(1000), [os.urandom(200_000) for _ in range(BLOBS - 1)]
    with ThreadPoolExecutor(BLOBS) as uploads:
        list(uploads.map(upload, (config, *layers)))
    manifest = build_manifest(descriptor_of(config, CONFIG), [descriptor_of(layer, LAYER) for layer in layers])
    assert oci.send(client, oci.put_manifest(REPOSITORY, tag, manifest)).status_code == 201
    return [digest_of(blob) for blob in (config, *layers)]


def push_with_copies(
    cluster: ProcessCluster, client: httpx.Client, count: int, interval_seconds: float = 0
) -> dict[str, list[str]]:
    """Push images, wait until their second copies are recorded, and return their blobs by tag."""
    images = {}
    started_at = time.monotonic()
    for number in range(count):
        time.sleep(max(0, started_at + number * interval_seconds - time.monotonic()))  # The rate of the load.
        images[f"v{number}"] = push(client, f"v{number}")
    digests = [Digest.parse(text) for blobs in images.values() for text in blobs]
    with closing(StateReader(cluster["eu"].data_dir / "state")) as state:
        eventually(lambda: state.read_blocking(lambda txn: all(len(txn.blob_locations(blob)) == 2 for blob in digests)))
    return images


def assert_within_budget_of_pushes(work: Work) -> None:
    gateway_sql = work.of("gateway", "sql")
    gateway_fsyncs = [path for path in work.of("gateway", "fsync").elements() if "probe" not in path]
    log_fsyncs = [path for path in work.of("metadata", "fsync").elements() if path.endswith(".log")]
    assert COUNTED <= work.entries <= 1.3 * COUNTED
    assert COUNTED < gateway_sql.total() <= 250 * COUNTED, gateway_sql.most_common(10)
    assert COUNTED < work.of("metadata", "sql").total() <= 100 * COUNTED
    assert len(gateway_fsyncs) <= 4 * BLOBS * COUNTED + 1  # Of each blob, its record and their directories.
    assert COUNTED <= len(log_fsyncs) <= 3 * COUNTED


def assert_within_budget_of_copies(*members: Work) -> None:
    """The senders and the receivers together."""
    calls = [call for work in members for call in work.calls]
    for_copies = ("sent-batches", "keep", "blobs/sha256", "blob-batches", "uploads", "upload-mirrors", "fetches")
    requests = Counter(call.detail for call in calls if call.kind == "request" and call.detail.startswith(for_copies))
    assert COUNTED <= requests["sent-batches"] <= requests.total() <= 3 * COUNTED, requests

    # A gateway refreshes its round trips every 10 s, checks its health, and waits on behalf of the members' gossip.
    ipc = Counter(call.detail for call in calls if (call.process, call.kind) == ("gateway", "ipc"))
    to_replicator = {name.title().replace("_", "") for name in vars(ReplicatorService)}
    assert {"FetchCopies", "Subscribe"} < to_replicator
    assert to_replicator & set(ipc) <= {"Report", "Status", "UntilInventoryChanged"}
    assert ipc["Report"] < COUNTED / 2

    receivers = Counter((call.process, call.kind) for work in members[1:] for call in work.calls)
    assert 2 * BLOBS * COUNTED <= receivers["gateway", "fsync"] <= 2 * BLOBS * COUNTED + 10
    assert receivers["gateway", "job"] <= 3 * BLOBS * COUNTED
    assert receivers["replicator", "fsync"] == 0


def test_idle_metadata_servers_wake_up_rarely(cluster):
    """Each count covers five seconds, which is the longest period of the log. Work from the start only delays it."""
    pids = [
        pid
        for member in MEMBERS
        for pid in cluster[member].pids()
        if procfs.command_line(pid).startswith(b"meridian: metadata")
    ]
    samples = deque(maxlen=11)

    def is_within_budget():
        time.sleep(0.5)
        samples.append((time.monotonic(), [procfs.wake_ups(pid) for pid in pids]))
        (started_at, before), (ended_at, after) = samples[0], samples[-1]
        if len(samples) < samples.maxlen:
            return False
        *followers, leader = sorted(
            (new - old) / (ended_at - started_at) for old, new in zip(before, after, strict=True)
        )
        return len(followers) == 2 and 0 < max(followers) <= 150 and leader <= 250

    eventually(is_within_budget)


def test_work_of_a_push_stays_within_its_budget_as_the_state_grows(
    cluster: ProcessCluster, client: httpx.Client
) -> None:
    for earlier_pushes, interval_seconds in ((1, 0), (UNCOUNTED, 1)):
        push_with_copies(cluster, client, earlier_pushes)
        with counting(cluster["eu"]) as work, counting(cluster["us"]) as us, counting(cluster["ap"]) as ap:
            push_with_copies(cluster, client, COUNTED, interval_seconds)
        assert_within_budget_of_pushes(work)
        assert_within_budget_of_copies(work, us, ap)


def test_pull_writes_nothing_and_takes_few_statements(cluster: ProcessCluster, client: httpx.Client) -> None:
    images = push_with_copies(cluster, client, COUNTED)
    with counting(cluster["eu"]) as work:
        for tag, digests in images.items():
            assert oci.send(client, oci.get_manifest(REPOSITORY, tag)).status_code == 200
            for digest in digests:
                assert oci.send(client, oci.get_blob(REPOSITORY, digest)).status_code == 200

    gateway_sql = work.of("gateway", "sql")
    assert work.entries < COUNTED  # Controllers write now and then.
    assert COUNTED < gateway_sql.total() <= 60 * COUNTED, gateway_sql.most_common(10)
    assert [path for path in work.of("gateway", "fsync") if "probe" not in path] == []
