"""Backups of real nodes under load, and restoring them after every node has been destroyed."""

from __future__ import annotations

import json
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

import pytest
import yaml

from bench.harness.s3_server import SeaweedServer
from chaos.harness.cluster import can_isolate
from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from consensus.system import entropy
from tests.support.cli import meridian
from tests.support.content import MIB, noise
from tests.support.nodes import blobs_at, running_cluster, running_node, set_policy
from tests.support.oci_client import push_image, push_layers
from tests.support.runbooks import runbook
from tests.support.storage.buckets import BUCKET, node_settings, settings
from tests.support.waiting import eventually


def _run(node: NodeProcess, *arguments: str, code: int = 0) -> subprocess.CompletedProcess[str]:
    result = meridian(*arguments, cwd=node.directory)
    assert (result.returncode, "Traceback" in result.stderr) == (code, False), result.stderr
    return result


def _push_until(stop: threading.Event, node: NodeProcess, acknowledged: list[str]) -> None:
    with node.client() as client:
        for number in count():
            push_image(client, tag := f"{node.directory.name}-{number}")
            acknowledged.append(tag)
            if stop.wait(0.3):
                return


def _assert_pulls(node: NodeProcess, tags: list[str]) -> None:
    with node.client() as client:
        for tag in tags:
            manifest = client.get(f"/v2/team/app/manifests/{tag}").raise_for_status().json()
            for blob in (manifest["config"], *manifest["layers"]):
                assert digest_of(client.get(f"/v2/team/app/blobs/{blob['digest']}").content) == blob["digest"]


def _schedules(node: NodeProcess) -> dict[str, dict[str, object]]:
    return {each["name"]: each for each in node.api("/backup-schedules").json().get("schedules", ())}


@pytest.mark.timeout(300)
def test_back_up_under_load_destroy_every_node_and_restore(tmp_path: Path) -> None:
    destination, passphrase, schedule = tmp_path / "backups", tmp_path / "passphrase", tmp_path / "schedule.yaml"
    passphrase.write_text("secret\n")
    spec = {"destination": str(destination), "passphrase": "secret", "keep": 1}
    schedule.write_text(yaml.safe_dump({"kind": "BackupSchedule", "name": "nightly", "spec": spec}))
    paths = {"/mnt/backups/meridian": destination, "/etc/meridian/passphrase": passphrase, "schedule.yaml": schedule}
    with runbook("back-up.md") as book:
        with running_cluster(tmp_path / "old", "eu", "us", "ap", gateways=1, relayed=()) as cluster:
            eu, stop, acknowledged = cluster["eu"], threading.Event(), list[str]()
            _run(eu, *book.arguments("apply", paths))
            assert "storage.backup_destinations" in str(eventually(lambda: _schedules(eu)["nightly"]["error"]))
            with ThreadPoolExecutor() as pool:
                pushers = [pool.submit(_push_until, stop, node, acknowledged) for node in cluster.nodes.values()]
                try:
                    eventually(lambda: {"eu-2", "us-2", "ap-2"} <= {*acknowledged})
                    before = [*acknowledged]
                    _run(eu, *book.arguments("backup create", paths))
                finally:
                    stop.set()
            assert [each.exception() for each in pushers] == [None] * 3
            assert len(acknowledged) > len(before)
            with eu.client() as client:
                client.delete("/v2/team/app/manifests/us-0").raise_for_status()
            _run(eu, *book.arguments("backup restore", paths))
            _assert_pulls(eu, ["us-0"])
            exported = _run(eu, "export").stdout
        shutil.rmtree(tmp_path / "old")

        allowed = {"storage.backup_destinations": [str(destination)]}
        with running_node(tmp_path / "new", gateways=1, settings=allowed, start=False) as node:
            _run(node, *book.arguments("backup restore", {**paths, "/etc/meridian/meridian.toml": node.config_file}))
            node.start_and_wait()
            _assert_pulls(node, before)
            assert _run(node, "export").stdout == exported
            with node.client() as client:
                push_image(client, "after")

            _run(node, *book.arguments("admin resume-outbound", paths), "--yes")
            # The restored schedule can decrypt its passphrase, and it prunes only the backups that it takes itself.
            first = eventually(lambda: _schedules(node)["nightly"]["backup"])
            node.apply({"kind": "BackupSchedule", "name": "nightly", "spec": {**spec, "interval": "1h"}})
            eventually(lambda: _schedules(node)["nightly"]["backup"] != first)
            listed = json.loads(_run(node, *book.arguments("backup list", paths), "--json").stdout)["backups"]
            assert [each["schedule"] for each in listed] == ["", "nightly"]
            assert listed[1]["id"] in _run(node, *book.arguments("backup list")).stdout
            assert 'backup_last_success_timestamp_seconds{schedule="nightly"}' in node.admin("/metrics").text

        damaged = next(destination.glob("objects/*/*"))
        damaged.write_bytes(bytes(damaged.stat().st_size))
        report = _run(node, *book.arguments("backup verify", paths), code=1).stdout
        assert f"{damaged.relative_to(destination)}: the content fails authentication" in report


