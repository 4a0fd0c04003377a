"""The clusters that a drill can run on: a live one, the local cluster of `make up`, and the WAN lab.

A live cluster is reached only through the management API, so each of its faults is reversible and expires by itself.
The other two run on this machine, so their processes and disks can really be destroyed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal
from urllib.parse import urlsplit

from chaos.drills.routing import ClientSite, Route
from chaos.drills.spec import ClusterNotReady, DrillAborted, Fault, InvalidDrill
from chaos.harness import procfs
from chaos.lab.directory import LabDirectory
from chaos.lab.errors import LabStateError
from chaos.lab.process import send_command
from node.client.api import ApiClient, ApiUnavailable, Password, RequestFailed
from node.client.local_cluster import ADMIN
from node.config.loader import load
from node.features.operations.faults.api import FaultRegion, FaultRequest, FaultType, clear_fault, inject_fault
from node.features.operations.regions.api import RegionList
from node.local.cluster import LocalCluster, stop
from node.management.operation import Operation
from node.runtime.launch import API_SOCKET
from node.schemas.api import ApiRequest
from node.schemas.base import Schema
from node.supervisor.handles import runtime_directory

Outage = Literal["kill", "stop", "wipe"]
TargetKind = Literal["live", "local", "lab"]
COMMAND_SECONDS = 600.0

_API_FAULTS: Mapping[str, tuple[FaultType, ...]] = {
    "store-outage": ("store-outage",),
    "disk-full": ("disk-full",),
    "hang": ("hang",),
    "silence": ("isolate", "ignore-clients"),
}


@dataclass(frozen=True, slots=True)
class LiveOptions:
    """How the probes reach a live cluster. `subnets` and `urls` are keyed by region. See `ClientSite`."""

    global_url: str = ""
    nameserver: str = ""
    subnets: Mapping[str, str] = field(default_factory=dict)
    urls: Mapping[str, str] = field(default_factory=dict)


class Target:
    """A live cluster. `client` reaches its management API, and its credentials are also used by the probes.

    The methods can raise the errors of `ApiClient`. Those that end a fault are idempotent.
    """

    kind: TargetKind = "live"

    def __init__(self, client: ApiClient, options: LiveOptions | None = None) -> None:
        self.client = client
        self.name = client.server
        self.avoid: Collection[str] = ()  # The regions that have a fault.
        self.has_external_etcd = False  # Whether the log is known to be in an etcd that no fault affects.
        self._options = options or LiveOptions()
        self._regional: list[tuple[str, ApiClient]] = []
        if self._options.global_url:
            client.keep_alive = False  # A connection would stay with a region that has left DNS.

    def close(self) -> None:
        """Close all connections."""
        for client in self._all_clients():
            client.close()

    async def call[Q: ApiRequest, R: Schema](self, operation: Operation[Q, R], request: Q) -> R:
        """Send an idempotent management request, trying one region after another while they are unavailable."""
        regional = [client for region, client in self._regional if region not in self.avoid]
        # The address of a live cluster may lead to a region that has a fault, and that takes seconds to refuse.
        clients = [*regional, self.client] if self._prefers_regional() else [self.client, *regional]

        for client in clients[:-1]:
            with contextlib.suppress(RequestFailed, ApiUnavailable):
                return await asyncio.to_thread(client.call, operation, request)
        return await asyncio.to_thread(clients[-1].call, operation, request)

    async def call_within[Q: ApiRequest, R: Schema](self, seconds: float, operation: Operation[Q, R], request: Q) -> R:
        """Like `call`, but raise TimeoutError after `seconds`. All later requests also get a short timeout."""
        for client in self._all_clients():
            client.timeout = seconds / 2  # A request's thread cannot be cancelled, and the process waits for it.
        async with asyncio.timeout(seconds):
            return await self.call(operation, request)

    @property
    def regional_clients(self) -> dict[str, ApiClient]:
        """A client for the management API of each region."""
        return dict(self._regional)

    def _all_clients(self) -> list[ApiClient]:
        return [self.client, *(client for _, client in self._regional)]

    def _prefers_regional(self) -> bool:
        return self.kind != "live" or (bool(self.avoid) and not self._options.global_url)

    def locate_clients(self, regions: RegionList) -> list[ClientSite]:
        """Return the sites of the probe clients, and remember the regions' addresses. Raises InvalidDrill."""
        options = self._options
        names = [region.region for region in regions.regions]
        unknown = {*options.subnets, *options.urls}.difference(names)
        if unknown:
            raise InvalidDrill(f"the cluster has no region {', '.join(sorted(unknown))}")

        routes = self._routes(regions)
        plaintext = [route for route in routes if route.url.startswith("http:") and self.name.startswith("https:")]
        if self.kind == "live" and not self._regional:
            credentials: dict[str, Any] = {"password": self.client.password, "login": self.client.login}
            if self.name.startswith("https:"):
                credentials["tls"] = self.client.tls
            usable = (route for route in routes if route not in plaintext)
            self._regional = [(route.region, ApiClient(route.url, self.client.ca, **credentials)) for route in usable]

        if options.global_url:
            subnets = options.subnets or {"runner": ""}
            return [
                ClientSite(name, options.global_url, nameserver=options.nameserver, subnet=subnet)
                for name, subnet in subnets.items()
            ]
        if plaintext:
            raise InvalidDrill(f"{plaintext[0].url} has no TLS: give the region's public address with --url")
        return [ClientSite(name, routes=_starting_at(name, routes)) for name in names]

    def _routes(self, regions: RegionList) -> list[Route]:
        routes = []
        for region in regions.regions:
            for member in region.members:
                url = self._options.urls.get(region.region, member.url)
                routes.append(Route(url, region.region))
        return list(dict.fromkeys(routes))

    async def inject(self, region: str, faults: tuple[FaultType, ...], seconds: float, delay_ms: int = 0) -> None:
        """Inject reversible faults, which end by themselves after `seconds`."""
        await self.call(inject_fault, FaultRequest(region=region, faults=faults, seconds=seconds, delay_ms=delay_ms))

    async def clear(self, region: str) -> None:
        """End the faults of `inject`."""
        await self.call(clear_fault, FaultRegion(region=region))

    async def change_links(
        self,
        source: str,
        sink: str,
        changes: Mapping[str, float],
        undo: contextlib.AsyncExitStack,
        *,
        both: bool = False,
    ) -> None:
        """Change real links as `meridian lab set` does, until `undo` is closed. "" stands for every region."""
        raise InvalidDrill("only the lab can change its links")

    async def take_down(self, region: str, outage: Outage, seconds: float) -> None:
        """Take a region out of service. On a live cluster, it isolates itself and refuses clients for `seconds`."""
        await self.inject(region, ("isolate", "refuse-clients"), seconds)

    async def bring_back(self, region: str) -> None:
        """End `take_down`."""
        await self.clear(region)

    async def check_partial_failure(self, region: str, fault: Fault) -> None:
        """Raise InvalidDrill if something that a partial failure needs is missing. The API needs nothing."""

    async def prepare_partial_failure(self, region: str, fault: Fault) -> bool:
        """Prepare the region before the probes start. Return whether its node may have been restarted for that."""
        return False

    async def start_partial_failure(self, region: str, fault: Fault, seconds: float) -> None:
        """Cause a partial failure. Outside the lab, the members do that themselves, and end it after `seconds`."""
        faults = _API_FAULTS[fault.action]
        await self.call(
            inject_fault, FaultRequest(region=region, faults=faults, seconds=seconds, process=fault.process)
        )

    async def end_partial_failure(self, region: str) -> None:
        """End `start_partial_failure`."""
        await self.clear(region)

    def node_of(self, region: str) -> tuple[Path, Sequence[str]]:
        """Return the configuration file of a region's node, and the prefix that runs a command beside the node."""
        raise InvalidDrill("the files of a live cluster are not accessible")


