"""Static checks of the Helm chart. test_kubernetes.py installs it."""

from __future__ import annotations

import json
import shutil
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

from consensus.version import RELEASE, SEMANTIC_VERSION
from node.config.loader import load
from node.config.schema import Config
from tests.support.deploy.chart import EVERY_VALUE
from tests.support.deploy.kubernetes import CHART
from tests.support.deploy.tools import run, run_unchecked, tool

pytestmark = pytest.mark.e2e


def topology(**roles: str) -> dict[str, Any]:
    """Return the value `regions`, given the roles of each region's members, such as eu="voter learner"."""
    return {
        region: {"members": [{"address": f"{region}{n}.test", "role": role} for n, role in enumerate(each.split(), 1)]}
        for region, each in roles.items()
    }


REGIONS = topology(eu="voter learner", us="voter", ap="learner voter")
VALUES: dict[str, Any] = {
    "region": "eu",
    "regions": REGIONS,
    "image": {"repository": "meridian"},
    "peerService": {"type": "LoadBalancer", "loadBalancerSourceRanges": ["10.0.0.0/8"]},
}
INGRESS = {"enabled": True, "hosts": [{"host": "registry.test"}]}
TRUSTED = {"config": {"http": {"trusted_proxies": ["10.0.0.0/8"]}}}
ENDPOINTS = ["https://etcd-eu.test:2379", "https://etcd-us.test:2379"]


def helm(*command: str, **values: Any) -> subprocess.CompletedProcess[str]:
    arguments = [tool("helm"), *command, str(CHART), "--values=-"]
    return subprocess.run(arguments, input=json.dumps(VALUES | values), text=True, capture_output=True, check=False)


def parse(manifests: str) -> dict[str, Any]:
    documents = yaml.load_all(manifests, yaml.CSafeLoader)
    return {f"{document['kind']}/{document['metadata']['name']}": document for document in documents if document}


def render(*options: str, **values: Any) -> dict[str, Any]:
    """Return the objects of a release, keyed by KIND/NAME."""
    result = helm("template", "meridian", *options, **values)
    assert result.returncode == 0, result.stderr
    return parse(result.stdout)


def pod_of(workload: dict[str, Any]) -> Any:
    return workload["spec"]["template"]["spec"]


def load_configs(objects: dict[str, Any], directory: Path, region: str = "eu") -> list[Config]:
    files = objects[f"ConfigMap/meridian-{region}"]["data"]
    for name, text in files.items():
        (directory / name).write_text(text)
    return [load(directory / name, {}) for name in files]


def test_chart_passes_lint_and_has_the_version_of_the_release() -> None:
    result = helm("lint", "--strict")
    assert result.returncode == 0, result.stdout
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert (chart["version"], chart["appVersion"]) == (SEMANTIC_VERSION, RELEASE)


def test_chart_passes_lint_without_values_but_cannot_be_installed() -> None:
    run("helm", "lint", "--strict", CHART)
    for options, message in (
        ((), "image.repository is required"),
        (("--set=image.repository=a",), "--set region=NAME"),
    ):
        result = run_unchecked("helm", "install", "meridian", CHART, "--dry-run=client", *options)
        assert result.returncode == 1
        assert message in result.stderr


def test_azure_workload_identity_needs_only_its_annotation() -> None:
    def label(**values: Any) -> Any:
        labels = render(**values)["StatefulSet/meridian-eu"]["spec"]["template"]["metadata"]["labels"]
        return labels.get("azure.workload.identity/use")

    assert label(serviceAccount={"annotations": {"azure.workload.identity/client-id": "id"}}) == "true"
    assert label(serviceAccount={"annotations": {"eks.amazonaws.com/role-arn": "arn"}}) is None


