"""Replication policies in a cluster of three members: placement rules and residency rules."""

from __future__ import annotations

import json
import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from chaos.harness.client import upload_path
from chaos.harness.cluster import ProcessCluster
from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from chaos.harness.policy import OWNER, policy_documents
from tests.support.cli import meridian
from tests.support.content import MIB
from tests.support.nodes import (
    apply_command,
    blobs_at,
    fetched_bytes,
    frozen_child,
    get_command,
    replication_status,
    running_cluster,
    set_policy,
    show_image,
    wait_until_ready,
)
from tests.support.oci_client import push_blob, push_layers, retry_on_503
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

PLACEMENT_RULE = {"name": "all", "repositories": ["team/*"], "regions": ["eu", "us"]}
SIZE = 48 * MIB
RESIDENCY_RULE = {"repositories": ["hr/*"], "denied_regions": ["ap"]}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    with running_cluster(tmp_path, "eu", "us", "ap", gateways=1) as running:
        yield running


def pull_status(client: httpx.Client, digest: str, repository: str) -> int:
    """Return the status code of a blob pull, retrying while it is 503."""
    return int(eventually(lambda: (result := try_pull(client, digest, repository)) != 503 and result))


def try_pull(client: httpx.Client, digest: str, repository: str) -> int:
    return client.get(f"/v2/{repository}/blobs/{digest}").status_code


def preview(node: NodeProcess, **policy: Any) -> list[str]:
    """Return the notes of a dry run that replaces the policy, sorted by member."""
    result = apply_command(node, policy_documents(policy), "--owner", OWNER, "--prune", "--dry-run", "--json")
    assert result.returncode == 0, result
    return sorted(json.loads(result.stdout)["notes"])


def test_rule_replicates_images_and_their_referrers(cluster: ProcessCluster) -> None:
    eu, us, ap = (cluster[name] for name in ("eu", "us", "ap"))
    with eu.client() as client:
        before = push_layers(client, "before", os.urandom(MIB), os.urandom(5 * MIB))
        assert get_command(ap, "ReplicationRule", "--json").stdout == "[]\n"
        assert preview(ap, rules=[PLACEMENT_RULE]) == [
            "member ap in ap would fetch 0 blobs (0 bytes)",
            "member eu in eu would fetch 0 blobs (0 bytes)",
            f"member us in us would fetch 2 blobs ({6 * MIB:,} bytes)",
        ]
        assert not blobs_at(us)
        set_policy(ap, rules=[PLACEMENT_RULE])
        eventually(lambda: before <= blobs_at(us))
        after = push_layers(client, "after", os.urandom(MIB))
        digest = client.head("/v2/team/app/manifests/after").headers["docker-content-digest"]
        signature = push_layers(client, "", b"signature", subject=digest)
        elsewhere = push_layers(client, "v1", b"elsewhere", repository="tools")
        eventually(lambda: after | signature <= blobs_at(us))
        eventually(lambda: len(re.findall(r"(?m)^(eu|us) +yes", show_image(ap, "team/app:after").stdout)) == 2)
        explained = eventually(lambda: (result := show_image(us, "team/app:after", "--json")).stdout and result)
        locations = json.loads(explained.stdout)
        assert locations["blobs"] == 2
        assert {each["region"]: (each["role"], each["state"]) for each in locations["regions"]} == {
            "eu": ("required", "complete"),
            "us": ("required", "complete"),
            "ap": ("allowed", "incomplete"),
        }
    assert not blobs_at(ap)
    assert not elsewhere & blobs_at(us)


def test_residency_rule_holds_while_metadata_server_is_frozen(cluster: ProcessCluster) -> None:
    eu, ap = cluster["eu"], cluster["ap"]
    with eu.client() as at_eu, ap.client() as at_ap:
        uploads = [retry_on_503(lambda: client.post("/v2/hr/payroll/blobs/uploads/")) for client in (at_eu, at_ap)]  # noqa: B023
        locations = [upload_path(upload) for upload in uploads]
        for location in locations:
            assert at_ap.patch(location, content=b"before").status_code == 202
        with frozen_child(ap.child_pid("metadata")):
            set_policy(eu, residency=[RESIDENCY_RULE])
            assert at_ap.patch(locations[0], content=b"through ap").status_code in {403, 503}
            # An upload that began at ap may continue, but must not become a blob.
            commit_params = {"digest": digest_of(b"before")}
            assert at_ap.put(locations[1], params=commit_params).status_code in {403, 503}
        assert at_eu.get(locations[0]).headers["range"] == "0-5"
        for location in locations:
            eventually(lambda: at_ap.patch(location, content=b"through ap").status_code == 403)  # noqa: B023


