"""The database or the log of a node is damaged. A member repairs its database, and an operator repairs the rest."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from chaos.harness.access import call
from chaos.harness.cluster import ProcessCluster
from chaos.harness.node import NodeProcess
from node.runtime.alarm import read_alarm
from node.runtime.damaged_copies import MAX_COPIES
from tests.support.cli import meridian, succeeds
from tests.support.consensus import damage
from tests.support.nodes import running_cluster, running_node, wait_until_ready
from tests.support.oci_client import push_image, push_manifest, retry_on_503
from tests.support.partial_failures import Image, MonitoredCluster, monitored_cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    with running_cluster(tmp_path, "eu", "us", "ap", gateways=1, relayed=()) as running:
        yield running


def state_of(node: NodeProcess) -> Path:
    return node.data_dir / "state"


def kept_copies(node: NodeProcess) -> list[Path]:
    return sorted((node.data_dir / "damaged").glob("*"))


def state_check(node: NodeProcess) -> dict[str, str]:
    return next(check for check in node.admin("/status").json()["health"] if check["name"] == "state")


def start_check(node: NodeProcess) -> None:
    """Start the check that a cluster runs every six hours, which finds the damage that no read touches."""
    call(node, "POST", "/cluster/check")


def push(node: NodeProcess, tag: str) -> bytes:
    with node.client() as client:
        return push_image(client, tag)


def get(node: NodeProcess, tag: str) -> httpx.Response:
    with node.client() as client:
        return client.get(f"/v2/team/app/manifests/{tag}")


def pull(node: NodeProcess, tag: str) -> bytes:
    return retry_on_503(lambda: get(node, tag)).raise_for_status().content


def get_manifest(monitored: MonitoredCluster, member: str, image: Image) -> httpx.Response:
    with monitored.login(member, image.repository) as client:
        return client.get(f"/v2/{image.repository}/manifests/v1")


def survive_flipped_bit(monitored: MonitoredCluster, flipped: Image, intact: Image) -> None:
    """The leader has a flipped bit in a manifest. It repairs itself, and serves the other image meanwhile."""
    eu = monitored["eu"]
    member_id = (eu.data_dir / "wal" / "member").read_bytes()
    gateways = eu.pids_of("gateway")
    with monitored.pulling("eu", intact) as pulls:
        eventually(lambda: pulls.succeeded)
        damage.change_manifest(state_of(eu), flipped.manifest)
        response = get_manifest(monitored, "eu", flipped)
        assert response.status_code == 503 or response.content == flipped.manifest
        assert eu.wait_for("member_halted")["kind"] == "damaged"
        eu.wait_for("state_repaired")
        monitored.wait_for_recovery("eu")
    assert pulls.errors == []
    monitored.pull("eu", flipped)
    assert (eu.data_dir / "wal" / "member").read_bytes() == member_id
    assert eu.pids_of("gateway") == gateways
    assert read_alarm(eu.data_dir) is None
    (copy,) = kept_copies(eu)
    assert monitored.wait_for_finding("us", "eu", "state", str(copy))["severity"] == "warning"
    monitored.wait_for_alert("state", "eu")
    shutil.rmtree(copy)
    monitored.wait_for_alert("state")


def survive_zeroed_page(monitored: MonitoredCluster, intact: Image) -> None:
    """A page of us is lost while ap is down. It waits for a healthy majority."""
    us = monitored["us"]
    ap = monitored["ap"]
    ap.stop()
    database = damage.database_in(state_of(us))
    damage.zero_root_page(state_of(us), "tags")
    start_check(monitored["eu"])
    us.wait_for("member_halted")
    monitored.wait_for_healthz("us", 503)
    monitored.wait_for_healthz("us", 503, "local")
    with monitored.connect("us") as client:
        response = client.get("/v2/team/intact/manifests/v1")
    assert (response.status_code, "metadata is damaged" in response.text) == (503, True)
    monitored.pull("eu", intact)
    monitored.wait_for_alert("state", "us")
    eventually(lambda: any("only 1 of 3 voters are healthy" in row["problem"] for row in monitored.doctor("eu")))
    assert (damage.database_in(state_of(us)), kept_copies(us)) == (database, [])

    ap.start()
    us.wait_for("state_repaired")
    monitored.wait_for_recovery("us")
    monitored.pull("us", intact)


def survive_corrupt_log(monitored: MonitoredCluster, flipped: Image) -> None:
    """The log of ap is corrupt, which needs the operator."""
    ap = monitored["ap"]
    wait_until_ready(ap)
    ap.stop()
    damage.corrupt_log(ap.data_dir / "wal")
    if not (ap.data_dir / "wal" / "etcd").exists():  # On etcd, a member does not read its old Raft log.
        ap.start()
        finding = monitored.wait_for_finding("eu", "ap", "metadata", "the log is corrupt")
        assert "meridian admin rejoin" in finding["fix"]
        monitored.wait_for_healthz("ap", 503)
        ap.stop()
    succeeds(ap.directory, "admin", "rejoin", f"--config={ap.config_file}", "--yes")
    ap.start()
    wait_until_ready(ap)
    monitored.wait_for_recovery("ap")
    monitored.pull("ap", flipped)


def test_flipped_bit_zeroed_page_and_corrupt_log(tmp_path: Path) -> None:
    with monitored_cluster(tmp_path) as monitored:
        flipped = monitored.push("us", "team/flipped")
        intact = monitored.push("us", "team/intact")
        asyncio.run(monitored.cluster.move_leader("eu"))
        asyncio.run(monitored.cluster.wait_converged())

        survive_flipped_bit(monitored, flipped, intact)
        survive_zeroed_page(monitored, intact)
        survive_corrupt_log(monitored, flipped)


def test_standalone_node_serves_what_is_intact_and_names_the_cure(tmp_path: Path) -> None:
    with running_node(tmp_path / "node") as node:
        flipped = push(node, "flipped")
        intact = push(node, "intact")
        damage.change_manifest(state_of(node), flipped)

        response = get(node, "flipped")
        assert (response.status_code, "metadata is damaged" in response.text) == (503, True)
        assert get(node, "intact").content == intact
        eventually(lambda: state_check(node)["state"] == "degraded")
        assert state_check(node)["cure"].startswith("Push that manifest again")
        assert node.admin("/readyz").status_code == 200

        destination = tmp_path / "backups"
        options = (f"--config={node.config_file}", "--without-secrets")
        backup = meridian("backup", "create", str(destination), *options, cwd=node.directory)
        assert (backup.returncode, "does not match its digest" in backup.stderr) == (1, True)
        assert not [*destination.glob("backups/*"), *destination.glob("states/*")]

        with node.client() as client:
            push_manifest(client, "flipped", flipped)
        assert get(node, "flipped").content == flipped

        # No client reads this index, so the periodic search has to find the damage.
        damage.zero_root_page(state_of(node), "deleted_manifests_by_time")
        node.wait_for("member_halted")
        assert get(node, "intact").content == intact
        assert node.admin("/readyz").status_code == 503
        doctor = meridian("doctor", "--json", f"--config={node.config_file}", cwd=node.directory)
        (finding,) = (row for row in json.loads(doctor.stdout)["findings"] if row["check"] == "state")
        assert "the state database is damaged" in finding["problem"]
        assert f"move {state_of(node)} away" in finding["fix"]

        node.stop()
        state_of(node).rename(tmp_path / "old-state")
        node.start_and_wait()
        assert (pull(node, "flipped"), pull(node, "intact")) == (flipped, intact)
        assert read_alarm(node.data_dir) is None


@pytest.mark.parametrize("part", ["header", "current", "missing current", "missing database"])
def test_member_whose_database_cannot_be_opened_repairs_itself(cluster: ProcessCluster, part: str) -> None:
    eu, us, _ = cluster.nodes.values()
    before = push(us, "before")
    us.stop()
    meanwhile = push(eu, "meanwhile")
    if part == "header":
        damage.zero_header(state_of(us))
    elif part == "current":
        (state_of(us) / "CURRENT").write_bytes(b"\xff")
    elif part == "missing current":
        (state_of(us) / "CURRENT").unlink()
    else:
        damage.database_in(state_of(us)).unlink()

    us.start()
    us.wait_for("state_repaired")
    wait_until_ready(us)
    assert (pull(us, "before"), pull(us, "meanwhile")) == (before, meanwhile)
    assert push(us, "after") == pull(eu, "after")
    asyncio.run(cluster.wait_converged())


def test_learner_repairs_itself_until_it_reaches_the_limit(cluster: ProcessCluster) -> None:
    learner = cluster.add("sa", "learner")
    asyncio.run(cluster.start("sa"))
    manifest = push(learner, "v1")
    for count in range(1, MAX_COPIES + 1):
        damage.change_manifest(state_of(learner), manifest)
        meridian("admin", "check", f"--config={learner.config_file}", cwd=learner.directory)
        learner.wait_for("state_repaired", count)
        wait_until_ready(learner)

    damage.change_manifest(state_of(learner), manifest)
    start_check(cluster["eu"])
    assert "3 repairs within a day" in learner.wait_for("state_repair_delayed")["reason"]
    assert len(kept_copies(learner)) == MAX_COPIES
    assert push(learner, "v2") == pull(learner, "v2")

    shutil.rmtree(learner.data_dir / "damaged")
    learner.wait_for("state_repaired", MAX_COPIES + 1)
    assert pull(learner, "v1") == manifest


def test_same_bad_manifest_on_all_members_discards_nothing_and_keeps_the_quorum(cluster: ProcessCluster) -> None:
    members = list(cluster.nodes.values())
    eu = cluster["eu"]
    manifest = push(eu, "v1")
    asyncio.run(cluster.wait_converged())
    for member in members:
        damage.change_manifest(state_of(member), manifest)
    for member in members:
        assert get(member, "v1").status_code == 503
    check = meridian("admin", "check", "--json", f"--config={eu.config_file}", cwd=eu.directory)
    assert (check.returncode, {row["status"] for row in json.loads(check.stdout)["members"]}) == (1, {"damaged"})

    for member in members:
        member.wait_for("state_repair_delayed")
    assert push(eu, "v2") == pull(cluster["us"], "v2")
    assert [kept_copies(member) for member in members] == [[], [], []]

    with eu.client() as client:
        push_manifest(client, "v1", manifest)
    for member in members:
        assert pull(member, "v1") == manifest
    eventually(lambda: all(state_check(member)["state"] in ("ok", "warning") for member in members))


@pytest.mark.parametrize("event", ["member_halted", "state_repaired"])
def test_repair_survives_a_crash(cluster: ProcessCluster, event: str) -> None:
    eu, us, _ = cluster.nodes.values()
    manifest = push(us, "v1")
    damage.zero_root_page(state_of(us), "tags")
    start_check(eu)
    us.wait_for(event)
    us.kill()
    later = push(eu, "v2")

    us.start()
    wait_until_ready(us)
    assert (pull(us, "v1"), pull(us, "v2")) == (manifest, later)
    assert len(kept_copies(us)) == 1
    asyncio.run(cluster.wait_converged())
