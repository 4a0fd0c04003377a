"""A real Kubernetes cluster of one node, in a network namespace of its own. kubernetes.sh starts its programs."""

from __future__ import annotations

import ctypes
import ipaddress
import json
import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from chaos.harness.node import KILL_ON_PARENT_EXIT
from tests.support.certificates import make_certificate
from tests.support.deploy.containers import Podman
from tests.support.deploy.tools import ROOT, SEARCH_PATH, run, run_unchecked, tool
from tests.support.waiting import eventually

CHART = ROOT / "deploy/helm/meridian"
NODE = "10.0.0.1"
SERVICES = ipaddress.ip_network("10.96.0.0/26")

_CLONE_NEWNET = 0x40000000
_CGROUPS = Path("/sys/fs/cgroup")
_PAUSE = "#include <unistd.h>\nint main(void) { for (;;) pause(); }"


@dataclass(frozen=True)
class Kubernetes:
    """The cluster. Its `certificate` is valid for the address of every Service, and containerd trusts it."""

    directory: Path

    @property
    def certificate(self) -> Path:
        return self.directory / "tls.crt"

    @property
    def variables(self) -> dict[str, str]:
        return {"KUBECONFIG": str(self.directory / "kubeconfig"), "HOME": str(self.directory)}

    def kubectl(self, namespace: str, *arguments: str | Path, stdin: str = "") -> str:
        return run("kubectl", f"--namespace={namespace}", *arguments, variables=self.variables, stdin=stdin)

    def helm(self, namespace: str, *arguments: str | Path, stdin: str = "") -> str:
        return run("helm", f"--namespace={namespace}", *arguments, variables=self.variables, stdin=stdin)

    def get(self, namespace: str, name: str) -> Any:
        return json.loads(self.kubectl(namespace, "get", name, "--output=json"))

    def create(self, namespace: str, kind: str, name: str, spec: dict[str, Any]) -> None:
        document = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
        self.kubectl(namespace, "create", "--filename=-", stdin=json.dumps(document))

    def add_volume(self) -> None:
        """Offer one more empty volume. It belongs to root, like a new disk, so a pod needs fsGroup to write to it."""
        path = self.directory / f"volume-{len(list(self.directory.glob('volume-*')))}"
        path.mkdir(0o755)
        anywhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
        spec = {"capacity": {"storage": "100Gi"}, "accessModes": ["ReadWriteOnce"], "local": {"path": str(path)}}
        self.create(
            "", "PersistentVolume", path.name, spec | {"nodeAffinity": {"required": {"nodeSelectorTerms": [anywhere]}}}
        )


def build_program_image(podman: Podman, name: str, source: str) -> None:
    """Build an image that contains nothing but a C program."""
    context = podman.directory / "program"
    context.mkdir(exist_ok=True)
    run("cc", "-static", "-x", "c", "-o", context / "program", "-", stdin=source)
    (context / "Containerfile").write_text('FROM scratch\nCOPY program /\nUSER 65535\nENTRYPOINT ["/program"]\n')
    podman("build", f"--tag={name}", context)


@contextmanager
def running_kubernetes(directory: Path, podman: Podman, images: Sequence[str]) -> Iterator[Kubernetes]:
    """Yield a cluster that has these images. Until the exit, this thread and its new threads are in its network."""
    tool("kubelet")
    cluster = Kubernetes(directory)
    build_program_image(podman, "localhost/pause:test", _PAUSE)
    for number, image in enumerate(["localhost/pause:test", *images]):
        podman("save", f"--output={directory}/{number}.tar", image)
    _write_credentials(cluster)
    command = ["unshare", "--pid", "--kill-child", "--mount-proc", "sh", str(Path(__file__).with_suffix(".sh"))]
    variables = {**cluster.variables, "PATH": SEARCH_PATH, "NODE": NODE, "SERVICES": str(SERVICES)}
    with new_network(), _removing_new_cgroups(), (directory / "script.log").open("w") as log:
        process = subprocess.Popen(
            [*KILL_ON_PARENT_EXIT, *command], cwd=directory, env=variables, stdout=log, stderr=log
        )

        def is_ready() -> bool:
            assert process.poll() is None, Path(log.name).read_text()
            wait = ("kubectl", "wait", "node/node", "--for=condition=Ready")
            return (directory / "kubelet.log").exists() and not run_unchecked(*wait, variables=variables).returncode

        try:
            eventually(is_ready, 300)
            yield cluster
        finally:
            process.kill()
            process.wait()


def _write_credentials(cluster: Kubernetes) -> None:
    directory, addresses = cluster.directory, [*map(str, SERVICES)]
    make_certificate(cluster.certificate, directory / "tls.key", also=[NODE, *addresses], hosts=["localhost"])
    for address in addresses:
        (directory / "registries" / address).mkdir(parents=True)
        (directory / "registries" / address / "ca.crt").symlink_to(cluster.certificate)
    (directory / "tokens.csv").write_text("admin-token,admin,admin,system:masters\n")
    server = {"server": "https://127.0.0.1:6443", "certificate-authority": str(cluster.certificate)}
    kubeconfig = {
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"token": "admin-token"}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    (directory / "kubeconfig").write_text(json.dumps(kubeconfig))


@contextmanager
def new_network() -> Iterator[None]:
    """Move this thread, and the threads and processes that it starts, to an empty network namespace."""
    libc = ctypes.CDLL(None, use_errno=True)
    with Path("/proc/thread-self/ns/net").open("rb") as original:
        assert libc.unshare(_CLONE_NEWNET) == 0, os.strerror(ctypes.get_errno())
        try:
            yield
        finally:
            assert libc.setns(original.fileno(), _CLONE_NEWNET) == 0, os.strerror(ctypes.get_errno())


@contextmanager
def _removing_new_cgroups() -> Iterator[None]:
    """Remove the cgroups that containerd creates meanwhile, which is possible once their processes have exited."""

    def existing() -> set[Path]:
        return {*_CGROUPS.glob("k8s.io/**"), *_CGROUPS.glob("*/k8s.io/**")}

    def remove() -> bool:
        for path in sorted(existing() - before, reverse=True):
            with suppress(OSError):
                path.rmdir()
        return existing() <= before

    before = existing()
    try:
        yield
    finally:
        eventually(remove)