def _starting_at(region: str, routes: list[Route]) -> tuple[Route, ...]:
    first = next(position for position, route in enumerate(routes) if route.region == region)
    return (*routes[first:], *routes[:first])


class LocalTarget(Target):
    """The cluster of `meridian local up`. Raises ClusterNotReady if no region is running."""

    kind = "local"

    def __init__(self, cluster: LocalCluster) -> None:
        running = [region.directory for region in cluster.regions if region.directory.supervisor_pid()]
        if not running:
            raise ClusterNotReady(f"no local cluster is running in {cluster.data}. Start one with `make up`.")
        secret = cluster.admin_password()
        password = Password(ADMIN, secret) if secret else None
        super().__init__(ApiClient(running[0].url(), password=password))
        self.name = str(cluster.data)
        self._cluster = cluster
        self.has_external_etcd = bool(load(running[0].config_file, {}).etcd.endpoints)
        self._environments: dict[str, dict[str, str]] = {}

        # The cluster recognizes a drill's pushes only if they are made by the principal that records the run.
        self._regional = [(region.name, ApiClient(region.url(), password=password)) for region in running]
        sockets = {region.name: runtime_directory(load(region.config_file, {})) / API_SOCKET for region in running}
        self._socket_clients = {name: ApiClient(f"unix://{path}") for name, path in sockets.items()}

    @property
    def regional_clients(self) -> dict[str, ApiClient]:
        """A client for the API socket of each region, which also responds while the region refuses clients."""
        return self._socket_clients

    def _all_clients(self) -> list[ApiClient]:
        return [*super()._all_clients(), *self._socket_clients.values()]

    async def take_down(self, region: str, outage: Outage, seconds: float) -> None:
        """Stop or kill the region's processes, and for `wipe` also delete its data directory."""
        node = self._cluster.region(region)
        pid = node.directory.supervisor_pid()
        if pid is None:
            raise DrillAborted(f"region {region} is not running")

        # The region must restart with the variables of `make up`, which may have run in another shell.
        variables = os.fsdecode(Path(f"/proc/{pid}/environ").read_bytes()).split("\0")  # noqa: ASYNC240
        base_port = (urlsplit(node.directory.url()).port or 0) - node.index
        self._environments[region] = dict(variable.split("=", 1) for variable in variables if "=" in variable)
        self._environments[region] |= {"MERIDIAN_DATA": str(self._cluster.data), "BASE_PORT": str(base_port)}

        if outage == "stop":
            await asyncio.to_thread(stop, [node.directory])
            return

        pids = _kill_tree(pid)
        while any(map(procfs.is_alive, pids)):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        if outage == "wipe":
            await asyncio.to_thread(shutil.rmtree, node.data)

    async def bring_back(self, region: str) -> None:
        """Start the region, unless it is running."""
        if environment := self._environments.get(region):
            await run_meridian("local", "start", region, env=environment)

    def node_of(self, region: str) -> tuple[Path, Sequence[str]]:
        """Return the configuration file of a region's node. Commands need no prefix."""
        return self._cluster.region(region).directory.config_file, ()


