"""The Helm chart on a real kubelet. Each region is a release in a namespace that enforces the restricted profile."""

from __future__ import annotations

import itertools
import json
import os
import re
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest

from chaos.harness.images import digest_of
from chaos.harness.node import KILL_ON_PARENT_EXIT
from tests.support.deploy.chart import EVERY_VALUE
from tests.support.deploy.containers import Podman, private_podman
from tests.support.deploy.image import IMAGE, PASSWORD, admin_client, build_image, can_log_in
from tests.support.deploy.kubernetes import CHART, NODE, Kubernetes, build_program_image, running_kubernetes
from tests.support.deploy.tools import DEPLOY_TOOLS, run, run_unchecked, tool
from tests.support.oci_client import push_layers, retry_on_503
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(1500)

REGIONS = ("ap", "eu", "us")
WAIT_SECONDS = 300
BACKUP = "/var/lib/meridian/backup"
MEMBER_PODS = "app.kubernetes.io/name=meridian"
DURABILITY = "{kind: DurabilityRule, name: all, spec: {repositories: ['**'], copies: 2, wait_on_push: true}}"


def members(region: str, *roles: str) -> dict[str, Any]:
    hosts = (f"meridian-{region}-{number}.{region}.svc.cluster.local" for number in itertools.count(1))
    return {"members": [{"address": next(hosts), "role": role} for role in roles]}


VALUES: dict[str, Any] = {
    "regions": {region: members(region, "voter") for region in REGIONS},
    "image": dict(zip(("repository", "tag"), IMAGE.split(":"), strict=True)),
    "config": {"node": {"gateways": 1}},
    "networkPolicy": {"peers": [{"namespaceSelector": {}}]},
    "resources": {"requests": {"cpu": "10m", "memory": "100Mi"}},
}


USER_ID = 1000680000
# The ids that OpenShift assigns. The image has no passwd entry for this user.
ARBITRARY_IDS = {"runAsUser": USER_ID, "runAsGroup": 0, "fsGroup": USER_ID}
# With this policy, every start makes all files of the volume writable by the group, including the private keys.
ARBITRARY_USER = {"podSecurityContext": ARBITRARY_IDS | {"fsGroupChangePolicy": "Always"}}
REGION_VALUES = {"ap": VALUES, "eu": VALUES | ARBITRARY_USER, "us": VALUES | ARBITRARY_USER}


def install(cluster: Kubernetes, region: str, values: dict[str, Any]) -> str:
    """Follow docs/how-to/deploy-on-kubernetes.md, and return the chart's notes."""
    files = cluster.directory
    cluster.kubectl("", "create", "namespace", region)
    cluster.kubectl("", "label", "namespace", region, "pod-security.kubernetes.io/enforce=restricted")
    cluster.kubectl(region, "create", "secret", "generic", "meridian-join", f"--from-file={files}/token")
    cluster.kubectl(region, "create", "secret", "generic", "meridian-admin", f"--from-literal=password={PASSWORD}")
    cluster.kubectl(
        region, "create", "secret", "tls", "meridian-tls", f"--cert={files}/tls.crt", f"--key={files}/tls.key"
    )
    for _ in values["regions"][region]["members"]:
        cluster.add_volume()
    arguments = ("--values=-", f"--set=region={region}")
    return cluster.helm(region, "install", "meridian", CHART, *arguments, stdin=json.dumps(values))


def create_cluster(cluster: Kubernetes, notes: str) -> None:
    """Run the command in the chart's notes, which is refused until all pods are waiting."""
    (command,) = re.findall(r"kubectl exec .* cluster create", notes)

    def is_created() -> bool:
        result = run_unchecked(*command.split(), variables=cluster.variables)
        print(result.stderr)
        return result.returncode == 0

    eventually(is_created, WAIT_SECONDS, poll_seconds=3)


def upgrade(cluster: Kubernetes, region: str, values: dict[str, Any], *options: str) -> None:
    arguments = ("--values=-", f"--set=region={region}", *options)
    cluster.helm(region, "upgrade", "meridian", CHART, *arguments, stdin=json.dumps(values))


def pod_id(cluster: Kubernetes, region: str, number: int = 1) -> str:
    return str(cluster.get(region, f"pod/meridian-{region}-{number}")["metadata"]["uid"])


def address(cluster: Kubernetes, region: str) -> str:
    return str(cluster.get(region, "service/meridian")["spec"]["clusterIP"])


def connect(cluster: Kubernetes, region: str) -> httpx.Client:
    return admin_client(address(cluster, region), cluster.certificate)


