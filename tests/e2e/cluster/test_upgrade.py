"""Three real members are upgraded from the previous release to this build, and from this build to a simulated one."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from chaos.harness import oci
from chaos.harness.cluster import ProcessCluster, loopback_cluster
from chaos.harness.images import digest_of
from chaos.harness.node import KILL_ON_PARENT_EXIT, SHORT_LOG, NodeProcess, Settings
from consensus.db import files
from consensus.db.hash import state_hash
from consensus.system import sqlite
from consensus.version import MAX_CLUSTER_VERSION, RELEASE
from node.features.operations.members.upgrade import INTERVAL_SECONDS
from tests.support.management import document
from tests.support.membership.checks import readiness
from tests.support.nodes import TEST_SETTINGS, running_cluster, wait_until_ready
from tests.support.oci_client import push_blob, push_image, push_manifest, retry_on_503, send_with_retries
from tests.support.second_copies import assert_two_copies
from tests.support.upgrade.load import RegistryLoad, RetryingClient
from tests.support.upgrade.next_build import (
    FILLER,
    NEXT_RELEASE,
    NEXT_VERSION,
    PAUSE_FILE,
    PAUSED_FILE,
    UPGRADED_PREFIX,
    create_next_build,
)
from tests.support.upgrade.source_tree import (
    PREVIOUS_CLUSTER_VERSION,
    PREVIOUS_COMMIT,
    PREVIOUS_RELEASE,
    unpack_release,
)
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(300)

MEMBERS = ("eu", "us", "ap")
NEW_RESOURCE = {"kind": "NotePolicy", "name": "default", "spec": {"max_notes": 3}}
NEW_SETTINGS = {"default_copies": 1, "access": {"banner": "Welcome"}, "upgrade": {"hold": False}}
NEW_FIELD = {"kind": "ClusterSettings", "name": "default", "spec": NEW_SETTINGS}
TOO_OLD = (
    f"the cluster has been upgraded to cluster version {NEXT_VERSION}, but Meridian {RELEASE} supports versions up to "
    f"{MAX_CLUSTER_VERSION}: install a newer release"
)


@pytest.fixture(scope="module")
def next_build(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return create_next_build(tmp_path_factory.mktemp("next"))


@contextmanager
def held_cluster(directory: Path, build: Path, settings: Settings) -> Iterator[ProcessCluster]:
    """Yield a cluster whose members all run `build`, and whose settings hold this build's cluster version."""
    settings = {**TEST_SETTINGS, "node.gateways": 1, **settings}
    with loopback_cluster(directory, MEMBERS, settings, relayed=(), prefix=KILL_ON_PARENT_EXIT) as cluster:
        for name in ("eu", "us"):
            cluster[name].use_source_root(build)
            cluster[name].start()
        start(None, cluster["ap"])  # This member holds the version until the settings do.
        wait_until_ready(*cluster.nodes.values())
        wait_for_version(MAX_CLUSTER_VERSION, *cluster.nodes.values())
        set_hold(cluster["eu"], hold=True)
        assert cluster["ap"].stop() == 0
        start(build, cluster["ap"])
        yield cluster


def start(build: Path | None, *nodes: NodeProcess) -> None:
    """Start stopped nodes with a build (None for this one), and wait until they are ready."""
    for node in nodes:
        node.use_source_root(build)
        node.start()
    wait_until_ready(*nodes)


def install(build: Path | None, node: NodeProcess, load: RegistryLoad, release: str = NEXT_RELEASE) -> None:
    """Restart a node with another build. No push or pull may fail in the meantime."""
    assert node.stop() == 0
    start(build, node)
    assert node.admin("/status").json()["version"] == (release if build else RELEASE)
    load.wait_for_progress()


def post(node: NodeProcess, path: str, body: object) -> httpx.Response:
    return retry_on_503(lambda: node.api(path, body))


def set_hold(node: NodeProcess, *, hold: bool) -> None:
    node.change_settings(default_copies=1, upgrade={"hold": hold})


@contextmanager
def read_state(node: NodeProcess) -> Iterator[sqlite.Connection]:
    """Open a transaction on a node's state. This build's own readers would refuse a state that has been upgraded."""
    with closing(sqlite.connect(files.current(node.data_dir / "state"), "ro")) as connection:
        connection.execute("BEGIN")
        yield connection


