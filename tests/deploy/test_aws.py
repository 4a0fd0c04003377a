"""Applies the Terraform examples against moto, boots the nodes of the small one in containers, and destroys both."""

from __future__ import annotations

import base64
import json
import os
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
from tests.support.deploy.aws import Moto, Tofu, running_moto
from tests.support.deploy.instances import CONFIG, Instance, instances
from tests.support.deploy.tools import run, run_unchecked, tool
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(1800)

REGIONS = {"eu": "eu-central-1", "us": "us-east-2", "ap": "ap-southeast-1"}
FOURTH_REGION = '    af = { aws_region = "af-south-1", cidr = "10.74.0.0/24" }\n'  # Its name sorts before the others.
JOIN_SECONDS = 300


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
            status = self.nodes[node].meridian("cluster", "status") or {}
            members = [(each["member"], each["voter"], each["up"]) for each in status.get("members", ())]
            return sorted(members) == [(name, True, True) for name in sorted(self.nodes)] and status

        status = eventually(healthy_status, JOIN_SECONDS)
        eventually(lambda: self.nodes[node].succeeds("systemctl", "is-active", "meridian"))
        return status

    def removals(self, node: str) -> int:
        events = map(json.loads, self.nodes[node].run("meridian", "events", CONFIG, "--json").splitlines())
        return sum(event["type"] == "member.removed" for event in events)


def check_global_name(moto: Moto, zone_id: str) -> None:
    """Check that the name fails over from latency records with health checks to latency records without them."""
    records = moto("route53", "list-resource-record-sets", f"--hosted-zone-id={zone_id}")["ResourceRecordSets"]
    aliases = {each["Failover"]: each["AliasTarget"] for each in records if each["Name"] == "registry.example.com."}
    for kind, is_checked in (("PRIMARY", True), ("SECONDARY", False)):
        latency = [each for each in records if each["Name"].rstrip(".") == aliases[kind]["DNSName"].rstrip(".")]
        found = {each["Region"]: bool(each.get("HealthCheckId")) for each in latency}
        assert found == dict.fromkeys(REGIONS.values(), is_checked)
        assert all(each["EvaluateTargetHealth"] for each in (aliases[kind], *(each["AliasTarget"] for each in latency)))


def destroy(moto: Moto, tofu: Tofu) -> None:
    tofu.apply("-destroy")
    assert json.loads(tofu.state)["resources"] == []
    assert moto("s3api", "list-buckets")["Buckets"] == []


@pytest.fixture(scope="class")
def small(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with running_moto(tmp_path_factory.mktemp("small")) as moto:
        tofu = moto.example("small")
        tofu.apply()
        yield Deployment(moto, tofu)


@pytest.fixture(scope="class")
def cluster(small: Deployment) -> Iterator[Cluster]:
    with instances(small.moto, small.tofu.output("nodes"), REGIONS) as nodes, ThreadPoolExecutor() as pool:
        list(pool.map(Instance.boot, nodes.values()))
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
        key = small.moto.secret("meridian/ca-key", REGIONS["eu"])
        assert key == small.moto.secret("meridian/ca-key", REGIONS["ap"])
        secrets = (key.splitlines()[1], small.moto.secret("meridian/admin-password", REGIONS["us"]), "PRIVATE KEY")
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

    def test_node_that_bootstrapped_waits_for_its_peers_and_never_bootstraps_again(self, cluster: Cluster) -> None:
        node, peers = cluster.nodes["ap-1"], [cluster.nodes["eu-1"], cluster.nodes["us-1"]]
        assert len(node.events("cluster_created")) == 1
        cluster_id, digest = cluster.wait_for_three_voters("eu-1")["cluster_id"], cluster.push("ap-1", "history")
        node.terminate(lose_volume=True)
        for peer in peers:
            peer.isolate(True)
        node.boot()
        eventually(lambda: node.events("metadata_serving"), JOIN_SECONDS)
        deadline = time.monotonic() + 20  # Many election timeouts. A bootstrap would take under a second.
        while time.monotonic() < deadline:
            assert not node.events("cluster_created")
            assert not node.succeeds("meridian", "node", "status", CONFIG)
            assert not node.succeeds("systemctl", "is-active", "meridian")
        for peer in peers:
            peer.isolate(False)
        assert cluster.wait_for_three_voters("ap-1")["cluster_id"] == cluster_id
        assert not node.events("cluster_created")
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

    def test_destroy(self, small: Deployment) -> None:
        destroy(small.moto, small.tofu)


def test_production_example_applies_and_is_destroyed(tmp_path: Path) -> None:
    private_key = run("openssl", "genrsa", "2048")
    with running_moto(tmp_path) as moto:
        tofu = moto.example("production")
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
            assert (config.node.name, len(config.cluster.members), config.audit.max_bytes) == (name, 6, 20 * 1024**3)
            assert config.s3.public_endpoint.endswith(".cloudfront.net")
            roles[name] = config.cluster.role
        assert [name for name, role in roles.items() if role != "voter"] == ["ap-2"]
        check_global_name(moto, tofu.inputs["zone_id"])
        resources = len(json.loads(tofu.state)["resources"])
        with pytest.raises(AssertionError, match="is protected"):
            tofu.apply("-destroy", "-refresh=false")
        assert len(json.loads(tofu.state)["resources"]) == resources
        tofu.inputs["deletion_protection"] = "false"
        tofu.apply("-refresh=false")
        destroy(moto, tofu)