def meridian(cluster: Kubernetes, *arguments: str, stdin: str = "") -> str:
    return cluster.kubectl("eu", "exec", "--stdin", "meridian-eu-1", "--", "meridian", *arguments, stdin=stdin)


def wait_for_report(client: httpx.Client, name: str, condition: Any) -> None:
    """Wait until `condition` accepts the JSON of `meridian cluster NAME`."""

    def is_met() -> bool:
        time.sleep(0.5)  # Each report queries all members.
        with suppress(httpx.HTTPError):
            report = client.get(f"/api/v1/cluster/{name}").raise_for_status().json()
            print(report)
            return bool(condition(report))
        return False

    eventually(is_met, WAIT_SECONDS)


def wait_for_members(cluster: Kubernetes, region: str, *learners: str) -> None:
    """Wait until the region serves clients, and reports exactly three voters and these learners, all of them up."""
    expected = {(f"{each}-1", True, True) for each in REGIONS} | {(each, False, True) for each in learners}
    with connect(cluster, region) as client:
        wait_for_report(
            client, "status", lambda s: {(m["member"], m["voter"], m["up"]) for m in s["members"]} == expected
        )


@pytest.fixture(scope="module")
def podman() -> Iterator[Podman]:
    with private_podman() as podman:
        build_image(podman)
        yield podman


@pytest.fixture(scope="module")
def cluster(podman: Podman, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubernetes]:
    with running_kubernetes(tmp_path_factory.mktemp("kubernetes"), podman, [IMAGE]) as cluster:
        run("openssl", "rand", "-hex", "-out", cluster.directory / "token", "32")
        cluster.kubectl("", "create", f"--filename={DEPLOY_TOOLS}/gateway-api")
        notes = [install(cluster, region, REGION_VALUES[region]) for region in REGIONS]
        create_cluster(cluster, notes[0])
        for region in REGIONS:
            wait_for_members(cluster, region)
        meridian(cluster, "apply", "-f", "-", stdin=DURABILITY)
        yield cluster


class Pushes:
    """One client for each region, which pushes new images until `stop` is set."""

    def __init__(self, cluster: Kubernetes) -> None:
        self.stop = threading.Event()
        self.acknowledged: dict[str, list[tuple[str, set[str]]]] = {region: [] for region in REGIONS}
        self._cluster = cluster

    def push(self, region: str) -> None:
        with connect(self._cluster, region) as client:
            while not self.stop.wait(0.5):
                tag = os.urandom(8).hex()
                with suppress(httpx.HTTPError, AssertionError):  # The region's only pod is down at times.
                    self.acknowledged[region].append((tag, push_layers(client, tag, tag.encode(), os.urandom(50_000))))

    def wait_for_progress(self) -> None:
        before = {region: len(each) for region, each in self.acknowledged.items()}
        eventually(lambda: all(len(self.acknowledged[each]) > before[each] + 2 for each in REGIONS), WAIT_SECONDS)

    def pull_all(self, region: str) -> None:
        with connect(self._cluster, region) as client:

            def pull(path: str) -> httpx.Response:
                return retry_on_503(lambda: client.get(f"/v2/team/app/{path}")).raise_for_status()

            for tag, digests in itertools.chain(*self.acknowledged.values()):
                assert {layer["digest"] for layer in pull(f"manifests/{tag}").json()["layers"]} == digests
                assert {digest_of(pull(f"blobs/{digest}").content) for digest in digests} == digests


@contextmanager
def losing_no_push(cluster: Kubernetes) -> Iterator[Pushes]:
    """Push to all regions meanwhile. Pull only at the end, because the copy that a pull makes could hide a loss."""
    pushes = Pushes(cluster)
    with ThreadPoolExecutor(len(REGIONS)) as pool:
        clients = pool.map(pushes.push, REGIONS)
        try:
            pushes.wait_for_progress()
            yield pushes
        finally:
            pushes.stop.set()
        list(clients)
        list(pool.map(pushes.pull_all, REGIONS))


def test_upgrade_under_load_loses_nothing(cluster: Kubernetes) -> None:
    changes = {"config": {"node": {"gateways": 1}, "limits": {"uploads": 19_000}}, "commonLabels": {"team": "platform"}}
    with losing_no_push(cluster) as pushes:
        for region in REGIONS:
            before = pod_id(cluster, region)
            upgrade(cluster, region, REGION_VALUES[region] | changes, "--wait")
            assert pod_id(cluster, region) != before
            wait_for_members(cluster, region)
            pushes.wait_for_progress()
    assert json.loads(meridian(cluster, "config", "show", "--json"))["limits"]["uploads"] == 19_000


