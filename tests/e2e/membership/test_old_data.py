"""The logs, snapshots and backups of real earlier releases: entries from before version 10 are never applied."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.harness.cluster import ProcessCluster, loopback_cluster
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess
from node.pki.ca import encode_key, generate_key
from tests.support.cli import fails, succeeds
from tests.support.membership.checks import push_tag, read_tag
from tests.support.nodes import exit_reason, running_node, wait_until_ready
from tests.support.upgrade.old_build import extract_release
from tests.support.upgrade.previous_release import (
    OLD_RELEASE,
    SETTINGS,
    file_contents,
    join_from_snapshot,
    old_cluster,
    run_old,
    start_old,
)
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(500)]


@pytest.fixture(scope="module")
def old_build(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return extract_release(OLD_RELEASE, tmp_path_factory.mktemp("old"))


@pytest.fixture
def standalone(tmp_path: Path) -> Iterator[NodeProcess]:
    """A standalone node that has not been started."""
    with running_node(tmp_path / "standalone", gateways=1, start=False) as node:
        yield node


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    """The member eu, which has not been started. It uses `cluster.ca_key`, so a restore makes it the first member."""
    (tmp_path / "ca.key").write_bytes(encode_key(generate_key()))
    no_certificate = dict.fromkeys(("cluster.ca", "cluster.certificate", "cluster.key"))
    settings = {**SETTINGS, **no_certificate, "cluster.ca_key": "../ca.key"}
    with loopback_cluster(tmp_path, ["eu"], settings, relayed=(), prefix=KILL_ON_PARENT_EXIT) as members:
        yield members


def assert_refused(node: NodeProcess) -> None:
    """Check that this build refuses the data of a stopped node, names the way out, and changes no file."""
    before = file_contents(node.data_dir)
    node.use_source_root(None)
    node.start()
    assert "Meridian 0.10" in exit_reason(node)
    assert file_contents(node.data_dir) == before


def run_until_failure(build: Path, node: NodeProcess, reason: str) -> None:
    node.use_source_root(build)
    node.start()
    eventually(lambda: reason in node.log_file.read_text())
    node.kill()


def start_upgraded(node: NodeProcess) -> None:
    node.use_source_root(None)
    node.start_and_wait()
    eventually(node.is_upgraded)


def test_data_and_backup_of_release_0_9_must_go_through_0_10(
    old_build: Path, standalone: NodeProcess, cluster: ProcessCluster, tmp_path: Path
) -> None:
    older_build = extract_release("0.9.0", tmp_path / "older")
    backup = tmp_path / "backup"
    start_old(older_build, standalone, version=9)
    push_tag(standalone, "v1")
    run_old(older_build, standalone, "backup", "create", str(backup))
    standalone.kill()
    assert_refused(standalone)

    before = file_contents(backup)
    assert "with Meridian 0.10 first" in fails(cluster["eu"].directory, 1, "backup", "restore", str(backup))
    assert file_contents(backup) == before

    start_old(old_build, standalone)
    standalone.stop()
    start_upgraded(standalone)
    assert read_tag(standalone, "v1") == b"content"


def test_lost_state_is_rebuilt_by_the_release_that_started_the_log(old_build: Path, standalone: NodeProcess) -> None:
    start_old(old_build, standalone)
    push_tag(standalone, "old")
    standalone.stop()
    start_upgraded(standalone)
    push_tag(standalone, "new")
    standalone.stop()

    shutil.rmtree(standalone.data_dir / "state")
    assert_refused(standalone)

    run_until_failure(old_build, standalone, "upgraded to cluster version 11")
    start_upgraded(standalone)
    assert read_tag(standalone, "old") == read_tag(standalone, "new") == b"content"


def test_release_0_10_does_not_apply_a_log_of_this_build(
    old_build: Path, standalone: NodeProcess, cluster: ProcessCluster
) -> None:
    for node, reason in ((standalone, "cannot decode log entry 1"), (cluster["eu"], "meridian cluster rejoin")):
        start_upgraded(node)
        push_tag(node, "v1")
        node.stop()
        shutil.rmtree(node.data_dir / "state")

        run_until_failure(old_build, node, reason)
        start_upgraded(node)
        assert read_tag(node, "v1") == b"content"


def test_empty_node_of_release_0_10_joins_once_it_is_upgraded(old_build: Path, cluster: ProcessCluster) -> None:
    start_upgraded(cluster["eu"])
    push_tag(cluster["eu"], "v1")
    cluster["eu"].stop()
    cluster["eu"].configure({"cluster.bootstrap": ""})
    start_upgraded(cluster["eu"])

    us = cluster.add("us")
    us.use_source_root(old_build)
    us.start()
    cluster["eu"].wait_for("membership_change_waiting")
    us.wait_for("metadata_serving")
    us.stop()

    start_upgraded(us)
    assert read_tag(us, "v1") == b"content"


def test_new_member_follows_a_leader_of_release_0_10(old_build: Path, tmp_path: Path) -> None:
    with old_cluster(old_build, tmp_path, "eu", "us") as cluster:
        push_tag(cluster["eu"], "v1")
        join_from_snapshot(cluster, cluster.add("ap"))

        us = cluster["us"]
        us.stop()
        shutil.rmtree(us.data_dir / "state")
        assert_refused(us)
        assert "Meridian 0.10" in fails(us.directory, 1, "cluster", "recover", "--yes")

        succeeds(us.directory, "cluster", "rejoin", "--yes")
        join_from_snapshot(cluster, us)
        assert read_tag(us, "v1") == b"content"


def test_backup_of_release_0_10_is_restored_and_gets_another_member(
    old_build: Path, standalone: NodeProcess, cluster: ProcessCluster, tmp_path: Path
) -> None:
    backup = str(tmp_path / "backup")
    start_old(old_build, standalone)
    push_tag(standalone, "v1")
    run_old(old_build, standalone, "backup", "create", backup)
    standalone.kill()

    succeeds(cluster["eu"].directory, "backup", "restore", backup)
    cluster["eu"].configure({"cluster.bootstrap": ""})
    start_upgraded(cluster["eu"])
    wait_until_ready(cluster["eu"])
    join_from_snapshot(cluster, cluster.add("us"))
    assert read_tag(cluster["us"], "v1") == b"content"
