"""A real Prometheus evaluates the dashboards and the alerts for three regions with authentication under load."""

from __future__ import annotations

import json
import os
import re
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml

from chaos.harness.access import RBAC, call, create_robot
from chaos.harness.cluster import ProcessCluster
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess
from chaos.harness.ports import free_addresses
from tests.support.certificates import make_certificate
from tests.support.deploy.tools import ROOT, run, tool
from tests.support.nodes import running_cluster
from tests.support.oci_client import push_layers, retry_on_503
from tests.support.waiting import eventually

MONITORING = ROOT / "deploy/monitoring"
DASHBOARDS = [json.loads(file.read_text()) for file in MONITORING.glob("dashboards/*.json")]
RULE = {"repositories": ["prod/**"], "regions": ["eu", "us", "ap"], "deadline": "10m", "slo": 0.99}


class Prometheus:
    def __init__(self, client: httpx.Client) -> None:
        self._client = client

    def query(self, expression: str) -> list[dict[str, Any]]:
        """Return the samples of an instant query that are finite numbers."""
        response = self._client.get("/api/v1/query", params={"query": expression})
        assert response.status_code == 200, f"{expression}: {response.text}"
        return [each for each in response.json()["data"]["result"] if each["value"][1] not in {"NaN", "+Inf", "-Inf"}]

    def values(self, expression: str, label: str) -> set[str]:
        return {each["metric"][label] for each in self.query(expression)}

    def queries_without_data(self, dashboard: dict[str, Any]) -> Iterator[str]:
        """Evaluate the variables as Grafana does when "All" is selected, and then the panels."""
        variables = {"__rate_interval": "1m"}

        def expand(expression: str) -> str:
            return re.sub(r"\$(\w+)", lambda match: variables[match[1]], expression)

        for variable in dashboard["templating"]["list"]:
            if match := re.fullmatch(r"label_values\((.+), (\w+)\)", variable["query"]):
                variables[variable["name"]] = "|".join(values := self.values(expand(match[1]), match[2]))
                yield from [match[0]] if len(values) != 3 else []
        for panel in dashboard["panels"]:
            yield from (each["expr"] for each in panel["targets"] if not self.query(expand(each["expr"])))


@contextmanager
def running_prometheus(directory: Path, cluster: ProcessCluster) -> Iterator[Prometheus]:
    """Run Prometheus with the example configuration, apart from its targets and intervals."""
    config, (address,) = yaml.safe_load((MONITORING / "prometheus.yaml").read_text()), free_addresses(1)
    config["global"] = {"scrape_interval": "2s", "evaluation_interval": "1s"}
    config["rule_files"] = [str(MONITORING / name) for name in config["rule_files"]]
    for target in config["scrape_configs"][0]["static_configs"]:
        target["targets"] = [cluster[target["labels"]["instance"]].admin_address]
    (directory / "prometheus.yml").write_text(yaml.safe_dump(config))
    command = [*KILL_ON_PARENT_EXIT, tool("prometheus"), f"--web.listen-address={address}"]
    command += ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"]
    with (
        subprocess.Popen(command, cwd=directory) as process,
        httpx.Client(base_url=f"http://{address}", timeout=30, trust_env=False) as client,
    ):

        def is_ready() -> bool:
            with suppress(httpx.TransportError):
                return client.get("/-/ready").is_success
            return False

        try:
            eventually(is_ready)
            yield Prometheus(client)
        finally:
            process.kill()


@contextmanager
def logged_in(node: NodeProcess, robot: tuple[str, str]) -> Iterator[httpx.Client]:
    with node.client() as client:
        token = retry_on_503(lambda: client.get("/token?scope=repository:prod/app:pull,push", auth=robot)).json()
        client.headers["authorization"] = f"Bearer {token['token']}"
        yield client


def push_and_pull(source: NodeProcess, target: NodeProcess, robot: tuple[str, str]) -> None:
    with logged_in(source, robot) as client:
        (digest,) = push_layers(client, "latest", os.urandom(100_000), repository="prod/app")
    with logged_in(target, robot) as client:
        retry_on_503(lambda: client.get("/v2/prod/app/manifests/latest")).raise_for_status()
        retry_on_503(lambda: client.get(f"/v2/prod/app/blobs/{digest}")).raise_for_status()


def wait_until_empty(find_problems: Callable[[], list[Any]], load: Callable[[], None]) -> None:
    """Apply load until there are no problems. Unlike `eventually`, a failure lists the remaining ones."""
    deadline = time.monotonic() + 90
    while problems := find_problems():
        assert time.monotonic() < deadline, problems
        load()


@pytest.mark.timeout(400)
def test_dashboards_have_data_and_alerts_follow_the_cluster(tmp_path: Path) -> None:
    certificate, key, backups = tmp_path / "registry.crt", tmp_path / "registry.key", str(tmp_path / "backups")
    make_certificate(certificate, key, days=90)
    common = {**RBAC, "storage.backup_destinations": [backups]}
    tls = {"listen.tls_certificate": str(certificate), "listen.tls_key": str(key)}
    settings = {"eu-1": common, "us-1": common, "ap-1": {**common, **tls}}
    with (
        running_cluster(tmp_path, *settings, gateways=2, settings=settings, relayed=()) as cluster,
        running_prometheus(tmp_path, cluster) as prometheus,
    ):
        eu, us, ap = cluster.nodes.values()
        assert 'meridian_logins_total{outcome="failed"} 0.0' in eu.admin("/metrics").text
        robot = create_robot(eu, "ci", "writer")
        eu.apply(
            {"kind": "ReplicationRule", "name": "prod", "spec": RULE},
            {
                "kind": "DurabilityRule",
                "name": "prod",
                "spec": {"repositories": ["prod/**"], "copies": 2, "wait_on_push": True},
            },
            {"kind": "BackupSchedule", "name": "daily", "spec": {"destination": backups, "passphrase": "secret"}},
        )

        def load() -> None:
            push_and_pull(eu, us, robot)
            push_and_pull(us, eu, robot)

        wait_until_empty(
            lambda: [query for each in DASHBOARDS for query in prometheus.queries_without_data(each)], load
        )
        wait_until_empty(lambda: prometheus.query("ALERTS"), load)
        assert len(prometheus.query("meridian_peer_reachable == 1")) == 6
        assert prometheus.values("meridian_registry_certificate_expiry_timestamp_seconds", "instance") == {"ap-1"}
        for node in eu, us, ap:
            run("promtool", "check", "metrics", stdin=node.admin("/metrics").text)

        call(eu, "DELETE", "/resources/BackupSchedule/daily")
        eventually(lambda: not prometheus.query("meridian_backup_last_success_timestamp_seconds"))

        ap.kill()
        eventually(lambda: prometheus.values("ALERTS{alertname='MeridianNodeDown'}", "instance") == {"ap-1"})
        eventually(lambda: prometheus.values("ALERTS{alertname='MeridianPeerUnreachable'}", "member") == {"ap-1"})
        eventually(lambda: prometheus.query("ALERTS{alertname='MeridianNoFailureTolerance'}"))
        retry_on_503(lambda: eu.api("/cluster/members/ap-1/removal", {"force": True})).raise_for_status()
        eventually(lambda: prometheus.values("meridian_peer_reachable", "member") == {"eu-1", "us-1"})
        eventually(lambda: not prometheus.query("ALERTS{alertname='MeridianPeerUnreachable'}"))