def test_members_run_with_an_arbitrary_user_id(cluster: Kubernetes) -> None:
    identity = cluster.kubectl("eu", "exec", "meridian-eu-1", "--", "id")
    assert identity.startswith(f"uid={USER_ID} gid=0(root)")


def test_api_server_accepts_the_objects_of_every_value(cluster: Kubernetes) -> None:
    cluster.kubectl("", "create", "namespace", "values")
    cluster.kubectl("", "label", "namespace", "values", "pod-security.kubernetes.io/warn=restricted")
    values = json.dumps(VALUES | EVERY_VALUE | {"region": "eu"})
    objects = cluster.helm("values", "template", "meridian", CHART, "--values=-", stdin=values)
    options = ("--dry-run=server", "--validate=strict", "--warnings-as-errors", "--output=name")
    created = cluster.kubectl("values", "create", "--filename=-", *options, stdin=objects)
    assert {"statefulset.apps/registry-eu", "job.batch/registry-eu-check"} <= set(created.split())


def test_upgrade_is_refused_while_the_voter_of_another_region_is_down(cluster: Kubernetes) -> None:
    before = pod_id(cluster, "eu")
    cluster.kubectl("us", "scale", "statefulset/meridian-us", "--replicas=0")
    try:
        cluster.kubectl("us", "wait", "pod/meridian-us-1", "--for=delete", f"--timeout={WAIT_SECONDS}s")
        with connect(cluster, "eu") as client:
            wait_for_report(client, "status", lambda status: status["has_quorum"])
        with pytest.raises(AssertionError, match="pre-upgrade hooks failed"):
            upgrade(cluster, "eu", REGION_VALUES["eu"] | {"upgradeCheck": {"waitSeconds": 5}})
        assert "restarting eu-1 would stop all writes" in cluster.kubectl("eu", "logs", "job/meridian-eu-check")
        assert pod_id(cluster, "eu") == before
    finally:
        cluster.kubectl("us", "scale", "statefulset/meridian-us", "--replicas=1")
    wait_for_members(cluster, "us")


@contextmanager
def running_traefik(cluster: Kubernetes, provider: str) -> Iterator[None]:
    """Run Traefik on port 8443 of the node, as the controller of either Ingresses or the Gateway API."""
    options = ["--entrypoints.https.address=:8443", f"--providers.{provider}", "--log.level=INFO"]
    options += ["--global.checknewversion=false"]
    with (cluster.directory / f"{provider}.log").open("w") as log:
        command = [*KILL_ON_PARENT_EXIT, tool("traefik"), *options]
        process = subprocess.Popen(command, env=cluster.variables, stdout=log, stderr=log)
    try:
        yield
    finally:
        process.kill()
        process.wait()


GATEWAY = """---
{apiVersion: gateway.networking.k8s.io/v1, kind: GatewayClass, metadata: {name: traefik},
 spec: {controllerName: traefik.io/gateway-controller}}
---
{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {name: public}, spec: {gatewayClassName: traefik,
 listeners: [{name: https, protocol: HTTPS, port: 8443, tls: {certificateRefs: [{name: meridian-tls}]}}]}}
"""
INGRESS = {
    "enabled": True,
    "hosts": [{"host": "localhost"}],
    "tls": [{"secretName": "meridian-tls", "hosts": ["localhost"]}],
    "annotations": {"traefik.ingress.kubernetes.io/router.tls": "true"},
}
ROUTE = {
    "enabled": True,
    "parentRefs": [{"name": "public"}],
    "hostnames": ["localhost"],
    "backendTLS": {"caConfigMap": "registry-ca"},
}


def push_through_traefik(cluster: Kubernetes, provider: str) -> None:
    layer = os.urandom(20_000_000)
    with running_traefik(cluster, provider), admin_client("localhost:8443", cluster.certificate) as client:
        eventually(lambda: can_log_in(client), WAIT_SECONDS)
        upload = retry_on_503(lambda: client.post("/v2/team/app/blobs/uploads/"))
        assert str(upload.url.join(upload.headers["location"])).startswith("https://localhost:8443/")
        push_layers(client, provider, provider.encode(), layer)
        assert client.get(f"/v2/team/app/blobs/{digest_of(layer)}").content == layer


def test_gateway_reaches_pods_that_serve_tls(cluster: Kubernetes) -> None:
    cluster.kubectl("us", "create", "configmap", "registry-ca", f"--from-file=ca.crt={cluster.certificate}")
    cluster.kubectl("us", "create", "--filename=-", stdin=GATEWAY)
    behind_proxy = {"httpRoute": ROUTE, "config": {"http": {"trusted_proxies": []}}}
    upgrade(cluster, "us", behind_proxy, "--reuse-values", "--no-hooks", "--wait")
    push_through_traefik(cluster, "kubernetesgateway")


