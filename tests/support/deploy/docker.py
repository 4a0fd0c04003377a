"""Real Docker and BuildKit daemons, and a registry for them. All of these run in the caller's network namespace."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from chaos.harness.access import RBAC
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess
from tests.support.certificates import make_certificate
from tests.support.deploy.tools import SEARCH_PATH, run, run_unchecked, tool
from tests.support.distribution.origin import ALLOW_LOOPBACK
from tests.support.nodes import running_node
from tests.support.waiting import eventually

REGISTRY = "192.0.2.1"  # Docker would not verify the certificate of a loopback address.

# dockerd writes to /run and /etc/docker whatever its options, so a daemon gets private copies of both.
_PRIVATE_FILES = 'mount -t tmpfs tmpfs /run && cp -a /etc /run/etc && mount --bind /run/etc /etc && exec "$@"'
_CONTAINERD_CONFIG = """
version = 2
root = "{directory}/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.grpc.v1.cri"]
grpc = {{address = "{directory}/containerd.sock"}}
"""


def certificate_of(node: NodeProcess) -> Path:
    return Path(node.setting("listen.tls_certificate"))


@contextmanager
def running_meridian(directory: Path) -> Iterator[NodeProcess]:
    """Yield a node that serves HTTPS at REGISTRY and requires a login. The caller must be in a network namespace."""
    run("ip", "link", "set", "lo", "up")
    run("ip", "address", "add", f"{REGISTRY}/32", "dev", "lo")
    certificate, key = directory / "registry.crt", directory / "registry.key"
    make_certificate(certificate, key, also=[REGISTRY])
    listen = {
        "listen.address": f"{REGISTRY}:443",
        "listen.tls_certificate": str(certificate),
        "listen.tls_key": str(key),
    }
    with running_node(directory / "node", gateways=1, settings={**RBAC, **ALLOW_LOOPBACK, **listen}) as node:
        yield node
        assert not node.errors_logged(), node.log_tail()


@dataclass(frozen=True)
class Daemon:
    """A running daemon. `address` is the URL of its socket."""

    address: str
    log_file: Path


@contextmanager
def _running_daemon(directory: Path, node: NodeProcess, program: str, *arguments: str) -> Iterator[Daemon]:
    """Yield a daemon that trusts the node, once `directory/PROGRAM.sock` exists.

    It has its own PID and mount namespaces, so its children and its mounts disappear when it is killed.
    """
    socket, log_file = directory / f"{program}.sock", directory / f"{program}.log"
    namespaces = ("unshare", "--pid", "--kill-child", "--mount-proc", "sh", "-c", _PRIVATE_FILES, "sh")
    command = [*KILL_ON_PARENT_EXIT, *namespaces, tool(program), *arguments]
    variables = {"PATH": SEARCH_PATH, "HOME": str(directory), "SSL_CERT_FILE": str(certificate_of(node))}
    with log_file.open("w") as log:
        process = subprocess.Popen(command, cwd=directory, env=variables, stdout=log, stderr=log)

    def is_listening() -> bool:
        assert process.poll() is None, log_file.read_text()
        return socket.exists()

    try:
        eventually(is_listening)
        yield Daemon(f"unix://{socket}", log_file)
    finally:
        process.kill()
        process.wait()


@contextmanager
def running_dockerd(node: NodeProcess) -> Iterator[Daemon]:
    """Yield a dockerd without images, which has the node as its mirror of Docker Hub."""
    with TemporaryDirectory(prefix="dockerd-") as name:  # The path of a socket must be short.
        directory = Path(name)
        config = {
            "registry-mirrors": [f"https://{REGISTRY}"],
            "hosts": [f"unix://{directory}/dockerd.sock"],
            "containerd": f"{directory}/containerd.sock",
            "data-root": f"{directory}/data",
            "storage-driver": "vfs",
            "bridge": "none",
            "iptables": False,
            "ip-forward": False,
            "userland-proxy": False,
        }
        (directory / "daemon.json").write_text(json.dumps(config))
        (directory / "containerd.toml").write_text(_CONTAINERD_CONFIG.format(directory=directory))
        with (
            _running_daemon(directory, node, "containerd", "--config=containerd.toml"),
            _running_daemon(directory, node, "dockerd", "--config-file=daemon.json") as dockerd,
        ):
            yield dockerd


@contextmanager
def running_buildkitd(node: NodeProcess) -> Iterator[Daemon]:
    """Yield a buildkitd with an empty cache, which has the node as its mirror of Docker Hub."""
    with TemporaryDirectory(prefix="buildkitd-") as name:
        directory = Path(name)
        (directory / "buildkitd.toml").write_text(f'[registry."docker.io"]\nmirrors = ["{REGISTRY}"]\n')
        options = ["--config=buildkitd.toml", f"--root={directory}/data", f"--addr=unix://{directory}/buildkitd.sock"]
        options += ["--oci-worker-snapshotter=native", "--oci-worker-net=host", "--containerd-worker=false"]
        with _running_daemon(directory, node, "buildkitd", *options) as buildkitd:
            yield buildkitd


@dataclass(frozen=True)
class DockerUser:
    """Runs clients that trust the node, in a home directory that has no logins at first."""

    home: Path
    node: NodeProcess
    dockerd: Daemon

    @property
    def login_file(self) -> Path:
        return self.home / ".docker/config.json"

    @property
    def variables(self) -> dict[str, str]:
        return {
            "HOME": str(self.home),
            "XDG_CONFIG_HOME": str(self.home / ".config"),
            "XDG_RUNTIME_DIR": str(self.home),
            "DOCKER_CONFIG": str(self.login_file.parent),
            "DOCKER_HOST": self.dockerd.address,
            "SSL_CERT_FILE": str(certificate_of(self.node)),
            "NO_PROXY": "*",
        }

    def run(self, *command: str | Path, stdin: str = "", variables: Mapping[str, str] | None = None) -> str:
        """Run a command that must succeed, and return its output."""
        return run(*command, cwd=self.home, variables={**self.variables, **(variables or {})}, stdin=stdin)

    def error_of(self, *command: str | Path, stdin: str = "", variables: Mapping[str, str] | None = None) -> str:
        """Run a command that must fail, and return its error output."""
        result = run_unchecked(*command, cwd=self.home, variables={**self.variables, **(variables or {})}, stdin=stdin)
        assert result.returncode != 0, result.stdout
        return result.stderr

    def log_in(self, username: str, secret: str) -> None:
        self.run("docker", "login", f"--username={username}", "--password-stdin", REGISTRY, stdin=secret)

    def write_logins(self, entries: Mapping[str, Mapping[str, str]]) -> None:
        self.login_file.parent.mkdir(exist_ok=True)
        self.login_file.write_text(json.dumps({"auths": entries}))

    def import_program(self, image: str, message: str) -> str:
        """Create an image in dockerd whose only file is a program that prints `message`. Return the image's id."""
        source = f'#include <stdio.h>\nint main(void) {{ puts("{message}"); }}'
        self.run("cc", "-static", "-x", "c", "-o", "program", "-", stdin=source)
        self.run("tar", "--create", "--file=program.tar", "program")
        return self.run("docker", "import", '--change=ENTRYPOINT ["/program"]', "program.tar", image)

    def image_id(self, image: str) -> str:
        return self.run("docker", "image", "inspect", "--format={{.Id}}", image)
