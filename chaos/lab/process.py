"""The lab's main process, which owns the WAN and the nodes and accepts commands until it is stopped.

A command is one line of JSON on a Unix socket, and so is its response. The commands are:

- `{"command": "status"}`
- `{"command": "set", "from": "eu", "to": "us", "both": false, "changes": {"delay_ms": 40}}`, where `changes` holds
  fields of `topology.LinkChange`
- `{"command": "kill", "region": "eu"}`, and likewise `stop`, `start` and `wipe`, which control a region's node and
  its etcd member
- `{"command": "impair-etcd", "region": "eu", "cut": true, "delay_ms": 0}`, which cuts, delays or restores the links
  between a region's etcd member and the other regions
- `{"command": "inject-fault", "fault": {"type": "disk-full", "region": "eu"}}`, and likewise `check-fault` and
  `prepare-fault`, where `fault` is a `faults.LabFault`
- `{"command": "clear-fault", "region": "eu"}`. The commands `start` and `wipe` also end a region's fault.

The response to a rejected command is `{"error": "<reason>"}`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import signal
import socket
import subprocess
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from pathlib import Path
from secrets import token_hex
from typing import Any

import msgspec

from chaos.harness.cluster import NodeRaftStatus
from chaos.harness.etcd import Engine, EtcdHarnessError
from chaos.harness.node import NodeProcess
from chaos.lab.cluster import Lab, LabSettings, create_lab, parse_change
from chaos.lab.directory import LabDirectory, RegionRecord
from chaos.lab.errors import LabError, LabStateError
from chaos.lab.etcd import LabEtcd
from chaos.lab.faults import LabFault, LabFaults
from chaos.lab.nameservers import GLOBAL_NAME, dns_unavailable_reason
from chaos.lab.topology import Topology
from chaos.lab.wan import REGISTRY_PORT, WanKind
from node.cluster.settings import ClusterSettings

_STOP_TIMEOUT_SECONDS = 30.0
_RESPONSE_TIMEOUT_SECONDS = _STOP_TIMEOUT_SECONDS + 15.0
_WATCH_SECONDS = 1.0
_COMMAND_ERRORS = (LabError, EtcdHarnessError, OSError, subprocess.TimeoutExpired, ValueError, KeyError, TypeError)

Echo = Callable[[str], None]


async def serve(
    topology: Topology, directory: LabDirectory, kind: WanKind, echo: Echo, engine: Engine = "raft"
) -> None:
    """Run a lab in `directory` until SIGTERM or SIGINT. No process or interface is left behind, even after an error.

    Raises:
        LabError: the lab could not be started.
        OSError: a file, socket or process could not be created.
    """
    task = asyncio.current_task()
    assert task is not None
    for signum in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signum, task.cancel)

    lab_id = token_hex(16)
    no_dns = dns_unavailable_reason(kind)
    copies = ClusterSettings().default_copies
    settings = LabSettings(default_copies=copies, dns=not no_dns, engine=engine, volumes=kind == "namespaces")
    with (
        contextlib.suppress(asyncio.CancelledError),
        directory.acquire(lab_id) as record,
        create_lab(topology, directory.path, kind=kind, lab_id=lab_id, settings=settings) as cluster,
    ):
        echo(f"lab {lab_id[:6]}: {cluster.wan.info.kind}, via {cluster.wan.info.forwarder}")
        server = await asyncio.start_unix_server(
            partial(_handle_connection, cluster, LabFaults(cluster)), directory.socket
        )
        regions = {name: _region_record(cluster, name) for name in cluster.nodes}
        record = msgspec.structs.replace(record, regions=regions, dns_name="" if no_dns else GLOBAL_NAME, engine=engine)
        directory.write(record)
        try:
            await _start(cluster)
            for name, endpoints in cluster.wan.endpoints.items():
                echo(f"region {name}: http://{endpoints.registry}, admin http://{endpoints.admin}")
            echo(f"no global name: {no_dns}" if no_dns else f"global name: http://{GLOBAL_NAME}:{REGISTRY_PORT}")
            echo("ready")  # Print this first: `up --detach` shows the output as soon as the record is marked ready.
            directory.write(msgspec.structs.replace(record, ready=True))
            await _watch(cluster, echo)
        finally:
            server.close()
            await cluster.close()


def _region_record(cluster: Lab, name: str) -> RegionRecord:
    endpoints = cluster.wan.endpoints[name]
    node = cluster.nodes[name]
    return RegionRecord(
        endpoints.registry,
        endpoints.admin,
        cluster.client_prefix(name),
        nameserver=cluster.nameservers.addresses[name] if cluster.nameservers else "",
        namespace=endpoints.namespace,
        api_socket=str(node.api_socket),
        config_file=str(node.config_file),
    )


async def _start(cluster: Lab) -> None:
    try:
        await cluster.start()
    except ExceptionGroup as group:
        raise LabStateError("\n".join(map(str, group.exceptions))) from group


async def _watch(cluster: Lab, echo: Echo) -> None:
    """Report each node that exits. Only the `start` command restarts a node."""
    exited: set[str] = set()
    while True:
        await asyncio.sleep(_WATCH_SECONDS)
        for name, node in cluster.nodes.items():
            if node.is_running:
                exited.discard(name)
            elif name not in exited:
                exited.add(name)
                echo(f"region {name}: the node has exited")


async def _handle_connection(
    cluster: Lab, faults: LabFaults, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    with contextlib.suppress(ConnectionError):
        while line := await reader.readline():
            try:
                response = await _handle_command(cluster, faults, json.loads(line))
            except _COMMAND_ERRORS as error:
                response = {"error": str(error) or type(error).__name__}
            writer.write(json.dumps(response).encode() + b"\n")
            await writer.drain()
    writer.close()


async def _handle_command(cluster: Lab, faults: LabFaults, command: dict[str, Any]) -> dict[str, Any]:
    if command["command"] == "status":
        return await status(cluster)
    if command["command"] == "set":
        pairs = cluster.pairs(command["from"], command["to"], both=command["both"])
        cluster.change(pairs, parse_change(command["changes"]))
        return {"links": [link for link in _link_status(cluster) if (link["from"], link["to"]) in pairs]}
    if command["command"] in {"check-fault", "prepare-fault", "inject-fault"}:
        await _control_fault(faults, command["command"], msgspec.convert(command["fault"], LabFault))
        return {}
    if command["command"] == "clear-fault":
        faults.clear(command["region"])
        return {}
    if command["command"] in {"kill", "stop", "start", "wipe"}:
        if command["command"] in {"start", "wipe"}:
            faults.clear(command["region"])
        await _control_node(cluster, command["command"], command["region"])
        if cluster.etcd:
            await _control_etcd(cluster.etcd, command["command"], cluster.etcd.regions.index(command["region"]))
        return {}
    if command["command"] == "impair-etcd" and cluster.etcd:
        cluster.etcd.impair(command["region"], cut=command["cut"], delay_ms=command["delay_ms"])
        return {}
    raise LabStateError(f"unknown command: {command['command']}")


async def _control_fault(faults: LabFaults, action: str, fault: LabFault) -> None:
    if action == "check-fault":
        faults.check(fault)
    elif action == "prepare-fault":
        await faults.prepare(fault)
    else:
        await faults.inject(fault)


async def _control_node(cluster: Lab, action: str, region: str) -> None:
    node = cluster.node(region)
    if action == "start" and not node.is_running:
        node.start()  # This must happen in the main thread, because a node dies with the thread that started it.
    elif action == "stop" and node.is_running:
        await asyncio.to_thread(node.stop, _STOP_TIMEOUT_SECONDS)
    elif action == "kill":
        node.kill()
    elif action == "wipe":
        with contextlib.suppress(FileNotFoundError):  # The node was already wiped.
            node.wipe()


async def _control_etcd(etcd: LabEtcd, action: str, index: int) -> None:
    if action == "start":
        await asyncio.to_thread(etcd.replace_if_wiped, index)
        etcd.start(index)
    else:
        actions = {"stop": etcd.stop, "kill": etcd.kill, "wipe": etcd.wipe}
        await asyncio.to_thread(actions[action], index)


async def status(cluster: Lab) -> dict[str, Any]:
    """Return the object that `meridian lab status --json` prints."""
    statuses = await asyncio.gather(*(cluster.raft_status(name) for name in cluster.nodes))
    info = cluster.wan.info
    return {
        "id": cluster.id,
        "kind": info.kind,
        "forwarder": info.forwarder,
        "forwarder_pid": info.pid,
        "not_emulated": sorted(info.not_emulated),
        "regions": [
            {
                "region": name,
                "state": _node_state(node, raft_status),
                "leader": raft_status is not None and raft_status.leader == name,
                "applied": raft_status.applied if raft_status else None,
                "address": node.address,
                "admin": node.admin_address,
                "congestion_control": cluster.topology.congestion_control[name] if info.kind == "namespaces" else None,
                "pids": node.pids(),
            }
            for (name, node), raft_status in zip(cluster.nodes.items(), statuses, strict=True)
        ],
        "links": _link_status(cluster),
    }


def _node_state(node: NodeProcess, raft_status: NodeRaftStatus | None) -> str:
    if raft_status:
        return "running"
    return "not ready" if node.is_running else "exited"


def _link_status(cluster: Lab) -> list[dict[str, Any]]:
    counters = cluster.counters()
    return [
        {
            "from": source,
            "to": sink,
            "delay_ms": link.delay_ms,
            "jitter_ms": link.jitter_ms,
            "loss": None if "loss" in cluster.wan.info.not_emulated else link.loss,
            "rate_mbit": link.rate_mbit,
            "queue_bytes": None if "queue_bytes" in cluster.wan.info.not_emulated else link.queue_bytes,
            "cut": link.cut,
            **asdict(counters[source, sink]),
        }
        for (source, sink), link in cluster.links.items()
    ]


def send_command(directory: LabDirectory, command: dict[str, Any]) -> dict[str, Any]:
    """Send a command to the lab that runs in `directory`, and return its response.

    Raises:
        LabStateError: no lab is running, the lab did not respond, or it returned an error.
    """
    directory.require_running()
    response: dict[str, Any] = {}
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(_RESPONSE_TIMEOUT_SECONDS)
            connection.connect(str(directory.socket))
            connection.sendall(json.dumps(command).encode() + b"\n")
            with connection.makefile("rb") as lines:
                response = json.loads(lines.readline())
    except (OSError, ValueError) as error:
        raise LabStateError(f"the lab is not responding at {_relative_path(directory.socket)}: {error}") from error
    if error_text := response.get("error"):
        raise LabStateError(str(error_text))
    return dict(response)


def _relative_path(path: Path) -> str:
    with contextlib.suppress(ValueError):
        return str(path.relative_to(Path.cwd()))
    return str(path)
