"""Starts the registries that get the load: Meridian on loopback, and the registries that it is compared with."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from bench.harness import credentials, servers
from bench.harness.run import scratch_directory
from chaos.drills.load_clients import Account
from chaos.harness import access, procfs
from chaos.harness.cluster import REGION_NAMES, loopback_cluster
from chaos.harness.etcd import Engine, EtcdCluster
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess, Settings

BUSY_PROJECTS = ("team-0", "team-1", "team-2", "team-3")
QUIET_PROJECT = "quiet"
PULLED_PROJECT = "shop"
PROJECTS = (*BUSY_PROJECTS, QUIET_PROJECT, PULLED_PROJECT)
DEFAULT_COPIES = 2  # The product's default, which the harness would lower.

# With a password file, the other registries need no token service.
_PEERS = {"distribution": servers.DISTRIBUTION_3, "zot": servers.ZOT}
_SECURE_PEERS = {
    "distribution": replace(
        servers.DISTRIBUTION_3_TLS,
        config=f"""{servers.DISTRIBUTION}  tls: {{certificate: $directory/tls.crt, key: $directory/tls.key}}
auth:
  htpasswd: {{realm: bench, path: $directory/htpasswd}}
""",
    ),
    "zot": replace(
        servers.ZOT_TLS,
        config="""
{"storage": {"rootDirectory": "$directory/data", "gcDelay": "24h"},
 "http": {"address": "127.0.0.1", "port": "$port",
          "tls": {"cert": "$directory/tls.crt", "key": "$directory/tls.key"},
          "auth": {"htpasswd": {"path": "$directory/htpasswd"}}}}
""",
    ),
}
PEERS = tuple(_PEERS)


@dataclass(frozen=True)
class Setup:
    """A kind of registry. `is_plain` turns off TLS and logins. The later fields apply only to Meridian."""

    registry: str = "meridian"
    is_plain: bool = False
    regions: int = 3
    engine: Engine = "raft"
    has_only_logins: bool = False

    @property
    def has_tls(self) -> bool:
        return not (self.is_plain or self.has_only_logins)

    def __str__(self) -> str:
        security = "with TLS and logins" if self.has_tls else "with logins and without TLS"
        if self.is_plain:
            security = "without TLS and logins"
        if self.registry != "meridian":
            return f"{self.registry} {security}"
        size = "one node" if self.regions == 1 else f"{self.regions} regions"
        return f"{size}{' on etcd' if self.engine == 'etcd' else ''} {security}"


@dataclass(frozen=True)
class Site:
    """A running registry, with a URL for each region and an account for each project. Only Meridian has `nodes`."""

    urls: Sequence[str]
    pids: Sequence[int]
    accounts: Mapping[str, Account] = field(default_factory=dict)
    nodes: Mapping[str, NodeProcess] = field(default_factory=dict)

    def account_for(self, repository: str) -> Account | None:
        return self.accounts.get(repository.partition("/")[0])

    def cpu_seconds(self) -> float:
        return sum(map(procfs.cpu_seconds, self.pids))

    def memory_bytes(self) -> int:
        return sum(map(procfs.memory_bytes, self.pids))


def security_settings(directory: Path, setup: Setup) -> Settings:
    """Return the settings for TLS and logins, and write the certificate that they name."""
    if not setup.has_tls:
        return {} if setup.is_plain else {**access.RBAC, "listen.allow_plaintext": True}
    credentials.write_keys(directory)
    return {**access.RBAC, "listen.tls_certificate": f"{directory}/tls.crt", "listen.tls_key": f"{directory}/tls.key"}


def meridian_site(nodes: Mapping[str, NodeProcess], setup: Setup) -> Site:
    """Create the projects on running nodes. Each gets a robot of its own, unless there are no logins."""
    first = next(iter(nodes.values()))
    access.apply(first, *({"kind": "Project", "name": project, "spec": {}} for project in PROJECTS))
    accounts = {} if setup.is_plain else {project: _create_robot(first, project) for project in PROJECTS}
    urls = [f"{'https' if setup.has_tls else 'http'}://{node.address}" for node in nodes.values()]
    return Site(urls, [node.pids()[0] for node in nodes.values()], accounts, nodes)


def _create_robot(node: NodeProcess, project: str) -> Account:
    binding = {"subjects": [f"robot:{project}/ci"], "role": "writer"}
    access.apply(
        node,
        {"kind": "Robot", "project": project, "name": "ci", "spec": {}},
        {"kind": "RoleBinding", "project": project, "name": "ci", "spec": binding},
    )
    key = access.call(node, "POST", "/robots/ci/keys", project=project)
    return key["username"], key["secret"]


def copy_logs(nodes: Mapping[str, NodeProcess], directory: Path | None) -> None:
    """Copy the log of each node to `directory`, if there is one."""
    if directory:
        directory.mkdir(parents=True, exist_ok=True)
        for name, node in nodes.items():
            shutil.copy(node.log_file, directory / f"{name}.log")
        print(f"kept the logs in {directory}", flush=True)


@contextmanager
def running_site(setup: Setup, work_dir: Path, log_dir: Path | None, source_root: Path | None = None) -> Iterator[Site]:
    """Run an empty registry on loopback. Meridian runs the code in `source_root`, by default this tree."""
    with scratch_directory(work_dir) as directory, ExitStack() as stack:
        if setup.registry != "meridian":
            yield _start_peer(setup, directory, stack)
            return

        nodes = _start_nodes(setup, directory, stack, source_root)
        stack.callback(copy_logs, nodes, log_dir)
        yield meridian_site(nodes, setup)


def _start_peer(setup: Setup, directory: Path, stack: ExitStack) -> Site:
    (directory / "htpasswd").write_text(credentials.HTPASSWD)
    product = (_PEERS if setup.is_plain else _SECURE_PEERS)[setup.registry]
    server = stack.enter_context(servers.start(product, directory))
    accounts = {} if setup.is_plain else dict.fromkeys(PROJECTS, credentials.HTPASSWD_ACCOUNT)
    return Site([server.url], [server.pid], accounts)


def _start_nodes(setup: Setup, directory: Path, stack: ExitStack, source_root: Path | None) -> dict[str, NodeProcess]:
    # The webhook's receiver is on loopback.
    settings = {**security_settings(directory, setup), "outbound.allowed_networks": ["127.0.0.1"]}
    if setup.regions == 1 and setup.engine == "raft":
        node = NodeProcess(directory / "node", settings, prefix=KILL_ON_PARENT_EXIT, source_root=source_root)
        stack.callback(node.kill)
        node.start()
        asyncio.run(node.wait_ready())
        return {"node": node}

    etcd = stack.enter_context(EtcdCluster(directory, setup.regions)) if setup.engine == "etcd" else None
    names = REGION_NAMES[: setup.regions]
    cluster = stack.enter_context(loopback_cluster(directory, names, settings, relayed=(), prefix=KILL_ON_PARENT_EXIT))
    cluster.default_copies = DEFAULT_COPIES
    if etcd:
        cluster.use_etcd(etcd.endpoints)
    for node in cluster.nodes.values():
        node.use_source_root(source_root)
    asyncio.run(cluster.start())
    return cluster.nodes
