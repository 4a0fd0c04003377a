"""Static checks of the Helm chart. test_kubernetes.py installs it."""

from __future__ import annotations

import json
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

from consensus.version import RELEASE
from node.config.loader import load
from node.config.schema import Config
from tests.support.deploy.kubernetes import CHART
from tests.support.deploy.tools import tool

pytestmark = pytest.mark.e2e


def topology(**roles: str) -> dict[str, Any]:
    """Return the value `regions`, given the roles of each region's members, such as eu="voter learner"."""
    return {
        region: {"members": [{"address": f"{region}{n}.test", "role": role} for n, role in enumerate(each.split(), 1)]}
        for region, each in roles.items()
    }


REGIONS = topology(eu="voter learner", us="voter", ap="learner voter")
VALUES = {"region": "eu", "regions": REGIONS, "cluster": {"name": "test"}, "image": {"repository": "meridian"}}
ENDPOINTS = ["https://etcd-eu.test:2379", "https://etcd-us.test:2379"]


def helm(*command: str, **values: Any) -> subprocess.CompletedProcess[str]:
    arguments = [tool("helm"), *command, str(CHART), "--values=-"]
    return subprocess.run(arguments, input=json.dumps(VALUES | values), text=True, capture_output=True, check=False)


def render(**values: Any) -> dict[str, Any]:
    """Return the objects of a release, keyed by KIND/NAME."""
    result = helm("template", "meridian", **values)
    assert result.returncode == 0, result.stderr
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in yaml.safe_load_all(result.stdout) if each}


def load_configs(objects: dict[str, Any], directory: Path, region: str = "eu") -> list[Config]:
    files = objects[f"ConfigMap/meridian-{region}"]["data"]
    for name, text in files.items():
        (directory / name).write_text(text)
    return [load(directory / name, {}) for name in files]


def test_chart_passes_lint_and_has_the_version_of_the_release() -> None:
    result = helm("lint", "--strict")
    assert result.returncode == 0, result.stdout
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == RELEASE


def test_releases_agree_on_the_cluster_and_are_secure_by_default(tmp_path: Path) -> None:
    eu = render()
    configs = load_configs(eu, tmp_path) + load_configs(render(region="us"), tmp_path, "us")
    roles = {each.node.name: each.cluster.role for each in configs}
    assert roles == {"eu-1": "voter", "eu-2": "learner", "us-1": "voter"}
    assert len({(each.cluster.id, each.cluster.members) for each in configs}) == 1
    assert {each.cluster.bootstrap for each in configs} == {"ap-2"}
    assert all(each.auth.mode == "rbac" and each.listen.tls_certificate for each in configs)
    assert eu["StatefulSet/meridian-eu"]["spec"]["replicas"] == 2
    assert eu["Service/meridian-eu-2"]["spec"]["selector"] == {"statefulset.kubernetes.io/pod-name": "meridian-eu-2"}
    (admin,) = (rule for rule in eu["NetworkPolicy/meridian"]["spec"]["ingress"] if {"port": 5100} in rule["ports"])
    assert admin["from"] == [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}]


def test_overrides_reach_the_configuration_and_the_pods(tmp_path: Path) -> None:
    objects = render(
        regions=REGIONS | {"eu": REGIONS["eu"] | {"config": {"s3": {"bucket": "eu", "redirects": False}}}},
        config={"s3": {"redirects": True}, "limits": {"blob_bytes": 10**12}, "http": {"trusted_proxies": ["::1"]}},
        tls={"allowPlaintext": True},
        envFromSecrets=["s3"],
        initialAdminSecret="",
        networkPolicy={"monitoring": []},
    )
    config = load_configs(objects, tmp_path)[0]
    assert (config.s3.bucket, config.s3.redirects, config.limits.blob_bytes) == ("eu", False, 10**12)
    assert (config.http.trusted_proxies, config.listen.tls_certificate) == (("::1",), "")
    pod = objects["StatefulSet/meridian-eu"]["spec"]["template"]["spec"]
    assert pod["containers"][0]["envFrom"] == [{"secretRef": {"name": "s3"}}]
    assert pod["containers"][0]["readinessProbe"]["httpGet"]["scheme"] == "HTTP"
    assert [each["secret"]["name"] for each in pod["volumes"][0]["projected"]["sources"][1:]] == ["meridian-ca"]
    assert "5100" not in str(objects["NetworkPolicy/meridian"])


def test_etcd_is_not_configured_by_default() -> None:
    assert "etcd" not in json.dumps(render())


