"""Applies the Terraform examples against moto, boots the nodes of the small one in containers, and destroys both."""

from __future__ import annotations

import base64
import hashlib
import json
import os
import re
import sys
import tarfile
import time
import tomllib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from node.config import loader
from tests.support.deploy.aws import BUNDLE, Moto, Tofu, running_moto
from tests.support.deploy.hosts import CONFIG
from tests.support.deploy.instances import Instance, instances
from tests.support.deploy.tools import run, run_unchecked, tool
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(1800)

REGIONS = {"eu": "eu-central-1", "us": "us-east-2", "ap": "ap-southeast-1"}
FOURTH_REGION = '    af = { aws_region = "af-south-1", cidr = "10.74.0.0/24" }\n'  # Its name sorts before the others.
JOIN_SECONDS = 300
LOCAL_HEALTH = "/healthz?scope=local"


@dataclass(frozen=True)
class Deployment:
    moto: Moto
    tofu: Tofu


@dataclass(frozen=True)
class Cluster:
    """The booted nodes, and a registry client that is logged in as admin."""

    moto: Moto
    nodes: dict[str, Instance]

    def crane(self, *arguments: str | Path) -> str:
        variables = {"DOCKER_CONFIG": str(self.moto.directory)}
        return run(*self.moto.prefix, tool("crane"), "--insecure", *arguments, variables=variables)

    def reference(self, node: str, tag: str) -> str:
        return f"{self.nodes[node].address}:5000/team/app:{tag}"

    def push(self, node: str, tag: str) -> str:
        """Push an image with a random layer, and return its digest."""
        (content := self.moto.directory / "content").write_bytes(os.urandom(1_000_000))
        with tarfile.open(layer := self.moto.directory / "layer.tar", "w") as archive:
            archive.add(content, "content")
        self.crane("append", "--oci-empty-base", f"--new_layer={layer}", f"--new_tag={self.reference(node, tag)}")
        return self.crane("digest", self.reference(node, tag))

    def pull(self, node: str, tag: str) -> str:
        """Download and verify an image with its layers, and return its digest."""
        self.crane("validate", f"--remote={self.reference(node, tag)}")
        return self.crane("digest", self.reference(node, tag))

    def wait_for_three_voters(self, node: str) -> Any:
        """Wait until a node is ready and reports exactly three members, which are live voters. Return its report."""

        def healthy_status() -> Any:
            time.sleep(1)  # Each attempt starts a program.
            status = self.nodes[node].meridian("status") or {}
            members = [(each["member"], each["voter"], each["up"]) for each in status.get("members", ())]
            return sorted(members) == [(name, True, True) for name in sorted(self.nodes)] and status

        status = eventually(healthy_status, JOIN_SECONDS)
        eventually(lambda: self.nodes[node].succeeds("systemctl", "is-active", "meridian"))
        return status

    def removals(self, node: str) -> int:
        events = map(json.loads, self.nodes[node].run("meridian", "events", CONFIG, "--json").splitlines())
        return sum(event["type"] == "member.removed" for event in events)


def resources(tofu: Tofu, kind: str) -> list[dict[str, Any]]:
    """Return the attributes of every resource of a type, as the provider has read them from moto."""
    matching = (resource for resource in json.loads(tofu.state)["resources"] if resource["type"] == kind)
    return [instance["attributes"] for resource in matching for instance in resource["instances"]]


def probed_paths(moto: Moto, tofu: Tofu, zone_id: str) -> dict[str, dict[str, set[str]]]:
    """Follow the global name to its latency records. Return the paths that each needs to pass, by set and region."""
    paths = {group["arn"]: group["health_check"][0]["path"] for group in resources(tofu, "aws_lb_target_group")}
    paths |= {check["id"]: check["resource_path"] for check in resources(tofu, "aws_route53_health_check")}
    balancers = {balancer["arn"]: balancer["dns_name"] for balancer in resources(tofu, "aws_lb")}
    listeners = resources(tofu, "aws_lb_listener")

    def paths_of(record: Any) -> set[str]:
        assert record["AliasTarget"]["EvaluateTargetHealth"]
        name = record["AliasTarget"]["DNSName"].rstrip(".")
        own = [listener for listener in listeners if balancers[listener["load_balancer_arn"]] == name]
        checks = [record.get("HealthCheckId"), *(listener["default_action"][0]["target_group_arn"] for listener in own)]
        return {paths[check] for check in checks if check}

    records = moto("route53", "list-resource-record-sets", f"--hosted-zone-id={zone_id}")["ResourceRecordSets"]
    result = {}
    for failover in (record for record in records if "Failover" in record):
        alias = failover["AliasTarget"]
        assert (failover["Name"], alias["EvaluateTargetHealth"]) == ("registry.example.com.", True)
        latency = [record for record in records if record["Name"].rstrip(".") == alias["DNSName"].rstrip(".")]
        result[failover["Failover"]] = {record["Region"]: paths_of(record) for record in latency}
    return result


