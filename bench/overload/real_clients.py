"""Runs real Docker, Podman and containerd among the simulated clients. Each has private storage, and needs root."""

from __future__ import annotations

import asyncio
import json
import subprocess
import tarfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.harness import servers
from bench.harness.load import LoadFailed
from bench.overload.sites import BUSY_PROJECTS, Site
from bench.overload.traffic import GIVE_UP_SECONDS, Outcome, Traffic
from bench.pushes.images import blob_path, new_image
from chaos.drills.load_images import LoadImage
from chaos.harness.node import KILL_ON_PARENT_EXIT
from consensus.system import clock

_LAYERS = 4
# The programs write to /run, /etc and /var/lib whatever their options, so they get private copies. With their own PID
# namespace, their children end with them.
_PRIVATE_FILES = (
    "mount -t tmpfs tmpfs /run && mount -t tmpfs tmpfs /var/lib && cp -a /etc /run/etc && mount --bind /run/etc /etc"
)
_ISOLATED = ("unshare", "--pid", "--kill-child", "--mount-proc", "sh", "-c", f'{_PRIVATE_FILES} && exec "$@"', "sh")
_CONTAINERD_CONFIG = """
version = 2
root = "{directory}/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.grpc.v1.cri"]
grpc = {{address = "{directory}/containerd.sock"}}
"""


class Program:
    """A client's command, with a home directory of its own. `name` is also the group of its outcomes."""

    def __init__(self, name: str, home: Path, command: Sequence[str]) -> None:
        self.name = name
        self._command = [*KILL_ON_PARENT_EXIT, *command]
        self._environment = _environment(home)

    def prepare(self, *arguments: str, stdin: str = "") -> None:
        """Run a command that is not measured. Raises LoadFailed."""
        command = [*self._command, *arguments]
        process = subprocess.run(
            command, env=self._environment, input=stdin, capture_output=True, text=True, timeout=120, check=False
        )
        if process.returncode:
            raise LoadFailed(f"{self.name} {arguments[0]} failed: {process.stderr[-2000:]}")

    async def measure(self, traffic: Traffic, *arguments: str) -> Outcome:
        """Run a command, and add its outcome to the traffic."""
        outcome = Outcome(self.name, traffic.now())
        traffic.outcomes.append(outcome)
        command = ["timeout", str(GIVE_UP_SECONDS), *self._command, *arguments]
        process = await asyncio.create_subprocess_exec(
            *command, env=self._environment, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE
        )
        _, errors = await process.communicate()
        outcome.ended = traffic.now()
        if process.returncode:
            last_line = errors.decode(errors="replace").strip().rpartition("\n")[2]
            outcome.error = f"{arguments[0]} exited with {process.returncode}: {last_line}"
        return outcome


class RealPusher:
    """Docker or Podman, with one new image for each arrival. `options` go to each command that reaches the registry."""

    START_SHARES = (0.2, 0.6, 1.0)  # As shares of the length of a burst.

    def __init__(self, program: Program, site: Site, directory: Path, options: Sequence[str] = ()) -> None:
        self.name = program.name
        self._program = program
        self._options = options
        self._references: list[str] = []
        for number in range(len(self.START_SHARES)):
            address = site.urls[number % len(site.urls)].partition("://")[2]
            repository = f"{BUSY_PROJECTS[0]}/{self.name}-{number}"
            self._references.append(f"{address}/{repository}:v1")
            program.prepare("load", "--input", str(_write_archive(directory, self._references[-1])))
            if account := site.account_for(repository):
                program.prepare(
                    "login", *options, "--username", account[0], "--password-stdin", address, stdin=account[1]
                )

    async def push_and_pull(self, traffic: Traffic, number: int) -> None:
        """Push an image, remove it from the client's storage, and pull it."""
        reference = self._references[number]
        pushed = await self._program.measure(traffic, "push", *self._options, reference)
        if pushed.is_completed:
            await asyncio.to_thread(self._program.prepare, "rmi", reference)
            await self._program.measure(traffic, "pull", *self._options, reference)