def _kill_tree(root: int) -> set[int]:
    """Stop all processes first, so that none reacts to the death of another, and then kill them."""
    pids: set[int] = set()
    while new_pids := set(procfs.process_tree(root)) - pids:
        _signal(new_pids, signal.SIGSTOP)
        pids |= new_pids
    _signal(pids, signal.SIGKILL)
    return pids


def _signal(pids: Collection[int], signum: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signum)


class LabTarget(Target):
    """The cluster of `meridian lab up`. Each probe client connects from its own region. Raises LabStateError."""

    kind = "lab"

    def __init__(self, directory: LabDirectory) -> None:
        self._directory = directory
        self._record = directory.require_running()
        if not self._record.ready:
            raise ClusterNotReady(f"the lab in {directory.path} is still starting")
        sockets = {name: f"unix://{region.api_socket}" for name, region in self._record.regions.items()}
        super().__init__(ApiClient(next(iter(sockets.values()))))
        self.name = str(directory.path)
        self._regional = [(name, ApiClient(url)) for name, url in sockets.items()]

    def locate_clients(self, regions: RegionList) -> list[ClientSite]:
        """Return one client in each of the `regions`, which uses the global name if the lab has one."""
        record = self._record
        names = {region.region for region in regions.regions}
        sites = {name: region for name, region in record.regions.items() if name in names}
        routes = [Route(f"http://{region.registry}", name) for name, region in sites.items()]
        global_url = f"http://{record.dns_name}:{urlsplit(routes[0].url).port}" if record.dns_name else ""
        return [
            ClientSite(name, global_url, _starting_at(name, routes), region.nameserver, namespace=region.namespace)
            for name, region in sites.items()
        ]

    async def inject(self, region: str, faults: tuple[FaultType, ...], seconds: float, delay_ms: int = 0) -> None:
        """Inject reversible faults. They also affect the region's etcd member, for which they do not expire."""
        await super().inject(region, faults, seconds, delay_ms)
        await self._impair_etcd(region, cut="isolate" in faults, delay_ms=delay_ms / 2)

    async def clear(self, region: str) -> None:
        """End the faults of `inject`."""
        await self._impair_etcd(region, cut=False, delay_ms=0)
        await super().clear(region)

    async def change_links(
        self,
        source: str,
        sink: str,
        changes: Mapping[str, float],
        undo: contextlib.AsyncExitStack,
        *,
        both: bool = False,
    ) -> None:
        """Change the links, and let `undo` restore the previous values on all links. The change does not expire."""

        async def send(command: dict[str, Any]) -> dict[str, Any]:
            return await asyncio.to_thread(send_command, self._directory, command)

        for link in (await send({"command": "status"}))["links"]:
            previous = {name: link[name] for name in changes}
            restore = {"command": "set", "from": link["from"], "to": link["to"], "both": False, "changes": previous}
            undo.push_async_callback(send, restore)
        await send({"command": "set", "from": source, "to": sink, "both": both, "changes": changes})

    async def _impair_etcd(self, region: str, *, cut: bool, delay_ms: float) -> None:
        if self._record.engine == "etcd":
            command = {"command": "impair-etcd", "region": region, "cut": cut, "delay_ms": delay_ms}
            await asyncio.to_thread(send_command, self._directory, command)

    async def take_down(self, region: str, outage: Outage, seconds: float) -> None:
        """Stop or kill the region's processes, and for `wipe` also delete its data directory."""
        await asyncio.to_thread(send_command, self._directory, {"command": outage, "region": region})

    async def bring_back(self, region: str) -> None:
        """Start the region, unless it is running."""
        await asyncio.to_thread(send_command, self._directory, {"command": "start", "region": region})

    async def check_partial_failure(self, region: str, fault: Fault) -> None:
        """Raise InvalidDrill if the lab lacks a tool or a permission that a partial failure needs."""
        try:
            await self._send_fault("check-fault", region, fault)
        except LabStateError as error:
            raise InvalidDrill(f"this lab cannot have the fault {fault.action}: {error}") from error

    async def prepare_partial_failure(self, region: str, fault: Fault) -> bool:
        """Prepare the region before the probes start. A node must be restarted once before its clock can be set."""
        await self._send_fault("prepare-fault", region, fault)
        return fault.action == "clock-jump"

    async def start_partial_failure(self, region: str, fault: Fault, seconds: float) -> None:
        """Cause a real partial failure, which does not expire, and return once the lab has seen its effect."""
        await self._send_fault("inject-fault", region, fault)

    async def end_partial_failure(self, region: str) -> None:
        """End `start_partial_failure`."""
        await asyncio.to_thread(send_command, self._directory, {"command": "clear-fault", "region": region})

    async def _send_fault(self, command: str, region: str, fault: Fault) -> None:
        fields = {
            "type": fault.action,
            "region": region,
            "process": fault.process or "",
            "offset_seconds": fault.offset_seconds,
        }
        await asyncio.to_thread(send_command, self._directory, {"command": command, "fault": fields})

    def node_of(self, region: str) -> tuple[Path, Sequence[str]]:
        """Return the configuration file of a region's node, and the prefix that runs a command in the region."""
        return Path(self._record.regions[region].config_file), self._record.regions[region].command_prefix