def in_every_region(*paths: str) -> dict[str, set[str]]:
    return {region: set(paths) for region in REGIONS.values()}


def metric_maximum(moto: Moto, alarm_name: str) -> float:
    """Return the highest value of the metric that an alarm in the region us watches."""
    region = REGIONS["us"]
    (alarm,) = moto("cloudwatch", "describe-alarms", f"--alarm-names={alarm_name}", region=region)["MetricAlarms"]
    assert alarm["AlarmActions"]
    metric = {name: alarm[name] for name in ("Namespace", "MetricName", "Dimensions")}
    window = {"StartTime": time.time() - 1800, "EndTime": time.time() + 60, "Period": 3600, "Statistics": ["Maximum"]}
    request = ("--cli-input-json", json.dumps(metric | window))
    points = moto("cloudwatch", "get-metric-statistics", *request, region=region)["Datapoints"]
    return float(max(point["Maximum"] for point in points))


def edit_module(tofu: Tofu, old: str, new: str) -> None:
    main = tofu.directory / "main.tf"
    main.write_text(main.read_text().replace(old, new))


def check_private_and_protected(moto: Moto, tofu: Tofu) -> None:
    assert probed_paths(moto, tofu, tofu.output("zone_id")) == {
        "PRIMARY": in_every_region("/healthz"),
        "SECONDARY": in_every_region(LOCAL_HEALTH),
    }
    assert [zone["Config"]["PrivateZone"] for zone in moto("route53", "list-hosted-zones")["HostedZones"]] == [True]
    assert all(balancer["internal"] for balancer in resources(tofu, "aws_lb"))
    assert "0.0.0.0/0" not in {rule["cidr_ipv4"] for rule in resources(tofu, "aws_vpc_security_group_ingress_rule")}

    certificates = {listener["certificate_arn"] for listener in resources(tofu, "aws_lb_listener")}
    assert certificates == set(json.loads(tofu.inputs["certificate_arns"]).values())
    boundaries = [role["permissions_boundary"] for role in resources(tofu, "aws_iam_role")]
    assert boundaries == 3 * [tofu.inputs["permissions_boundary_arn"]]

    bucket = f"--bucket={tofu.output('backups')['bucket']}"
    assert moto("s3api", "get-bucket-versioning", bucket)["Status"] == "Enabled"
    assert len(resources(tofu, "aws_cloudwatch_log_group")) == len(resources(tofu, "aws_sns_topic_subscription")) == 3


def destroy(moto: Moto, tofu: Tofu) -> None:
    tofu.apply("-destroy")
    assert json.loads(tofu.state)["resources"] == []
    assert {bucket["Name"] for bucket in moto("s3api", "list-buckets")["Buckets"]} <= {"releases"}  # A test made it.