def test_releases_agree_on_the_cluster_and_are_secure_by_default(tmp_path: Path) -> None:
    eu = render()
    configs = load_configs(eu, tmp_path) + load_configs(render(region="us"), tmp_path, "us")
    roles = {each.node.name: each.cluster.role for each in configs}
    assert roles == {"eu-1": "voter", "eu-2": "learner", "us-1": "voter"}
    assert all(config.cluster.address == config.node.name.replace("-", "") + ".test:5200/5300" for config in configs)
    addresses = ("ap1.test", "ap2.test", "eu1.test", "eu2.test", "us1.test")
    token_file = str(tmp_path / "join-token")
    assert {(config.cluster.join, config.cluster.token_file) for config in configs} == {(addresses, token_file)}
    assert all(each.auth.mode == "rbac" and each.listen.tls_certificate for each in configs)
    assert eu["StatefulSet/meridian-eu"]["spec"]["replicas"] == 2
    assert eu["Service/meridian-eu-2"]["spec"]["selector"] == {"statefulset.kubernetes.io/pod-name": "meridian-eu-2"}
    (admin,) = (rule for rule in eu["NetworkPolicy/meridian"]["spec"]["ingress"] if {"port": 5100} in rule["ports"])
    assert admin["from"] == [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}]
    (peers,) = (rule for rule in eu["NetworkPolicy/meridian"]["spec"]["ingress"] if {"port": 5200} in rule["ports"])
    own_pods = {"podSelector": eu["NetworkPolicy/meridian"]["spec"]["podSelector"]}
    assert peers["from"] == [own_pods, {"ipBlock": {"cidr": "10.0.0.0/8"}}]


def test_notes_print_the_command_that_creates_the_cluster_and_no_object_runs_it() -> None:
    output = helm("install", "meridian", "--dry-run=client", "--namespace=registry", region="ap").stdout
    objects, notes = output.split("\nNOTES:\n")
    assert notes.count("cluster create") == 1
    assert "kubectl exec --namespace registry meridian-ap-2 -- meridian cluster create" in notes
    assert "cluster create" not in objects


def test_witness_counts_as_a_voter_and_an_edge_does_not() -> None:
    objects = render(region="ap", regions=topology(eu="voter", us="voter", ap="witness", sa="edge"))
    assert tomllib.loads(objects["ConfigMap/meridian-ap"]["data"]["meridian-ap-1.toml"])["cluster"]["role"] == "witness"
    assert pod_of(objects["StatefulSet/meridian-ap"])["containers"][0]["readinessProbe"]["httpGet"]["path"] == "/livez"
    arguments = pod_of(objects["Job/meridian-ap-check"])["containers"][0]["args"]
    assert {"--voter=ap-1=meridian-ap-1.meridian-admin:5100", "--learner=sa-1"} <= set(arguments)


def test_unsafe_choices_can_be_written_out() -> None:
    objects = render(
        ingress=INGRESS | {"allowPlaintext": True},
        config={"http": {"trusted_proxies": []}},
        peerService={},
        networkPolicy={"enabled": False},
    )
    assert "tls" not in objects["Ingress/meridian"]["spec"]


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
    assert [each["secret"]["name"] for each in pod["volumes"][0]["projected"]["sources"][1:]] == ["meridian-join"]
    assert "5100" not in str(objects["NetworkPolicy/meridian"])


def test_each_region_can_use_the_store_of_its_cloud(tmp_path: Path) -> None:
    regions = REGIONS | {
        "eu": REGIONS["eu"] | {"config": {"azure": {"account": "company", "container": "layers"}}},
        "us": REGIONS["us"] | {"config": {"gcs": {"bucket": "company-layers", "credentials": "/keys/gcs.json"}}},
    }
    eu = load_configs(render(regions=regions), tmp_path)[0]
    us = load_configs(render(regions=regions, region="us"), tmp_path, "us")[0]
    assert (eu.azure.account, eu.azure.container, eu.gcs.bucket) == ("company", "layers", "")
    assert (us.gcs.bucket, us.gcs.credentials, us.azure.container) == ("company-layers", "/keys/gcs.json", "")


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


@pytest.fixture(scope="module")
def customized() -> dict[str, Any]:
    return render(**EVERY_VALUE)