@pytest.mark.raft_only
def test_unsatisfiable_and_unconfirmed_policies_are_reported(cluster: ProcessCluster) -> None:
    eu, us, ap = (cluster[name] for name in ("eu", "us", "ap"))
    unsatisfiable = policy_documents({"durability": [{"repositories": ["prod/*"], "copies": 4, "wait_on_push": True}]})
    previewed = apply_command(eu, unsatisfiable, "--dry-run")
    assert previewed.returncode == 0, previewed
    assert "pushes to prod/* will be rejected: they need copies in 4 regions" in previewed.stderr
    assert get_command(eu, "DurabilityRule", "--json").stdout == "[]\n"
    two = PLACEMENT_RULE | {"min_regions": 2}
    set_policy(eu, rules=[two], residency=[{"repositories": ["team/hr"], "denied_regions": ["us"]}])
    assert "ReplicationRule all has too few regions for some repositories" in get_command(us, "ReplicationRule").stderr
    with eu.client() as client:
        push_layers(client, "v1", b"one", repository="team/hr")
    explained = show_image(eu, "team/hr:v1")
    assert explained.returncode == 0, explained
    assert "ReplicationRule all needs more regions" in explained.stdout
    eventually(lambda: show_image(ap, "team/hr:v1").returncode == 0)
    eu.kill()
    us.kill()
    warning = "cannot confirm that this node's copy of the policy is the latest"  # Printed once the lease has expired.
    eventually(lambda: not ap.api("/replication/policy").json().get("confirmed", True))
    shown = get_command(ap, "ResidencyRule")
    assert ("cannot confirm" in shown.stderr, "team/hr" in shown.stdout) == (True, True), shown
    explained = show_image(ap, "team/hr:v1")
    assert (explained.returncode, "denied" in explained.stdout) == (0, True), explained
    assert warning in explained.stderr
    later = apply_command(ap, unsatisfiable)
    assert (later.returncode, later.stdout) == (3, ""), later


def received_bytes(node: NodeProcess) -> int:
    """Return the number of bytes that the node has received in its current transfers."""
    return sum(each["received_bytes"] for each in replication_status(node)["transfers"])


@pytest.mark.timeout(300)
def test_replication_resumes_after_replicator_and_node_kills(cluster: ProcessCluster) -> None:
    eu, us = cluster["eu"], cluster["us"]
    set_policy(eu, rules=[PLACEMENT_RULE])
    cluster.throttle(3e6)
    with eu.client() as client:
        blobs = push_layers(client, "large", os.urandom(SIZE), b"small")
        eventually(lambda: received_bytes(us) > 4 * MIB)
        os.kill(us.child_pid("replicator"), signal.SIGKILL)
        eventually(lambda: received_bytes(us) > 20 * MIB)
        us.kill()
        blobs |= push_layers(client, "meanwhile", b"pushed while us was down")
    us.start_and_wait()
    wait_until_ready(cluster["us"])
    eventually(lambda: blobs <= blobs_at(us))
    assert fetched_bytes(us) <= SIZE - 2 * MIB  # The fetch resumed from the parts that it had verified again.
    eventually(lambda: replication_status(us)["backlog"]["blobs"] == 0)