@pytest.fixture(scope="class")
def small(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with running_moto(tmp_path_factory.mktemp("small")) as moto:
        tofu = moto.small_example()
        tofu.apply()
        yield Deployment(moto, tofu)


@pytest.fixture(scope="class")
def cluster(small: Deployment) -> Iterator[Cluster]:
    with instances(small.moto, small.tofu.output("nodes"), REGIONS) as nodes, ThreadPoolExecutor() as pool:
        list(pool.map(Instance.boot, nodes.values()))
        # Session Manager would run the command on its target, and the image has no sudo.
        target, command = re.findall(
            r"--target (\S+) .*'command=sudo -u meridian (.*)'", small.tofu.output("create_command")
        )[0]
        assert target == small.tofu.output("nodes")["ap-1"]["instance_id"]
        create = ("runuser", "-u", "meridian", "--", *command.split())
        eventually(lambda: nodes["ap-1"].succeeds(*create), JOIN_SECONDS, poll_seconds=3)

        cluster = Cluster(small.moto, nodes)
        cluster.wait_for_three_voters("eu-1")
        eventually(lambda: nodes["eu-1"].meridian("user", "list"))
        auth = base64.b64encode(f"admin:{small.moto.secret('meridian/admin-password', REGIONS['eu'])}".encode())
        auths = {f"{node.address}:5000": {"auth": auth.decode()} for node in nodes.values()}
        (small.moto.directory / "config.json").write_text(json.dumps({"auths": auths}))
        yield cluster


class TestSmallExample:
    """These tests share one deployment, which the last of them destroys."""

    def test_secrets_are_neither_in_the_state_nor_in_the_user_data(self, small: Deployment, cluster: Cluster) -> None:
        token = small.moto.secret("meridian/join-token", REGIONS["eu"])
        assert token == small.moto.secret("meridian/join-token", REGIONS["ap"])
        secrets = (token, small.moto.secret("meridian/admin-password", REGIONS["us"]), "PRIVATE KEY")
        for text in (small.tofu.state, *(node.user_data for node in cluster.nodes.values())):
            assert not [secret for secret in secrets if secret in text]

    def test_authenticated_push_is_pulled_from_another_region(self, cluster: Cluster, tmp_path: Path) -> None:
        assert cluster.push("eu-1", "first") == cluster.pull("us-1", "first")
        command = (*cluster.moto.prefix, tool("crane"), "--insecure", "manifest", cluster.reference("us-1", "first"))
        assert "UNAUTHORIZED" in run_unchecked(*command, variables={"DOCKER_CONFIG": str(tmp_path)}).stderr
        bucket = tomllib.loads(cluster.nodes["eu-1"].run("cat", "/etc/meridian/meridian.toml"))["s3"]["bucket"]
        objects = cluster.moto("s3api", "list-objects-v2", f"--bucket={bucket}", "--prefix=registry/bytes/")
        assert max(each["Size"] for each in objects["Contents"]) > 1_000_000

    def test_new_instance_with_the_old_volume_is_the_same_member(self, cluster: Cluster) -> None:
        removals = cluster.removals("us-1")
        cluster.nodes["eu-1"].terminate(lose_volume=False)
        digest = cluster.push("us-1", "while-down")
        cluster.nodes["eu-1"].boot()
        cluster.wait_for_three_voters("eu-1")
        assert cluster.removals("eu-1") == removals
        assert cluster.pull("eu-1", "while-down") == digest

    def test_node_with_an_empty_volume_replaces_its_old_member(self, cluster: Cluster) -> None:
        digest, removals = cluster.push("us-1", "before-loss"), cluster.removals("eu-1")
        cluster.nodes["us-1"].terminate(lose_volume=True)
        cluster.nodes["us-1"].boot()
        cluster.wait_for_three_voters("us-1")
        assert cluster.removals("us-1") == removals + 1
        assert cluster.pull("us-1", "before-loss") == cluster.pull("ap-1", "before-loss") == digest

    def test_first_member_with_an_empty_volume_waits_for_its_peers(self, cluster: Cluster) -> None:
        node, peers = cluster.nodes["ap-1"], [cluster.nodes["eu-1"], cluster.nodes["us-1"]]
        cluster_id, digest = cluster.wait_for_three_voters("eu-1")["cluster_id"], cluster.push("ap-1", "history")
        node.terminate(lose_volume=True)
        for peer in peers:
            peer.isolate(True)
        node.boot()
        eventually(lambda: node.events("node_waiting"), JOIN_SECONDS)
        assert not node.succeeds("runuser", "-u", "meridian", "--", "meridian", "cluster", "create", CONFIG)
        assert not node.succeeds("meridian", "admin", "node-status", CONFIG)
        for peer in peers:
            peer.isolate(False)
        assert cluster.wait_for_three_voters("ap-1")["cluster_id"] == cluster_id
        assert cluster.pull("ap-1", "history") == digest

    def test_service_reloads_and_restarts_even_without_aws(self, cluster: Cluster) -> None:
        node = cluster.nodes["eu-1"]
        node.run("systemctl", "reload", "meridian")
        eventually(lambda: node.events("node_reloaded"))
        node.run("systemctl", "set-environment", "AWS_ENDPOINT_URL=http://10.0.0.1:1", "AWS_MAX_ATTEMPTS=1")
        node.run("systemctl", "kill", "--kill-whom=main", "--signal=KILL", "meridian")
        eventually(lambda: len(node.events("metadata_serving")) == 2, JOIN_SECONDS)
        cluster.wait_for_three_voters("eu-1")
        node.run("systemctl", "stop", "meridian")
        assert node.run("systemctl", "show", "--value", "--property=Result", "meridian") == "success"
        node.run("systemctl", "unset-environment", "AWS_ENDPOINT_URL", "AWS_MAX_ATTEMPTS")
        node.run("systemctl", "start", "meridian")

    def test_global_name_fails_over_to_regions_without_a_quorum(self, small: Deployment) -> None:
        assert probed_paths(small.moto, small.tofu, small.tofu.inputs["zone_id"]) == {
            "PRIMARY": in_every_region("/healthz", LOCAL_HEALTH),
            "SECONDARY": in_every_region(LOCAL_HEALTH),
        }

    def test_private_zone_without_own_certificates_is_refused(self, small: Deployment) -> None:
        options = ("--name=example.com", "--caller-reference=private", "--hosted-zone-config=PrivateZone=true")
        vpc = f"--vpc=VPCRegion={REGIONS['eu']},VPCId={small.tofu.output('regions')['eu']['vpc_id']}"
        zone_id = small.moto("route53", "create-hosted-zone", *options, vpc)["HostedZone"]["Id"].rpartition("/")[2]
        with pytest.raises(AssertionError, match="zone_id is a private hosted zone"):
            small.tofu.plan("-refresh=false", f"-var=zone_id={zone_id}")

    def test_backups_are_scheduled_and_their_results_reach_the_alarms(
        self, small: Deployment, cluster: Cluster
    ) -> None:
        edit_module(small.tofu, "  deletion_protection", '  backups = { region = "us" }\n  deletion_protection')
        small.tofu.apply()
        node = cluster.nodes["us-1"]

        def schedule_after_monitoring() -> Any:
            for instance in cluster.nodes.values():
                instance.run("systemctl", "start", "meridian-monitor")
            (schedule,) = node.meridian("backup", "list")["schedules"]
            return schedule

        # The nodes reject the new destination until they have restarted.
        eventually(lambda: schedule_after_monitoring()["error"], JOIN_SECONDS)
        failed = schedule_after_monitoring()
        assert metric_maximum(small.moto, "meridian-backup-failed") == 1
        assert metric_maximum(small.moto, "meridian-backup-overdue") > 2 * 86400
        assert metric_maximum(small.moto, "meridian-us-no-quorum") == 1
        assert metric_maximum(small.moto, "meridian-us-disk-full") > 15
        assert schedule_after_monitoring()["version"] == failed["version"]

        for name, instance in cluster.nodes.items():
            instance.run("systemctl", "restart", "meridian")
            cluster.wait_for_three_voters(name)
        node.meridian("delete", "BackupSchedule", "terraform")
        eventually(lambda: schedule_after_monitoring()["last_success_ms"], JOIN_SECONDS)

        destination = node.meridian("get", "BackupSchedule", "terraform")["spec"]["destination"]
        passphrase = small.moto.secret("meridian/backup-passphrase", REGIONS["ap"])
        assert passphrase not in small.tofu.state
        assert not node.succeeds("meridian", "backup", "verify", destination)
        node.run("env", f"MERIDIAN_PASSPHRASE={passphrase}", "meridian", "backup", "verify", destination)

    def test_fourth_region_and_upgrade_destroy_nothing(self, small: Deployment) -> None:
        main = small.tofu.directory / "main.tf"
        original = main.read_text()
        try:
            changed = original.replace("  regions = {\n", "  regions = {\n" + FOURTH_REGION)
            main.write_text(changed.replace("t3.medium", "t3.large"))
            plan = small.tofu.plan()
        finally:
            main.write_text(original)
        assert plan['module.meridian.module.region["af"].aws_instance.node["af-1"]'] == ["create"]
        assert not {address for address, actions in plan.items() if "delete" in actions}
        updated = [address for address, actions in plan.items() if actions != ["create"]]
        assert not [each for each in updated if any(word in each for word in ("instance", "volume", "secret_version"))]

    def test_new_volume_replaces_only_its_instance(self, small: Deployment) -> None:
        prefix = 'module.meridian.module.region["us"].'
        plan = small.tofu.plan(f'-replace={prefix}aws_ebs_volume.data["us-1"]')
        kinds = ("aws_ebs_volume.data", "aws_instance.node", "aws_volume_attachment.data")
        replaced = {address for address, actions in plan.items() if "delete" in actions}
        assert replaced == {f'{prefix}{kind}["us-1"]' for kind in kinds}

    def test_script_replaces_one_instance_and_nothing_else(self, small: Deployment) -> None:
        moto, tofu = small.moto, small.tofu
        moto("s3api", "create-bucket", "--bucket=releases")
        moto("s3api", "put-object", "--bucket=releases", "--key=bundle.tar.gz", f"--body={BUNDLE}")
        checksum = hashlib.sha256(BUNDLE.read_bytes()).hexdigest()
        published = f'  bundle = {{ url = "s3://releases/bundle.tar.gz", sha256 = "{checksum}" }}\n  # bundle_path'
        edit_module(tofu, "  bundle_path", published)
        script = (sys.executable, tofu.directory / "../../replace-node")
        with pytest.raises(AssertionError, match=r"nothing was changed.*aws_s3_object.bundle"):
            tofu.run(*script, MERIDIAN_MEMBER="ap-1", TERRAFORM=tool("tofu"))

        tofu.apply()
        before = {instance["id"] for instance in resources(tofu, "aws_instance")}
        volumes = resources(tofu, "aws_ebs_volume")
        tofu.run(*script, MERIDIAN_MEMBER="ap-1", TERRAFORM=tool("tofu"))
        (new,) = [instance for instance in resources(tofu, "aws_instance") if instance["id"] not in before]
        assert new["tags"]["Name"] == "meridian-ap-1"
        assert resources(tofu, "aws_ebs_volume") == volumes

    def test_new_instance_verifies_the_published_bundle(self, small: Deployment, cluster: Cluster) -> None:
        (new,) = [found for found in resources(small.tofu, "aws_instance") if found["tags"]["Name"] == "meridian-ap-1"]
        checksum = hashlib.sha256(BUNDLE.read_bytes()).hexdigest()
        node = cluster.nodes["ap-1"]
        node.terminate(lose_volume=False)
        node.user_data = new["user_data"].replace(checksum, "0" * 64)
        with pytest.raises(AssertionError, match="did NOT match"):
            node.boot()
        node.terminate(lose_volume=False)
        node.user_data = new["user_data"]
        node.boot()
        cluster.wait_for_three_voters("ap-1")

    def test_destroy(self, small: Deployment) -> None:
        destroy(small.moto, small.tofu)


def test_production_example_applies_and_is_destroyed(tmp_path: Path) -> None:
    private_key = run("openssl", "genrsa", "2048")
    with running_moto(tmp_path) as moto:
        tofu = moto.production_example(REGIONS)
        tofu.inputs["cloudfront_private_key"] = private_key
        tofu.inputs["cloudfront_public_key"] = run("openssl", "rsa", "-pubout", stdin=private_key)
        tofu.apply()
        assert moto.secret("registry/cloudfront-key", REGIONS["us"]) == private_key
        assert private_key.splitlines()[-2] not in tofu.state
        roles = {}
        for name, node in tofu.output("nodes").items():
            query = ("ssm", "get-parameter", f"--name={node['config_parameter']}")
            (tmp_path / "node.toml").write_text(moto(*query, region=REGIONS[node["region"]])["Parameter"]["Value"])
            config = loader.load(tmp_path / "node.toml", {})
            assert (config.node.name, len(config.cluster.join), config.audit.max_bytes) == (name, 6, 20 * 1024**3)
            assert (config.http.proxy_protocol, len(config.http.trusted_proxies)) == (True, 2)
            assert config.s3.public_endpoint.endswith(".cloudfront.net")
            assert config.storage.backup_destinations == (tofu.output("backups")["destination"],)
            roles[name] = config.cluster.role
        assert [name for name, role in roles.items() if role != "voter"] == ["ap-2"]
        check_private_and_protected(moto, tofu)
        count = len(json.loads(tofu.state)["resources"])
        with pytest.raises(AssertionError, match="is protected"):
            tofu.apply("-destroy", "-refresh=false")
        assert len(json.loads(tofu.state)["resources"]) == count
        tofu.inputs["deletion_protection"] = "false"
        tofu.apply("-refresh=false")
        destroy(moto, tofu)
