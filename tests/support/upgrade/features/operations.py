"""The features of release 0.10 for operators. Each function sets one up, and returns its check."""

from __future__ import annotations

import os
import time
from functools import partial

from chaos.harness import oci
from chaos.harness.images import digest_of
from tests.support.cli import succeeds
from tests.support.consensus.etcd import ENGINE
from tests.support.distribution.servers import PASSWORD
from tests.support.lifecycle.receiver import SECRET
from tests.support.management import drill_summary
from tests.support.nodes import blobs_at
from tests.support.oci_client import retry_on_503, send_with_retries
from tests.support.upgrade.deployment import GC_GRACE_SECONDS, PASSPHRASE, Check, Deployment, Stage, eventually

LIMIT_BYTES_PER_SECOND = 512 * 1024


def complete_regions(deployment: Deployment, repository: str, tag: str) -> set[str]:
    def query_all_members() -> object:
        members = deployment.call("GET", f"/replication/images/{repository}/manifests/{tag}")["members"]
        return all(member["state"] != "unreachable" for member in members) and members

    members = eventually(query_all_members)
    return {member["region"] for member in members if member["state"] == "complete"}


def check_bandwidth_limit(deployment: Deployment) -> None:
    """A blob that takes two seconds at the limit does not reach ap much sooner."""
    blob = os.urandom(2 * LIMIT_BYTES_PER_SECOND)
    with deployment.client(deployment.cluster["eu"]) as source, deployment.client(deployment.cluster["ap"]) as target:
        started_at = time.monotonic()
        send_with_retries(source, oci.post_blob("throttled/app", blob))
        assert send_with_retries(target, oci.get_blob("throttled/app", digest_of(blob))).content == blob
        assert time.monotonic() - started_at > 1.5


def check_pull_only_region(deployment: Deployment) -> None:
    rule = {"spec": {"repositories": ["wide/**"], "regions": ["sa"]}}
    with deployment.client() as client:
        response = retry_on_503(lambda: client.put("/api/v1/resources/ReplicationRule/edge", json=rule))
    assert response.is_client_error
    assert "pull-only" in response.text


def check_prefetch(deployment: Deployment) -> None:
    """Three regions pull two releases, so all get the next one, although two copies would be enough."""
    repository = f"prefetched/{deployment.stage}"
    first = deployment.push(repository, "v1")
    second = deployment.push(repository, "v2")

    def counts(field: str) -> list[int]:
        """Return a statistic of each region. It covers only v1, because v2 has not been replaced."""
        explanation = deployment.call("GET", f"/replication/policy/images/{repository}/manifests/v1")
        return [stats[field] for region in explanation["regions"] for stats in region["pull_stats"]]

    eventually(lambda: counts("pushes") == [1, 1, 1])
    deployment.assert_served(repository, "v2", second)
    deployment.assert_served(repository, "v1", first)
    eventually(lambda: counts("pulled") == [1, 1, 1])
    deployment.push(repository, "v3")
    eventually(lambda: complete_regions(deployment, repository, "v3") == {"eu", "us", "ap"})


def replication(deployment: Deployment) -> Check:
    deployment.apply("ReplicationRule", "wide", repositories=["wide/**"], regions=["eu", "us", "ap"])
    deployment.apply("ResidencyRule", "resident", repositories=["resident/**"], regions=["ap"])
    deployment.apply("DurabilityRule", "durable", repositories=["durable/**"], copies=3)
    deployment.apply("BandwidthLimit", "links", bytes_per_second=LIMIT_BYTES_PER_SECOND, targets=["ap"])
    deployment.apply("PullOnlyRule", "edge", regions=["sa"])
    deployment.apply("PrefetchRule", "usual", repositories=["team/**", "prefetched/**"])
    resident = deployment.push("resident/app", "v1")
    layer = digest_of(resident.blobs[1])
    deployment.always_refuse(oci.get_blob("resident/app", layer), "region ap", "ap")
    deployment.always_refuse(oci.post_blob("resident/app", b"layer"), "region ap", "ap")

    def check() -> None:
        deployment.push("durable/app", deployment.stage)
        assert complete_regions(deployment, "durable/app", deployment.stage) == {"eu", "us", "ap"}
        deployment.push("wide/app", deployment.stage)
        eventually(lambda: complete_regions(deployment, "wide/app", deployment.stage) == {"eu", "us", "ap"})

        deployment.assert_served("resident/app", "v1", resident, "eu", "us")
        eventually(lambda: complete_regions(deployment, "resident/app", "v1") >= {"eu", "us"})
        assert layer not in blobs_at(deployment.cluster["ap"])

        check_bandwidth_limit(deployment)
        check_pull_only_region(deployment)
        check_prefetch(deployment)

    return check


def blob_safety(deployment: Deployment) -> Check:
    deployment.apply("CopyRule", "three", repositories=["copied/**"], copies=3)

    def check() -> None:
        deployment.push("copied/app", deployment.stage)
        eventually(lambda: len(complete_regions(deployment, "copied/app", deployment.stage)) == 3)
        assert deployment.call("GET", "/cluster/blobs")["lost_blobs"] == 0

    return check