def test_residency_rule_keeps_blobs_out_of_a_region(cluster: ProcessCluster) -> None:
    eu, us, ap = (cluster[name] for name in ("eu", "us", "ap"))
    everywhere = PLACEMENT_RULE | {"repositories": ["**"], "regions": ["ap", "eu", "us"]}
    set_policy(eu, rules=[everywhere], residency=[RESIDENCY_RULE])
    version = eu.api("/replication/policy").json()["version"]
    with eu.client() as at_eu, ap.client() as at_ap:
        secret = push_layers(at_eu, "v1", b"salaries", b"names", repository="hr/payroll")
        common = push_layers(at_eu, "v1", b"common", b"for all", repository="team/app")
        eventually(lambda: common <= blobs_at(ap) and secret <= blobs_at(us))
        for digest in secret:
            assert pull_status(at_ap, digest, "hr/payroll") == 403
        assert at_ap.head("/v2/hr/payroll/manifests/v1").status_code == 200
        assert "a residency rule" in at_ap.get("/v2/hr/payroll/manifests/v1").text
        location = upload_path(at_eu.post("/v2/hr/payroll/blobs/uploads/"))
        assert at_ap.patch(location, content=b"through ap").status_code == 403
        waiting = meridian("image", "replicate", "hr/payroll:v1", "--region", "ap", "--timeout", "3", cwd=eu.directory)
        assert waiting.returncode == 1
        assert "a residency rule does not allow hr/payroll in ap" in waiting.stderr
        waiting = meridian("image", "replicate", "hr/payroll:v1", "--timeout", "30", cwd=eu.directory)
        assert (waiting.returncode, "skipped, because a residency rule" in waiting.stdout) == (0, True), waiting
        explained = show_image(ap, "hr/payroll:v1")
        assert explained.returncode == 0, explained
        rows = {line.split()[0]: line for line in explained.stdout.splitlines() if line}
        assert "barred by ResidencyRule" in rows["ap"]
        assert all("ReplicationRule" in rows[region] for region in ("eu", "us"))
        assert preview(eu, rules=[everywhere]) == [
            "member ap in ap would fetch 2 blobs (13 bytes)",
            "member eu in eu would fetch 0 blobs (0 bytes)",
            "member us in us would fetch 0 blobs (0 bytes)",
        ]
        (lifted,) = policy_documents({"residency": [RESIDENCY_RULE | {"denied_regions": ["us"]}]})
        rejected = apply_command(eu, [lifted | {"version": version - 1}])
        assert (rejected.returncode, rejected.stdout) == (1, "")
        assert f"expected version {version - 1}, but the resource has version {version}" in rejected.stderr
        for turn in range(5):  # A new policy applies in every region as soon as it is set.
            assert pull_status(at_ap, min(common), "team/app") == 200
            set_policy(
                (eu, us, ap)[turn % 3],
                residency=[RESIDENCY_RULE, {"repositories": ["team/*"], "denied_regions": ["ap"]}],
            )
            assert pull_status(at_ap, min(common), "team/app") == 403
            set_policy((us, ap, eu)[turn % 3], rules=[everywhere], residency=[RESIDENCY_RULE])
        eu.kill()
        for digest in secret:
            assert pull_status(at_ap, digest, "hr/payroll") == 403
    assert not secret & blobs_at(ap)
    assert not any((ap.data_dir / "downloads").iterdir())


@pytest.mark.timeout(300)
def test_new_residency_rule_removes_blobs_once_copied_elsewhere(tmp_path: Path) -> None:
    with running_cluster(tmp_path, "eu", "us", "ap", gateways=1) as cluster:
        eu, us, ap = (cluster[name] for name in ("eu", "us", "ap"))
        eu.change_settings(gc_grace="10s")  # New blobs are kept for this long.
        with ap.client() as client:
            secret = push_layers(client, "v1", b"salaries", os.urandom(5 * MIB), b"names", repository="hr/payroll")
            common = push_layers(client, "v1", b"common", b"names")
            deleted = push_blob(client, b"deleted")  # ap also removes this one, once it has confirmed its clock.
            assert retry_on_503(lambda: client.delete(f"/v2/team/app/blobs/{deleted}")).status_code == 202
        assert blobs_at(ap) == secret | common | {deleted}
        set_policy(eu, residency=[RESIDENCY_RULE])
        eventually(lambda: blobs_at(ap) == common, 120)
        ap.kill()
        for node in (eu, us):
            with node.client() as client:
                for digest in secret - common:
                    assert pull_status(client, digest, "hr/payroll") == 200


def test_region_outside_an_allow_list_refuses_older_and_newer_images(cluster: ProcessCluster) -> None:
    eu, ap = cluster["eu"], cluster["ap"]
    with eu.client() as at_eu, ap.client() as at_ap:
        older = push_layers(at_ap, "older", b"before the rule", repository="hr/payroll")
        set_policy(eu, residency=[{"repositories": ["hr/**"], "allowed_regions": ["eu", "us"]}])
        push_layers(at_eu, "newer", b"after the rule", repository="hr/payroll")

        for tag in ("older", "newer"):
            refusal = at_ap.get(f"/v2/hr/payroll/manifests/{tag}")
            assert refusal.status_code == 403
            assert "does not allow hr/payroll in region ap (ResidencyRule" in refusal.text
            waiting = meridian("image", "replicate", f"{eu.address}/hr/payroll:{tag}", "--json", cwd=eu.directory)
            assert waiting.returncode == 0, waiting
            states = {member["region"]: member["state"] for member in json.loads(waiting.stdout)["members"]}
            assert states == {"eu": "complete", "us": "complete", "ap": "denied"}

    assert blobs_at(ap) <= older
    audit = meridian("audit", "list", "--repository", "hr/payroll", cwd=eu.directory).stdout
    assert "request.denied" in audit
    assert "manifest.pulled" not in audit