def test_usual_values_reach_the_pods(customized: dict[str, Any]) -> None:
    pod = pod_of(customized["StatefulSet/registry-eu"])
    for key in ("affinity", "tolerations", "nodeSelector", "priorityClassName", "dnsConfig", "initContainers"):
        assert pod[key] == EVERY_VALUE[key]
    assert pod["securityContext"].items() >= {"runAsNonRoot": True, **EVERY_VALUE["podSecurityContext"]}.items()
    assert pod["imagePullSecrets"] == [{"name": "parent"}, {"name": "own"}]
    assert pod["serviceAccountName"] == customized["ServiceAccount/identity"]["metadata"]["name"]
    assert pod["volumes"][1:] == EVERY_VALUE["extraVolumes"]
    (spread,) = pod["topologySpreadConstraints"]
    assert spread["labelSelector"] == customized["StatefulSet/registry-eu"]["spec"]["selector"]

    container, sidecar = pod["containers"]
    assert (container["image"], sidecar["name"]) == (f"mirror.example.com/meridian:{RELEASE}", "logs")
    assert container["env"][-1:] == EVERY_VALUE["extraEnv"]
    assert container["envFrom"] == [{"secretRef": {"name": "keys"}}, *EVERY_VALUE["envFrom"]]
    assert container["volumeMounts"][2:] == EVERY_VALUE["extraVolumeMounts"]
    assert container["securityContext"].items() >= {"runAsNonRoot": True, "readOnlyRootFilesystem": True}.items()


def test_common_labels_reach_every_object_and_source_ranges_every_load_balancer(customized: dict[str, Any]) -> None:
    template = customized["StatefulSet/registry-eu"]["spec"]["template"]
    own_objects = [document for name, document in customized.items() if name != "ConfigMap/meridian-extra"]
    for document in [*own_objects, template]:
        assert document["metadata"]["labels"]["team"] == document["metadata"]["annotations"]["owner"] == "platform"
    assert template["metadata"]["labels"]["azure.workload.identity/use"] == "true"
    assert customized["Service/registry"]["spec"]["loadBalancerSourceRanges"] == ["192.0.2.0/24"]
    assert customized["Service/registry-eu-2"]["spec"]["loadBalancerSourceRanges"] == ["10.0.0.0/8"]


def test_labels_cannot_change_the_immutable_fields() -> None:
    labels = {"team": "platform", "app.kubernetes.io/name": "other"}
    plain = render(region="ap")
    labeled = render(region="ap", commonLabels=labels, podLabels=labels, commonAnnotations={"owner": "platform"})
    old, new = (objects["StatefulSet/meridian-ap"]["spec"] for objects in (plain, labeled))
    for field in ("selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates"):
        assert new[field] == old[field]
    assert new["selector"]["matchLabels"].items() <= new["template"]["metadata"]["labels"].items()


def test_existing_service_account_is_used_and_not_created() -> None:
    objects = render(serviceAccount={"create": False, "name": "existing"})
    assert pod_of(objects["StatefulSet/meridian-eu"])["serviceAccountName"] == "existing"
    assert not [name for name in objects if name.startswith("ServiceAccount/")]


@pytest.mark.parametrize(
    ("options", "values"),
    [
        (["--api-versions=security.openshift.io/v1"], {}),
        ([], {"global": {"compatibility": {"openshift": {"adaptSecurityContext": "force"}}}}),
        ([], {"podSecurityContext": {"runAsUser": None, "runAsGroup": None, "fsGroup": None}}),
    ],
)
def test_platform_can_assign_the_user_and_group_ids(options: list[str], values: dict[str, Any]) -> None:
    objects = render(*options, **values)
    for name in ("StatefulSet/meridian-eu", "Job/meridian-eu-check"):
        assert pod_of(objects[name])["securityContext"].keys() == {
            "runAsNonRoot",
            "seccompProfile",
            "fsGroupChangePolicy",
        }