def gc(deployment: Deployment) -> Check:
    def upload_garbage() -> str:
        content = f"garbage of the stage {deployment.stage}".encode()
        deployment.send(oci.post_blob("garbage/app", content))
        return digest_of(content)

    def is_linked(digest: str) -> bool:
        response = retry_on_503(lambda: deployment.writer.api(f"/replication/blobs/{digest}"))
        return response.status_code != 404 and bool(response.json()["repositories"])

    garbage: dict[Stage, str] = {}

    def check() -> None:
        garbage[deployment.stage] = upload_garbage()
        eventually(lambda: is_linked(garbage[deployment.stage]))
        assert deployment.call("GET", "/gc")["grace_seconds"] == GC_GRACE_SECONDS
        if deployment.stage is Stage.RAISED:
            eventually(lambda: not is_linked(garbage[Stage.ROLLED_BACK]), 4 * GC_GRACE_SECONDS)

    return check


def backup(deployment: Deployment) -> Check:
    destination = str(deployment.directory / "scheduled")
    deployment.apply(
        "BackupSchedule", "often", destination=destination, interval_seconds=60, keep=1, passphrase=PASSPHRASE
    )

    def has_succeeded_since(time_ms: float) -> bool:
        (schedule,) = deployment.call("GET", "/backup-schedules")["schedules"]
        return bool(schedule["last_success_ms"] > time_ms and not schedule["error"])

    def check() -> None:
        if deployment.stage is Stage.BEFORE:
            eventually(lambda: has_succeeded_since(0))
        elif deployment.stage is Stage.RAISED:  # The shortest interval is too long to wait for it at every stage.
            now_ms = time.time() * 1000
            eventually(lambda: has_succeeded_since(now_ms), 180)
            succeeds(deployment.directory, "backup", "verify", destination, MERIDIAN_PASSPHRASE=PASSPHRASE)

    return check


def cluster(deployment: Deployment) -> Check:
    hold = {"kind": "UpgradePolicy", "name": "default", "owner": "upgrade", "spec": {"hold": True}}
    deployment.call("POST", "/apply", resources=[hold])

    def check() -> None:
        version = deployment.call("GET", "/cluster/version")["cluster_version"]
        assert (version > 10) == (deployment.stage in (Stage.RAISED, Stage.RESTORED))
        eventually(lambda: all(member["up"] for member in deployment.call("GET", "/cluster/status")["members"]))

    return check


def divergence(deployment: Deployment) -> Check:
    def check() -> None:
        index = deployment.call("POST", "/cluster/check")["index"]
        eventually(lambda: deployment.call("GET", "/cluster/check", index=index)["result"] == "consistent")

    return check


def drills(deployment: Deployment) -> Check:
    old_record = deployment.call("POST", "/drill-reports", report=drill_summary())

    def check() -> None:
        record = deployment.call("POST", "/drill-reports", report=drill_summary(drill=deployment.stage))
        for client in deployment.clients():
            listed = {item["id"] for item in client.get("/api/v1/drill-reports").json()["items"]}
            if deployment.stage is Stage.RESTORED:  # A restore drops the reports, which describe the old cluster.
                assert listed == {record["id"]}
            else:
                assert listed >= {old_record["id"], record["id"]}

    return check


def enrollment(deployment: Deployment) -> Check:
    files = deployment.cluster.ca_files
    authority = deployment.call(
        "PUT", "/cluster/ca", certificate=files["ca.crt"].decode(), key=files["ca.key"].decode()
    )

    def check() -> None:
        if deployment.stage is not Stage.RESTORED:  # That cluster has a shared key instead.
            assert deployment.call("GET", "/cluster/ca")["fingerprint"] == authority["fingerprint"]
            assert deployment.call("POST", "/cluster/tokens")["tokens"]

    return check


def faults(deployment: Deployment) -> Check:
    def has_the_only_fault(region: str) -> bool:
        return [fault["region"] for fault in deployment.call("GET", "/faults")["faults"]] == [region]

    def check() -> None:
        for region in deployment.cluster.nodes:
            deployment.call("POST", f"/regions/{region}/fault", faults=["delay"], delay_ms=1, seconds=60)
            eventually(partial(has_the_only_fault, region))
            deployment.call("DELETE", f"/regions/{region}/fault")

    return check


def migration(deployment: Deployment) -> Check:
    def check() -> None:
        expected = "done" if ENGINE == "etcd" else "none"  # A cluster on etcd starts on Raft, and migrates at once.
        assert deployment.call("GET", "/cluster/migration")["phase"] == expected

    return check


def regions(deployment: Deployment) -> Check:
    def serving_regions() -> set[str]:
        listed = deployment.call("GET", "/regions")["regions"]
        return {region["region"] for region in listed if region["members"][0]["healthy"] and not region["drained"]}

    def check() -> None:
        eventually(lambda: serving_regions() == {"eu", "us", "ap"})  # Each member is drained for its restarts.

    return check


def resources(deployment: Deployment) -> Check:
    def check() -> None:
        """An export from any member can be applied again, and has no secrets."""
        for client in deployment.clients():
            response = client.get("/api/v1/resources", params={"limit": 1000}).raise_for_status()
            assert not any(secret in response.text for secret in (PASSPHRASE, PASSWORD, SECRET))
            changed_by_checks = ("Robot", "RoleBinding", "AdvisorySource")
            documents = [item for item in response.json()["items"] if item["kind"] not in changed_by_checks]
            changes = deployment.call("POST", "/apply", resources=documents, dry_run=True)["changes"]
            changed = [change for change in changes if change["action"] != "unchanged"]
            assert len(changes) == len(documents) > 0
            assert not changed, changed

    return check


FEATURES = (
    backup,
    gc,
    replication,
    blob_safety,
    cluster,
    divergence,
    drills,
    enrollment,
    faults,
    migration,
    regions,
    resources,
)
