"""The Helm chart on a real kubelet. Each region is a release in a namespace that enforces the restricted profile."""

from __future__ import annotations

import itertools
import json
import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any

import httpx
import pytest

from chaos.harness.images import digest_of
from tests.support.deploy.containers import Podman, private_podman
from tests.support.deploy.image import IMAGE, PASSWORD, admin_client, build_image
from tests.support.deploy.kubernetes import CHART, Kubernetes, build_program_image, running_kubernetes
from tests.support.deploy.tools import run
from tests.support.oci_client import push_layers, retry_on_503
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(1500)

REGIONS = ("ap", "eu", "us")  # ap-1 creates the cluster.
WAIT_SECONDS = 300
DURABILITY = "{kind: DurabilityRule, name: all, spec: {repositories: ['**'], copies: 2}}"


def members(region: str, *roles: str) -> dict[str, Any]:
    hosts = (f"meridian-{region}-{number}.{region}.svc.cluster.local" for number in itertools.count(1))
    return {"members": [{"address": next(hosts), "role": role} for role in roles]}


VALUES: dict[str, Any] = {
    "cluster": {"name": "test"},
    "regions": {region: members(region, "voter") for region in REGIONS},
    "image": dict(zip(("repository", "tag"), IMAGE.split(":"), strict=True)),
    "config": {"node": {"gateways": 1}},
    "resources": {"requests": {"cpu": "10m", "memory": "100Mi"}},
}


def install(cluster: Kubernetes, region: str, values: dict[str, Any]) -> None:
    """Follow docs/how-to/deploy-on-kubernetes.md."""
    files = cluster.directory
    cluster.kubectl("", "create", "namespace", region)
    cluster.kubectl("", "label", "namespace", region, "pod-security.kubernetes.io/enforce=restricted")
    cluster.kubectl(region, "create", "secret", "generic", "meridian-ca", f"--from-file={files}/ca.key")
    cluster.kubectl(region, "create", "secret", "generic", "meridian-admin", f"--from-literal=password={PASSWORD}")
    cluster.kubectl(
        region, "create", "secret", "tls", "meridian-tls", f"--cert={files}/tls.crt", f"--key={files}/tls.key"
    )
    for _ in values["regions"][region]["members"]:
        cluster.add_volume()
    cluster.helm(region, "install", "meridian", CHART, "--values=-", f"--set=region={region}", stdin=json.dumps(values))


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
        key = run("openssl", "genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256")
        (cluster.directory / "ca.key").write_text(key)
        for region in REGIONS:
            install(cluster, region, VALUES)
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
    values = json.dumps(VALUES | {"config": {"node": {"gateways": 1}, "limits": {"uploads": 19_000}}})
    with losing_no_push(cluster) as pushes:
        for region in REGIONS:
            before = cluster.get(region, f"pod/meridian-{region}-1")["metadata"]["uid"]
            cluster.helm(
                region, "upgrade", "meridian", CHART, "--values=-", f"--set=region={region}", "--wait", stdin=values
            )
            assert cluster.get(region, f"pod/meridian-{region}-1")["metadata"]["uid"] != before
            wait_for_members(cluster, region)
            pushes.wait_for_progress()
    assert json.loads(meridian(cluster, "config", "show", "--json"))["limits"]["uploads"] == 19_000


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
        meridian(cluster, "cluster", "remove", member)
    cluster.helm("sa", "uninstall", "meridian")
    wait_for_members(cluster, "eu")