def test_chart_works_as_a_subchart(tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "charts/meridian")
    dependency = {"name": "meridian", "version": SEMANTIC_VERSION, "alias": "registry", "condition": "registry.enabled"}
    chart = {"apiVersion": "v2", "name": "platform", "version": "1.0.0", "dependencies": [dependency]}
    (tmp_path / "Chart.yaml").write_text(json.dumps(chart))
    own = {
        "enabled": True,
        "fullnameOverride": "registry",
        "image": {"repository": "images.example.com/tools/meridian"},
    }
    shared = {"imageRegistry": "mirror.example.com", "storageClass": "fast", "domain": "example.com"}
    values = json.dumps({"global": shared, "registry": VALUES | own})

    members = parse(run("helm", "template", "platform", tmp_path, "--values=-", stdin=values))[
        "StatefulSet/registry-eu"
    ]
    assert pod_of(members)["containers"][0]["image"] == f"mirror.example.com/tools/meridian:{RELEASE}"
    assert members["spec"]["volumeClaimTemplates"][0]["spec"]["storageClassName"] == "fast"


def test_ingress_and_route_allow_large_and_slow_requests(customized: dict[str, Any]) -> None:
    annotations = customized["Ingress/registry"]["metadata"]["annotations"]
    expected = {"proxy-body-size": "0", "backend-protocol": "HTTPS", "proxy-read-timeout": "900"}
    assert {key: annotations[f"nginx.ingress.kubernetes.io/{key}"] for key in expected} == expected
    (rule,) = customized["HTTPRoute/registry"]["spec"]["rules"]
    assert (rule["timeouts"], rule["backendRefs"]) == ({"request": "0s"}, [{"name": "registry", "port": 443}])
    assert customized["BackendTLSPolicy/registry"]["spec"]["validation"]["hostname"] == "registry.example.com"


@pytest.mark.parametrize(
    ("http", "expected"),
    [({"trusted_proxies": []}, "https://registry.example.com"), ({"trusted_proxies": ["10.0.0.0/8"]}, "")],
)
def test_upload_urls_use_https_behind_a_proxy_that_is_not_trusted(
    tmp_path: Path, http: dict[str, Any], expected: str
) -> None:
    objects = render(ingress=EVERY_VALUE["ingress"], tls={"allowPlaintext": True}, config={"http": http})
    assert load_configs(objects, tmp_path)[0].http.external_url == expected


def test_outbound_proxy_and_private_ca_reach_the_configuration(tmp_path: Path, customized: dict[str, Any]) -> None:
    objects = render(outbound={"proxy": "http://proxy.test:3128", "noProxy": [".test"], "caSecret": "authority"})
    outbound = load_configs(objects, tmp_path)[0].outbound
    assert (outbound.proxy, outbound.no_proxy) == ("http://proxy.test:3128", (".test",))
    secret = pod_of(objects["StatefulSet/meridian-eu"])["volumes"][0]["projected"]["sources"][-1]["secret"]
    assert (secret["name"], str(tmp_path / secret["items"][0]["path"])) == ("authority", outbound.ca_file)

    variable = {"name": "MERIDIAN_OUTBOUND_PROXY", "valueFrom": {"secretKeyRef": {"name": "proxy", "key": "url"}}}
    assert variable in pod_of(customized["StatefulSet/registry-eu"])["containers"][0]["env"]