def column(node: NodeProcess, query: str) -> list[Any]:
    with read_state(node) as connection:
        return [value for (value,) in connection.execute(query)]


def cluster_version(node: NodeProcess) -> int:
    return int(column(node, "SELECT cluster_version FROM meta")[0])


def wait_for_version(version: int, *nodes: NodeProcess) -> None:
    eventually(lambda: all(cluster_version(node) == version for node in nodes))


def assert_equal_states(cluster: ProcessCluster) -> None:
    """Wait until all members are at the same log index, and compare their state hashes."""

    def hashes_at_one_index() -> set[str] | None:
        indexes, hashes = set(), set()
        for node in cluster.nodes.values():
            with read_state(node) as connection:
                indexes.add(connection.execute("SELECT applied FROM meta").fetchone())
                hashes.add(state_hash(connection))
        return hashes if len(indexes) == 1 else None

    assert len(eventually(hashes_at_one_index)) == 1


def assert_upgraded_once(node: NodeProcess) -> None:
    """Check that the upgrade has rewritten the tags that precede it exactly once, and no others."""
    (entry,) = column(node, f"SELECT entry FROM events WHERE detail GLOB 'from * to {NEXT_VERSION}'")  # noqa: S608
    with read_state(node) as connection:
        tags = connection.execute("SELECT mod_index, actor FROM tags").fetchall()
    assert set(column(node, "SELECT note FROM events")) == {"none"}
    assert any(index < entry for index, _ in tags)
    assert [actor.count(UPGRADED_PREFIX) for _, actor in tags] == [int(index < entry) for index, _ in tags]


def assert_new_features_are_refused(node: NodeProcess) -> None:
    for name, response in {
        "add_note": post(node, "/notes", {"text": "too early"}),
        "NotePolicy": post(node, "/apply", {"resources": [NEW_RESOURCE]}),
        "access.banner": post(node, "/apply", {"resources": [NEW_FIELD]}),
    }.items():
        assert response.status_code == 400, response.text
        message = f"{name} needs cluster version {NEXT_VERSION}, but the cluster is at version {MAX_CLUSTER_VERSION}"
        assert message in response.json()["errors"][0]["message"]


def assert_version_stays(cluster: ProcessCluster, load: RegistryLoad) -> None:
    """Check that the cluster version is unchanged after the controller has had several chances to raise it."""

    def uptime() -> int:
        return int(cluster["eu"].admin("/status").json()["uptime_seconds"])

    end = uptime() + 3 * INTERVAL_SECONDS
    eventually(lambda: uptime() >= end)
    load.wait_for_progress()
    assert {cluster_version(node) for node in cluster.nodes.values()} == {MAX_CLUSTER_VERSION}


def assert_all_pullable(load: RegistryLoad, node: NodeProcess) -> None:
    with closing(RetryingClient([node.address])) as client:
        for image in load.pushed:
            client.pull(image)


def assert_pushes_have_two_copies(cluster: ProcessCluster) -> None:
    """Push to each member a small layer, and a large one in chunks, whose upload another member follows."""
    for node in cluster.nodes.values():
        small, large = os.urandom(1000), os.urandom(12_000_000)
        with node.client() as client:
            push_blob(client, small)
            location = retry_on_503(lambda: client.post("/v2/team/app/blobs/uploads/")).headers["location"]
            for chunk in (large[:6_000_000], large[6_000_000:]):
                location = client.patch(location, content=chunk).headers["location"]
            send_with_retries(client, oci.finish_upload(location, digest_of(large)))
        assert_two_copies(cluster, node, [small, large])


def stored_data(node: NodeProcess) -> dict[Path, str]:
    """Return the digests of a node's files, except for the lock and for the files that any SQLite reader creates."""
    paths = [path for path in node.data_dir.rglob("*") if path.is_file() and not path.name.endswith(("lock", "-shm"))]
    return {path: digest_of(path.read_bytes()) for path in paths if path.stat().st_size}


def assert_this_build_refuses_to_start(node: NodeProcess) -> None:
    before = stored_data(node)
    node.use_source_root(None)
    node.start()
    eventually(lambda: not node.is_running)
    assert node.stop() == 1
    assert TOO_OLD in node.wait_for("node_start_failed")["reason"]
    assert stored_data(node) == before