def test_ingress_terminates_tls_for_pods_without_it(cluster: Kubernetes) -> None:
    behind_proxy = {
        "ingress": INGRESS,
        "tls": {"allowPlaintext": True},
        "service": {"port": 80},
        "config": {"node": {"gateways": 1}, "http": {"trusted_proxies": [NODE, "10.244.0.1"]}},
    }
    upgrade(cluster, "us", REGION_VALUES["us"] | behind_proxy, "--wait")
    try:
        push_through_traefik(cluster, "kubernetesingress")
    finally:
        cluster.helm("us", "rollback", "meridian", "--wait")
    wait_for_members(cluster, "us")


def test_deleting_each_pod_with_its_volume_loses_nothing(cluster: Kubernetes) -> None:
    with losing_no_push(cluster) as pushes:
        for region in REGIONS:
            pod, claim = f"pod/meridian-{region}-1", f"pvc/data-meridian-{region}-1"
            before = cluster.get(region, claim)["spec"]["volumeName"]
            cluster.add_volume()
            cluster.kubectl(region, "delete", claim, pod)
            wait_for_members(cluster, region)
            assert cluster.get(region, claim)["spec"]["volumeName"] != before
            wait_for_second_copies(cluster, region)
            pushes.wait_for_progress()
    for region in REGIONS:
        wait_for_members(cluster, region)


def test_replacing_every_volume_creates_no_cluster_and_a_backup_is_restored(cluster: Kubernetes) -> None:
    with connect(cluster, "us") as client:
        digests = push_layers(client, "backed-up", b"config", os.urandom(50_000))
        old_id = client.get("/api/v1/cluster/status").json()["cluster_id"]
    passphrase = ("--passphrase-file", "-")
    meridian(cluster, "backup", "create", BACKUP, *passphrase, stdin=PASSWORD)
    old_volume = volume_path(cluster, "eu")

    for region in REGIONS:
        cluster.add_volume()
        cluster.kubectl(region, "scale", f"statefulset/meridian-{region}", "--replicas=0")
    for region in REGIONS:
        cluster.kubectl(region, "delete", f"pvc/data-meridian-{region}-1")
    for region in REGIONS:
        cluster.kubectl(region, "scale", f"statefulset/meridian-{region}", "--replicas=1")
    eventually(lambda: all(is_waiting(cluster, region) for region in REGIONS), WAIT_SECONDS, poll_seconds=1)
    deadline = time.monotonic() + 15  # Each pod tries to join several times meanwhile.
    while time.monotonic() < deadline:
        assert all(is_waiting(cluster, region) for region in REGIONS)

    # These are the guide's commands, with a directory in place of its bucket.
    (old_volume / "backup").rename(volume_path(cluster, "eu") / "backup")
    meridian(cluster, "backup", "restore", BACKUP, *passphrase, stdin=PASSWORD)
    meridian(cluster, "cluster", "create")
    for region in REGIONS:
        wait_for_members(cluster, region)
    with connect(cluster, "ap") as client:
        assert client.get("/api/v1/cluster/status").json()["cluster_id"] != old_id
        for path in ("manifests/backed-up", *(f"blobs/{digest}" for digest in digests)):
            retry_on_503(partial(client.get, f"/v2/team/app/{path}")).raise_for_status()


def volume_path(cluster: Kubernetes, region: str) -> Path:
    volume = cluster.get(region, f"pvc/data-meridian-{region}-1")["spec"]["volumeName"]
    return cluster.directory / str(volume)


def is_waiting(cluster: Kubernetes, region: str) -> bool:
    """Return whether the region's pod reports that it is not a member of any cluster."""
    with suppress(httpx.HTTPError, AssertionError, KeyError):  # The pod is being replaced.
        pod = cluster.get(region, f"pod/meridian-{region}-1")
        response = httpx.get(f"http://{pod['status']['podIP']}:5100/readyz", trust_env=False)
        return response.status_code == 503 and "waiting" in response.text
    return False


def wait_for_second_copies(cluster: Kubernetes, region: str) -> None:
    """Wait until every blob that exists now has two copies. Pushes in progress always have newer blobs with one."""
    start = time.monotonic()
    with connect(cluster, region) as client:
        wait_for_report(client, "blobs", lambda blobs: (blobs["oldest_seconds"] or 0) < time.monotonic() - start)


