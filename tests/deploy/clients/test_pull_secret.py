"""Pull secrets of a real kubelet and kube-apiserver: the one that Meridian prints, and the file of `docker login`."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.harness.access import create_robot, create_user
from chaos.harness.node import NodeProcess
from tests.support.deploy import tools
from tests.support.deploy.containers import private_podman
from tests.support.deploy.docker import REGISTRY, DockerUser, certificate_of
from tests.support.deploy.kubernetes import Kubernetes, running_kubernetes
from tests.support.runbooks import RUNBOOKS
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(600)

WAIT_SECONDS = 120


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubernetes]:
    """Meridian and dockerd run in the network namespace of the cluster."""
    with private_podman() as podman, running_kubernetes(tmp_path_factory.mktemp("kubernetes"), podman, []) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def cluster(network: Kubernetes, node: NodeProcess) -> Kubernetes:
    trusted = network.directory / "registries" / REGISTRY
    trusted.mkdir()
    (trusted / "ca.crt").symlink_to(certificate_of(node))
    eventually(lambda: network.get("default", "serviceaccounts")["items"], WAIT_SECONDS)  # A pod needs an account.
    return network


def run_pod(cluster: Kubernetes, name: str, image: str, *secrets: str) -> str:
    """Run a pod, and return its output, or the kubelet's message if the pull fails."""
    spec = {
        "restartPolicy": "Never",
        "containers": [{"name": "main", "image": image, "imagePullPolicy": "Always"}],
        "imagePullSecrets": [{"name": secret} for secret in secrets],
    }
    cluster.create("default", "Pod", name, spec)

    def outcome() -> str:
        if cluster.get("default", f"pod/{name}")["status"]["phase"] == "Succeeded":
            return cluster.kubectl("default", "logs", name)
        failures = f"--field-selector=involvedObject.name={name},reason=Failed"
        return cluster.kubectl("default", "get", "events", failures, "--output=jsonpath={.items[*].message}")

    return str(eventually(outcome, WAIT_SECONDS))


@pytest.mark.parametrize("account", ["robot", "user"])
def test_login_file_works_as_pull_secret(
    cluster: Kubernetes, node: NodeProcess, ci: DockerUser, anonymous: DockerUser, account: str
) -> None:
    image = f"{REGISTRY}/team/{account}:v1"
    ci.import_program(image, f"hello, {account}")
    ci.run("docker", "push", image)
    assert "401 Unauthorized" in run_pod(cluster, f"{account}-without-secret", image)

    create_account = create_robot if account == "robot" else create_user
    anonymous.log_in(*create_account(node, "deploy", "reader", ["team/**"]))
    source = ("--type=kubernetes.io/dockerconfigjson", f"--from-file=.dockerconfigjson={anonymous.login_file}")
    cluster.kubectl("default", "create", "secret", "generic", account, *source)
    assert run_pod(cluster, f"{account}-with-secret", image, account) == f"hello, {account}"


def test_printed_secret_works_as_the_guide_describes(
    cluster: Kubernetes, node: NodeProcess, ci: DockerUser, anonymous: DockerUser
) -> None:
    image = f"{REGISTRY}/team/app:1.0"
    ci.import_program(image, "hello, guide")
    ci.run("docker", "push", image)
    username, password = create_user(node, "lead", "maintainer", ["team/**"])
    node.apply({"kind": "Project", "name": "team", "spec": {}})

    guide = (RUNBOOKS / "run-on-kubernetes.md").read_text("utf-8").replace("registry.example.com", REGISTRY)
    create, run, rotate = re.findall(r"```sh\n(.*?)```", guide, re.DOTALL)
    (pod,) = re.findall(r"```yml\n(.*?)```", guide, re.DOTALL)
    (anonymous.home / "pod.yaml").write_text(pod)
    variables = cluster.variables | anonymous.variables

    def shell(command: str) -> str:
        script = f"cd {anonymous.home} && PATH={Path(sys.executable).parent}:$PATH && {command}"
        return tools.run("bash", "-o", "pipefail", "-ec", script, variables=variables)

    login = f"meridian login {REGISTRY} --ca {certificate_of(node)} --username {username} --password-stdin"
    shell(f"echo {shlex.quote(password)} | {login}")
    assert shell(create).strip() == "secret/meridian-team-deploy created"
    apply_pod, read_logs = run.splitlines()
    shell(apply_pod)
    eventually(lambda: "hello, guide" in shell(f"{read_logs} || true"), WAIT_SECONDS)

    shell(rotate.replace("--format", "--overlap 0 --format"))
    assert run_pod(cluster, "after-rotation", image, "meridian-team-deploy") == "hello, guide"