def test_rolling_upgrade_and_rollback_under_load(tmp_path: Path, next_build: Path) -> None:
    with running_cluster(tmp_path, *MEMBERS, gateways=1, relayed=()) as cluster:
        eu, us, ap = nodes = list(cluster.nodes.values())
        with RegistryLoad([node.address for node in nodes]) as load:
            load.wait_for_progress()
            install(next_build, eu, load)
            install(next_build, us, load)
            assert_new_features_are_refused(us)
            install(None, us, load)
            install(next_build, us, load)

            install(next_build, ap, load)
            wait_for_version(NEXT_VERSION, *nodes)
            post(eu, "/notes", {"text": "upgraded"}).raise_for_status()
            post(us, "/apply", {"resources": [NEW_FIELD]}).raise_for_status()
            load.wait_for_progress()

        assert not load.failures
        assert_equal_states(cluster)
        assert_upgraded_once(ap)
        assert set(column(ap, "SELECT name FROM tags")) == {image.tag for image in load.pushed}


@pytest.mark.slow
def test_rolling_upgrade_from_the_previous_release(tmp_path: Path) -> None:
    previous_build = unpack_release(PREVIOUS_COMMIT, tmp_path / "previous")

    def use_previous_build(cluster: ProcessCluster) -> None:
        for node in cluster.nodes.values():
            node.use_source_root(previous_build)

    with running_cluster(tmp_path, *MEMBERS, gateways=1, relayed=(), prepare=use_previous_build) as cluster:
        eu, us, ap = nodes = list(cluster.nodes.values())
        wait_for_version(PREVIOUS_CLUSTER_VERSION, *nodes)
        eu.change_settings(default_copies=2)
        eu.apply(document("DurabilityRule", "wait", {"repositories": ["**"], "copies": 2, "wait_on_push": True}))
        with RegistryLoad([node.address for node in nodes]) as load:
            load.wait_for_progress()
            install(None, eu, load)
            assert_pushes_have_two_copies(cluster)  # The new build sends to the old one.
            install(None, us, load)
            assert_pushes_have_two_copies(cluster)  # The old build sends to the new one.
            for leader in ("eu", "ap"):  # Each release leads members of the other one.
                post(eu, "/cluster/leader", {"member": leader}).raise_for_status()
                load.wait_for_progress()
            assert {cluster_version(node) for node in nodes} == {PREVIOUS_CLUSTER_VERSION}
            install(previous_build, us, load, PREVIOUS_RELEASE)
            install(None, us, load)
            install(None, ap, load)
            assert_pushes_have_two_copies(cluster)
            wait_for_version(MAX_CLUSTER_VERSION, *nodes)
            load.wait_for_progress()

        assert not load.failures
        assert_equal_states(cluster)
        assert_all_pullable(load, ap)


@pytest.mark.slow
def test_members_can_be_rolled_back_until_the_version_is_raised(tmp_path: Path, next_build: Path) -> None:
    with running_cluster(tmp_path, *MEMBERS, gateways=1, relayed=()) as cluster:
        eu, us, ap = nodes = list(cluster.nodes.values())
        with RegistryLoad([node.address for node in nodes]) as load:
            load.wait_for_progress()
            install(next_build, eu, load)
            install(next_build, us, load)
            post(
                eu, "/cluster/leader", {"member": "eu"}
            ).raise_for_status()  # Only a new build would raise the version.
            assert_version_stays(cluster, load)
            assert_new_features_are_refused(us)
            install(None, us, load)
            install(next_build, us, load)

            set_hold(eu, hold=True)
            install(next_build, ap, load)
            assert_version_stays(cluster, load)
            report = eu.api("/cluster/version").json()
            assert (report["held"], [each["release"] for each in report["members"]]) == (True, [NEXT_RELEASE] * 3)
            assert_new_features_are_refused(ap)
            install(None, eu, load)
            set_hold(eu, hold=False)

            install(next_build, eu, load)
            wait_for_version(NEXT_VERSION, *nodes)
            for name, node in cluster.nodes.items():
                post(node, "/notes", {"text": name}).raise_for_status()
            post(us, "/apply", {"resources": [NEW_RESOURCE]}).raise_for_status()
            load.wait_for_progress()

            assert ap.stop() == 0
            assert_this_build_refuses_to_start(ap)
            start(next_build, ap)
            load.wait_for_progress()
        assert not load.failures
        assert_equal_states(cluster)
        assert_upgraded_once(ap)
        assert column(ap, "SELECT text FROM test_notes ORDER BY id") == list(MEMBERS)
        assert column(ap, "SELECT name FROM resources WHERE kind = 'NotePolicy'") == ["default"]
        assert set(column(ap, "SELECT name FROM tags")) == {image.tag for image in load.pushed}