def test_upgrade_check_may_query_the_voters_but_gets_no_client_requests(customized: dict[str, Any]) -> None:
    job = customized["Job/registry-eu-check"]
    arguments = set(pod_of(job)["containers"][0]["args"])
    assert {"--voter=eu-1=registry-eu-1.registry-admin:5100", "--learner=eu-2", "--learner=ap-1"} <= arguments
    labels = job["spec"]["template"]["metadata"]["labels"].items()
    assert not customized["Service/registry"]["spec"]["selector"].items() <= labels

    *usual_rules, rule = customized["NetworkPolicy/registry-eu-check"]["spec"]["ingress"]
    assert usual_rules == customized["NetworkPolicy/registry"]["spec"]["ingress"]
    assert rule["from"][0]["podSelector"]["matchLabels"].items() <= labels


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"region": "sa"}, 'region "sa" is not one of the keys of regions [ap eu us]'),
        ({"regions": topology(eu="voter", us="voter")}, "regions lists 2 voters"),
        ({"regions": topology(eu="voter " * 9)}, "regions lists 9 voters"),
        ({"regions": topology(eu="voter", us="voter voter", ap="learner")}, "region us has a majority of the voters"),
        ({"regions": REGIONS | {"us": REGIONS["eu"]}}, "two members have the address eu1.test"),
        ({"regions": topology(eu="leader")}, "role"),
        ({"regions": topology(eu="witness", us="learner")}, "regions lists no voter"),
        ({"regions": topology(eu="voter voter witness")}, "region eu has a witness and another role"),
        ({"ingress": INGRESS, **TRUSTED}, "ingress.tls does not cover registry.test"),
        ({"ingress": INGRESS | {"tls": [{"hosts": ["other.test"]}]}, **TRUSTED}, "does not cover registry.test"),
        ({"ingress": INGRESS | {"tls": [{}]}}, "trusted_proxies is required"),
        ({"httpRoute": EVERY_VALUE["httpRoute"]}, "trusted_proxies is required"),
        ({"peerService": {"type": "LoadBalancer"}}, "loadBalancerSourceRanges is required"),
        ({"peerService": {}}, "networkPolicy.peers is required"),
        ({"tls": {"secret": ""}}, "tls.secret is required"),
        ({"tls": {"certManager": {"issuerRef": {"name": "acme"}}}}, "dnsNames is required"),
        ({"etcd": {"endpoints": ["etcd.test:2379"]}}, "endpoints"),
        ({"etcd": {"endpoints": [*ENDPOINTS, "http://etcd.test:2379"]}}, "etcd.endpoints mixes http:// and https://"),
        ({"etcd": {"endpoints": ["http://etcd.test:2379"], "caSecret": "authority"}}, "need TLS"),
        ({"etcd": {"endpoints": ENDPOINTS, "username": "meridian"}}, "etcd.passwordSecret is required"),
        ({"etcd": {"endpoints": ENDPOINTS, "passwordSecret": "user"}}, "etcd.username is required"),
        ({"etcd": {"certificateSecret": "client"}}, "etcd.endpoints is required"),
        ({"ingress": {"enabled": True}, **TRUSTED}, "ingress.hosts is required"),
        ({"httpRoute": {"enabled": True}, **TRUSTED}, "httpRoute.parentRefs is required"),
        ({"outbound": {"proxy": "http://user:password@proxy.test"}}, "use outbound.proxySecret"),
        ({"podDisruptionBudget": {"maxUnavailable": 2}}, "maxUnavailable"),
        ({"fullnameOverride": "x" * 50}, "longer than 52 characters"),
        ({"podSecurityContext": {"runAsUser": 0}}, "runAsUser is 0"),
        ({"securityContext": {"runAsUser": 0}}, "runAsUser is 0"),
        ({"replicas": 3}, "replicas"),
        ({"persistence": {"sise": "1Gi"}}, "sise"),
    ],
)
def test_invalid_values_are_refused(values: dict[str, Any], message: str) -> None:
    result = helm("template", "meridian", **values)
    assert result.returncode != 0
    assert message in result.stderr


@pytest.mark.parametrize("override", [{"runAsNonRoot": False}, {"runAsUser": 1000}])
def test_the_container_overrides_the_user_settings_of_the_pod(override: dict[str, Any]) -> None:
    assert render(podSecurityContext={"runAsUser": 0}, securityContext=override)


def test_empty_maps_and_lists_may_be_null() -> None:
    """A key without a value in a YAML file is null, which makes Helm delete its default."""

    def nulls(values: dict[str, Any]) -> dict[str, Any]:
        empty = {key: None for key, value in values.items() if value in ({}, [])}
        return empty | {key: nulls(value) for key, value in values.items() if value and isinstance(value, dict)}

    values = nulls(yaml.safe_load((CHART / "values.yaml").read_text()))
    values["image"]["repository"] = "meridian"
    values["peerService"] |= VALUES["peerService"]
    del values["regions"]
    assert render(**values).keys() == render().keys()