async def run_meridian(
    *arguments: str | Path, prefix: Sequence[str] = (), env: Mapping[str, str] | None = None
) -> None:
    """Run a `meridian` command. Raises DrillAborted if it fails."""
    command = [*prefix, sys.executable, "-P", "-m", "node.cli", *map(str, arguments)]
    await run_command(f"meridian {arguments[0]} {arguments[1]}", command, env)


async def run_command(label: str, command: Sequence[str], env: Mapping[str, str] | None) -> None:
    """Run a command for up to COMMAND_SECONDS. Raises DrillAborted, with the end of its output, if it fails."""
    with tempfile.TemporaryFile() as output:  # Reading a pipe would also wait for the command's background processes.
        process = await asyncio.create_subprocess_exec(
            *command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=env, start_new_session=True
        )
        try:
            async with asyncio.timeout(COMMAND_SECONDS):
                await process.wait()
        except TimeoutError:
            raise DrillAborted(f"`{label}` did not finish within {COMMAND_SECONDS:g} s") from None
        finally:
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):  # The event loop may not have seen its exit yet.
                    os.killpg(process.pid, signal.SIGKILL)
                await process.wait()
        if process.returncode:
            output.seek(max(0, os.fstat(output.fileno()).st_size - 500))
            reason = output.read().decode(errors="replace").strip()
            message = f"`{label}` exited with code {process.returncode}"
            raise DrillAborted(f"{message}: {reason}" if reason else message)