def _environment(home: Path) -> Mapping[str, str]:
    return {"PATH": servers.PATH, "HOME": str(home), "REGISTRY_AUTH_FILE": str(home / "auth.json")}


def _write_archive(directory: Path, reference: str) -> Path:
    """Write a new image in the format of `docker save`."""
    image = new_image(directory, _LAYERS)
    *layers, config = [str(blob_path(Path(), content)) for content in image.blobs]
    index = [{"Config": config, "RepoTags": [reference], "Layers": layers}]
    (image.layout / "manifest.json").write_text(json.dumps(index))
    with tarfile.open(image.layout / "image.tar", "w") as archive:
        for name in ("manifest.json", config, *layers):
            archive.add(image.layout / name, name)
    return image.layout / "image.tar"


def _start_daemon(stack: ExitStack, directory: Path, name: str, *arguments: str) -> Path:
    """Start a daemon that ends with the stack, and return its socket `directory/NAME.sock` once that exists."""
    socket, log_file = directory / f"{name}.sock", directory / f"{name}.log"
    command = [*KILL_ON_PARENT_EXIT, *_ISOLATED, servers.program(name), *arguments]
    with log_file.open("w") as log:
        process = subprocess.Popen(command, cwd=directory, env=_environment(directory), stdout=log, stderr=log)
    stack.enter_context(process)
    stack.callback(process.kill)

    deadline = clock.monotonic() + servers.START_SECONDS
    while not socket.exists():
        if process.poll() is not None or clock.monotonic() > deadline:
            raise servers.ServerFailed(f"{name} did not start: {log_file.read_text()[-2000:]}")
        time.sleep(0.05)
    return socket


def _start_containerd(stack: ExitStack) -> Path:
    # The path of a socket must be short.
    directory = Path(stack.enter_context(TemporaryDirectory(prefix="clients-", ignore_cleanup_errors=True)))
    (directory / "containerd.toml").write_text(_CONTAINERD_CONFIG.format(directory=directory))
    return _start_daemon(stack, directory, "containerd", "--config=containerd.toml")


@contextmanager
def real_pushers(site: Site) -> Iterator[list[RealPusher]]:
    """Yield Docker with its classic store, and Podman. The site must be on loopback, where Docker trusts any server."""
    with ExitStack() as stack:
        containerd = _start_containerd(stack)
        directory = containerd.parent
        config = {
            "hosts": [f"unix://{directory}/dockerd.sock"],
            "containerd": str(containerd),
            "data-root": f"{directory}/docker",
            "storage-driver": "vfs",  # Only the classic store has this driver.
            "bridge": "none",
            "iptables": False,
            "ip-forward": False,
            "userland-proxy": False,
        }
        (directory / "daemon.json").write_text(json.dumps(config))
        dockerd = _start_daemon(stack, directory, "dockerd", "--config-file=daemon.json")
        docker = Program("docker", directory, [servers.program("docker"), f"--host=unix://{dockerd}"])

        storage = [f"--{option}={directory}/podman-{option}" for option in ("root", "runroot", "tmpdir")]
        options = [*storage, "--storage-driver=vfs", "--events-backend=none", "--cgroup-manager=cgroupfs"]
        podman = Program("podman", directory, [servers.program("podman"), *options])
        yield [RealPusher(docker, site, directory), RealPusher(podman, site, directory, ["--tls-verify=false"])]


class RealContainerd:
    """containerd's own client, which fetches images into a private daemon without unpacking them."""

    name = "ctr"

    def __init__(self, stack: ExitStack) -> None:
        socket = _start_containerd(stack)
        self._program = Program(self.name, socket.parent, [servers.program("ctr"), f"--address={socket}"])

    async def pull(self, traffic: Traffic, url: str, image: LoadImage) -> None:
        scheme, _, address = url.partition("://")
        options = ["--skip-verify" if scheme == "https" else "--plain-http"]
        if account := traffic.site.account_for(image.repository):
            options.append(f"--user={':'.join(account)}")
        await self._program.measure(traffic, "content", "fetch", *options, f"{address}/{image.repository}:{image.tag}")