def test_etcd_credentials_come_from_secrets(tmp_path: Path) -> None:
    secrets = {"caSecret": "authority", "certificateSecret": "client", "passwordSecret": "user"}
    objects = render(etcd={"endpoints": ENDPOINTS, "prefix": "/test", "username": "meridian", **secrets})
    (volume,) = objects["StatefulSet/meridian-eu"]["spec"]["template"]["spec"]["volumes"]
    mounted = {
        str(tmp_path / item["path"]): f"{source['secret']['name']}/{item['key']}"
        for source in volume["projected"]["sources"][1:]
        for item in source["secret"]["items"]
    }
    etcd = load_configs(objects, tmp_path)[0].etcd
    assert (list(etcd.endpoints), etcd.prefix, etcd.username) == (ENDPOINTS, "/test", "meridian")
    sources = [mounted[path] for path in (etcd.ca, etcd.certificate, etcd.key, etcd.password_file)]
    assert sources == ["authority/ca.crt", "client/tls.crt", "client/tls.key", "user/password"]


@pytest.mark.parametrize(("region", "expected"), [("eu", ENDPOINTS), ("us", ENDPOINTS[::-1])])
def test_region_overrides_the_etcd_endpoints(region: str, expected: list[str]) -> None:
    regions = REGIONS | {"us": REGIONS["us"] | {"config": {"etcd": {"endpoints": ENDPOINTS[::-1]}}}}
    objects = render(region=region, regions=regions, etcd={"endpoints": ENDPOINTS})
    for text in objects[f"ConfigMap/meridian-{region}"]["data"].values():
        assert tomllib.loads(text)["etcd"] == {"endpoints": expected, "prefix": "/meridian"}
    assert objects["NetworkPolicy/meridian"]["spec"]["policyTypes"] == ["Ingress"], "etcd would need an egress rule"


def test_optional_objects_refer_to_the_others() -> None:
    manager = {"issuerRef": {"kind": "ClusterIssuer", "name": "acme"}, "dnsNames": ["registry.example.com"]}
    objects = render(tls={"certManager": manager}, serviceMonitor={"enabled": True, "labels": {"release": "metrics"}})
    assert objects["Certificate/meridian"]["spec"] == {"secretName": "meridian-tls", **manager}
    monitor = objects["ServiceMonitor/meridian"]
    assert monitor["metadata"]["labels"]["release"] == "metrics"
    selector, (endpoint,) = monitor["spec"]["selector"]["matchLabels"], monitor["spec"]["endpoints"]
    (service,) = (each for each in objects.values() if selector.items() <= each["metadata"]["labels"].items())
    assert service["spec"]["ports"] == [{"name": endpoint["port"], "port": 5100, "targetPort": "admin"}]
    assert {"action": "replace", "targetLabel": "job", "replacement": "meridian"} in endpoint["relabelings"]


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"region": "sa"}, 'region "sa" is not one of the keys of regions [ap eu us]'),
        ({"regions": topology(eu="voter", us="voter")}, "regions lists 2 voters"),
        ({"regions": topology(eu="voter " * 9)}, "regions lists 9 voters"),
        ({"regions": topology(eu="voter", us="voter voter", ap="learner")}, "region us has a majority of the voters"),
        ({"regions": REGIONS | {"us": REGIONS["eu"]}}, "two members have the address eu1.test"),
        ({"regions": topology(eu="leader")}, "role"),
        ({"cluster": {}}, "cluster.name is required"),
        ({"tls": {"secret": ""}}, "tls.secret is required"),
        ({"tls": {"certManager": {"issuerRef": {"name": "acme"}}}}, "dnsNames is required"),
        ({"etcd": {"endpoints": ["etcd.test:2379"]}}, "endpoints"),
        ({"etcd": {"endpoints": [*ENDPOINTS, "http://etcd.test:2379"]}}, "etcd.endpoints mixes http:// and https://"),
        ({"etcd": {"endpoints": ["http://etcd.test:2379"], "caSecret": "authority"}}, "need TLS"),
        ({"etcd": {"endpoints": ENDPOINTS, "username": "meridian"}}, "etcd.passwordSecret is required"),
        ({"etcd": {"endpoints": ENDPOINTS, "passwordSecret": "user"}}, "etcd.username is required"),
        ({"etcd": {"certificateSecret": "client"}}, "etcd.endpoints is required"),
        ({"replicas": 3}, "replicas"),
        ({"persistence": {"sise": "1Gi"}}, "sise"),
    ],
)
def test_invalid_values_are_refused(values: dict[str, Any], message: str) -> None:
    result = helm("template", "meridian", **values)
    assert result.returncode != 0
    assert message in result.stderr