@pytest.mark.timeout(300)
def test_scheduled_backup_is_whole_or_fails_whichever_member_leads(tmp_path: Path) -> None:
    shared = str(tmp_path / "backups")
    allowed = {name: {"storage.backup_destinations": [shared]} for name in ("eu", "us", "ap")}
    with running_cluster(tmp_path, "eu", "us", "ap", gateways=1, relayed=(), settings=allowed) as cluster:
        eu = cluster["eu"]

        def run_schedule(**fields: object) -> dict[str, object]:
            spec = {"destination": shared, "passphrase": "secret", **fields}
            eu.apply({"kind": "BackupSchedule", "name": "daily", "spec": spec})
            version = eu.api("/resources/BackupSchedule/daily").json()["version"]
            eventually(lambda: _schedules(eu)["daily"]["version"] == version)
            return _schedules(eu)["daily"]

        set_policy(eu, residency=[{"repositories": ["team/app"], "denied_regions": ["eu", "ap"]}])
        with cluster["us"].client() as client:
            push_image(client, "v1")
        _run(eu, "admin", "move-leader", "eu")

        whole = run_schedule(region="vault")
        assert (whole["error"], whole["member"], whole["denied_images"]) == ("", "us", 0)
        assert "lacks 1 images (team/app:v1)" in str(run_schedule()["error"])
        eventually(lambda: 'backup_last_run_failed{schedule="daily"} 1' in eu.admin("/metrics").text)
        assert "team/app:v1" in _run(eu, "doctor", code=1).stdout
        scoped = run_schedule(except_repositories=["team/**"])
        assert (scoped["error"], scoped["excluded_images"]) == ("", 1)


@pytest.mark.slow
def test_schedule_fails_if_the_members_do_not_share_its_directory(tmp_path: Path) -> None:
    if not can_isolate():
        pytest.skip("needs mount namespaces")
    destination = str(tmp_path / "eu/backups")
    allowed = {name: {"storage.backup_destinations": [destination]} for name in ("eu", "us")}
    with running_cluster(tmp_path, "eu", "us", gateways=1, relayed=(), settings=allowed, isolated=True) as cluster:
        spec = {"destination": destination, "without_secrets": True}
        cluster["eu"].apply({"kind": "BackupSchedule", "name": "daily", "spec": spec})
        error = eventually(lambda: _schedules(cluster["eu"])["daily"]["error"])
        assert "on eu, but not in that directory on us" in str(error)


@pytest.mark.slow
def test_encrypted_backup_in_s3_and_a_restore_to_s3(tmp_path: Path, s3_server: SeaweedServer) -> None:
    run, layer = entropy.token_bytes(4).hex(), noise(11 * MIB)
    url = f"s3://{BUCKET}/{run}/backups?endpoint={s3_server.endpoint}&credentials={s3_server.credentials}"
    (tmp_path / "passphrase").write_text("secret")
    target = (url, "--passphrase-file", str(tmp_path / "passphrase"))
    with running_cluster(tmp_path / "old", "eu", "us", "ap", gateways=1, relayed=()) as cluster:
        # These rules keep the blobs from being copied to other regions.
        rules = [
            {"repositories": ["team/app"], "denied_regions": ["eu"]},
            {"repositories": ["only/ap"], "denied_regions": ["eu", "us"]},
        ]
        set_policy(cluster["eu"], residency=rules)
        with cluster["ap"].client() as client:
            push_layers(client, "large", b"{}", layer)
            push_image(client, "v1", "only/ap")
        denied = _run(cluster["eu"], "backup", "create", *target, "--region", "ap", code=1)
        assert "denied by a residency rule: team/app:large" in denied.stdout
        assert "the backup lacks 2 images" in denied.stderr
        scoped = _run(cluster["us"], "backup", "create", *target, "--except-repository=only/*", "--json")
        partial = json.loads(scoped.stdout)
        assert (partial["excluded_images"], partial["copied_bytes"]) == (["only/ap:v1"], len(layer) + 2)
        assert json.loads(_run(cluster["ap"], "backup", "create", *target, "--json").stdout)["complete"]
        assert not blobs_at(cluster["eu"])

        cluster["ap"].kill()
        set_policy(cluster["us"])
        incomplete = _run(cluster["eu"], "backup", "create", str(tmp_path / "directory"), "--without-secrets", code=1)
        assert "unavailable: only/ap:v1" in incomplete.stdout

    in_bucket = {**node_settings(settings(s3_server, f"{run}/store/")), "node.region": "ap"}
    with running_node(tmp_path / "new", gateways=1, settings=in_bucket, start=False) as node:
        assert "is encrypted" in _run(node, "backup", "restore", url, code=1).stderr
        assert not (node.data_dir / "restoring").exists()
        report = _run(node, "backup", "verify", *target, code=1).stdout
        assert (report.count("is incomplete"), "damaged or missing files: 0" in report) == (1, True)
        _run(node, "backup", "restore", *target)
        node.start_and_wait()
        _assert_pulls(node, ["large"])
        assert json.loads(_run(node, "backup", "create", *target, "--json").stdout)["copied_bytes"] == 0