@pytest.mark.slow
def test_killing_every_member_during_the_upgrade_loses_nothing(tmp_path: Path, next_build: Path) -> None:
    with held_cluster(tmp_path, next_build, {}) as cluster:
        nodes = list(cluster.nodes.values())
        states = [node.data_dir / "state" for node in nodes]
        with RegistryLoad([node.address for node in nodes], backoff_seconds=()) as load:
            eventually(lambda: len(load.pushed) >= 10)
            for state in states:
                (state / PAUSE_FILE).touch()
            set_hold(cluster["eu"], hold=False)
            eventually(lambda: all((state / PAUSED_FILE).exists() for state in states))
            cluster.kill(MEMBERS)
        for state in states:
            assert FILLER in Path(f"{files.current(state)}-wal").read_bytes()  # Half of the upgrade is on disk.
            (state / PAUSE_FILE).unlink()
        # The other members must recover from the crash themselves, so only one state is opened here.
        assert cluster_version(cluster["eu"]) == MAX_CLUSTER_VERSION
        assert not column(cluster["eu"], "SELECT name FROM sqlite_schema WHERE name = 'test_notes'")

        start(next_build, *nodes)
        wait_for_version(NEXT_VERSION, *nodes)
        post(cluster["us"], "/notes", {"text": "after"}).raise_for_status()
        assert_all_pullable(load, cluster["ap"])
        assert_equal_states(cluster)
        assert_upgraded_once(cluster["ap"])
        assert column(cluster["ap"], "SELECT text FROM test_notes") == ["after"]


@pytest.mark.slow
@pytest.mark.parametrize("source", ["log", "snapshot"])
def test_old_build_that_missed_the_upgrade_stops_applying(tmp_path: Path, next_build: Path, source: str) -> None:
    with (
        held_cluster(tmp_path, next_build, SHORT_LOG if source == "snapshot" else {}) as cluster,
        cluster["eu"].client() as at_eu,
        cluster["ap"].client() as at_ap,
    ):
        eu, us, ap = cluster.nodes.values()
        outdated = push_image(at_ap, "v1")
        push_manifest(at_ap, "unchanged", outdated)
        # The gateway still reports that the member supports the next version, but the member receives no more entries.
        ap.signal(signal.SIGSTOP)  # The supervisor would replace the metadata server.
        os.kill(ap.child_pid("metadata"), signal.SIGSTOP)
        set_hold(eu, hold=False)
        wait_for_version(NEXT_VERSION, eu, us)
        ap.kill()
        (upgrade_index,) = column(eu, "SELECT max(entry) FROM events WHERE type = 'cluster.upgraded'")
        current = push_image(at_eu, "v2")
        push_manifest(at_eu, "v1", current)
        while source == "snapshot" and min(eu.first_log_index, us.first_log_index) <= upgrade_index + 1:
            push_manifest(at_eu, "padding", current + b" " * 60_000)

        ap.use_source_root(None)
        ap.start()
        eventually(lambda: TOO_OLD in readiness(ap))
        for restarts in (1, 2):  # The supervisor restarts the metadata server, which must stop at the same place.
            assert TOO_OLD in ap.wait_for("metadata_failed", restarts)["reason"]
            push_image(at_eu, f"later-{restarts}")
        response = at_ap.get("/v2/team/app/manifests/v1")
        is_marked_stale = response.content == outdated and "meridian-stale" in response.headers
        assert response.status_code == 503 or is_marked_stale, (response, response.headers)
        assert TOO_OLD in readiness(ap)
        assert not ap.events("lease_acquired")
        assert cluster_version(ap) == MAX_CLUSTER_VERSION
        assert column(ap, "SELECT applied FROM meta")[0] < upgrade_index
        assert ap.count_events("snapshot_installed") == 0

        assert ap.stop() == 0
        start(next_build, ap)
        assert retry_on_503(lambda: at_ap.get("/v2/team/app/manifests/v1")).content == current
        assert_equal_states(cluster)
        assert_upgraded_once(ap)
        assert bool(ap.count_events("snapshot_installed")) == (source == "snapshot")