def test_kubelet_runs_an_image_from_meridian_only_with_a_pull_secret(cluster: Kubernetes, podman: Podman) -> None:
    registry = address(cluster, "us")
    build_program_image(podman, "hello", '#include <stdio.h>\nint main(void) { puts("hello from Meridian"); }')
    eu = address(cluster, "eu")
    options = (f"--creds=admin:{PASSWORD}", f"--cert-dir={cluster.directory}/registries/{eu}")
    podman("push", *options, "hello", f"{eu}/team/hello:v1")
    pod = {"restartPolicy": "Never", "containers": [{"name": "hello", "image": f"{registry}/team/hello:v1"}]}

    cluster.create("default", "Pod", "anonymous", pod)
    eventually(lambda: "Failed to pull" in cluster.kubectl("default", "events"), WAIT_SECONDS)
    assert "401 Unauthorized" in cluster.kubectl("default", "events")

    login = (f"--docker-server={registry}", "--docker-username=admin", f"--docker-password={PASSWORD}")
    cluster.kubectl("default", "create", "secret", "docker-registry", "registry", *login)
    cluster.create("default", "Pod", "hello", pod | {"imagePullSecrets": [{"name": "registry"}]})
    cluster.kubectl(
        "default", "wait", "pod/hello", "--for=jsonpath={.status.phase}=Succeeded", f"--timeout={WAIT_SECONDS}s"
    )
    assert cluster.kubectl("default", "logs", "hello") == "hello from Meridian"


def test_region_is_added_and_removed_without_changing_the_other_releases(cluster: Kubernetes) -> None:
    install(cluster, "sa", VALUES | {"regions": VALUES["regions"] | {"sa": members("sa", "learner", "learner")}})
    wait_for_members(cluster, "sa", "sa-1", "sa-2")
    for member in ("sa-2", "sa-1"):
        meridian(cluster, "node", "remove", member)
    cluster.helm("sa", "uninstall", "meridian")
    wait_for_members(cluster, "eu")


def is_running_without_a_leader(cluster: Kubernetes, namespace: str, name: str) -> bool:
    with suppress(httpx.HTTPError, AssertionError, KeyError):  # The pod is being replaced.
        pod = cluster.get(namespace, f"pod/{name}")
        checks = httpx.get(f"http://{pod['status']['podIP']}:5100/readyz", trust_env=False).json()
        return checks["cluster"].startswith("no leader") and "deletionTimestamp" not in pod["metadata"]
    return False


def test_rollout_of_three_voters_keeps_the_quorum_and_stops_at_a_member_that_cannot_rejoin(cluster: Kubernetes) -> None:
    values = VALUES | ARBITRARY_USER | {"regions": {"one": members("one", *["voter"] * 3)}}
    create_cluster(cluster, install(cluster, "one", values))
    cluster.kubectl("one", "rollout", "status", "statefulset/meridian-one", f"--timeout={WAIT_SECONDS}s")
    before = [pod_id(cluster, "one", number) for number in (1, 2)]

    # The new pod runs and could serve stale pulls, but it has no connection to the other members.
    isolated = {
        "extraEnv": [{"name": "MERIDIAN_LISTEN_RAFT", "value": "127.0.0.1:5200"}],
        "dnsPolicy": "None",
        "dnsConfig": {"nameservers": ["127.0.0.1"]},
    }
    upgrade(cluster, "one", values | isolated, "--no-hooks")  # The Job would have no DNS either.
    eventually(lambda: is_running_without_a_leader(cluster, "one", "meridian-one-3"), WAIT_SECONDS)
    with connect(cluster, "one") as client:
        push_layers(client, "stopped", b"config", b"layer")
    assert not cluster.get("one", "pod/meridian-one-3")["status"]["containerStatuses"][0]["started"]
    assert [pod_id(cluster, "one", number) for number in (1, 2)] == before

    def count_ready_pods() -> int:
        pods = json.loads(cluster.kubectl("one", "get", "pods", "--output=json", f"--selector={MEMBER_PODS}"))["items"]
        running = [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]]
        return sum(status["ready"] for pod in running for status in pod["status"].get("containerStatuses", []))

    with ThreadPoolExecutor(1) as pool:
        repair = pool.submit(upgrade, cluster, "one", values | {"podLabels": {"repaired": "yes"}}, "--wait")
        while not wait([repair], timeout=1).done:
            assert count_ready_pods() >= 2
        repair.result()
    assert not set(before) & {pod_id(cluster, "one", number) for number in (1, 2)}
    with connect(cluster, "one") as client:
        retry_on_503(lambda: client.get("/v2/team/app/manifests/stopped")).raise_for_status()
    cluster.helm("one", "uninstall", "meridian")
