"""Watches a registry from outside during a measurement: its probes, its status, its logs and its use of the machine."""

from __future__ import annotations

import json
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import httpx

from bench.overload.sites import Site
from chaos.harness.client import NO_TLS
from chaos.harness.node import NodeProcess
from consensus.system import clock
from node.health.checks import Check

PROBE_TIMEOUT_SECONDS = 5.0
_USAGE_SECONDS = 5.0
_SPEED_SECONDS = 0.5
_CLUSTER_STATUS_SECONDS = 5.0
_NOTABLE_INFO_EVENTS = ("lease_ended", "push_has_one_copy")


@dataclass(frozen=True)
class Usage:
    """The registry's memory at one time, and the CPU time that it and the load generator have used until then."""

    seconds: float
    memory_bytes: int
    registry_cpu_seconds: float
    generator_cpu_seconds: float


@dataclass
class Observations:
    """The results of the monitor. Each list of texts has one entry for each time.

    Attributes:
        unready: The failed requests for /readyz.
        faults: The failed health checks, and the members that the cluster's status showed as down or unreachable.
        logged: The notable log records, by their event and their reason.
        speeds: Samples of the machine's speed, in runs of a fixed piece of work per second of CPU time.
    """

    usage: list[Usage] = field(default_factory=list)
    unready: list[str] = field(default_factory=list)
    slowest_probe_seconds: float = 0.0
    faults: list[str] = field(default_factory=list)
    logged: Counter[tuple[str, str]] = field(default_factory=Counter)
    speeds: list[float] = field(default_factory=list)

    def count_logged(self, *events: str) -> int:
        return sum(count for (event, _), count in self.logged.items() if event in events)


@contextmanager
def monitoring(site: Site) -> Iterator[Observations]:
    """Watch the site from threads. The observations are complete when the block has ended."""
    seen = Observations()
    started = clock.monotonic()
    log_starts = {node: node.log_file.stat().st_size for node in site.nodes.values()}
    is_over = threading.Event()

    def sample_usage() -> None:
        seen.usage.append(
            Usage(clock.monotonic() - started, site.memory_bytes(), site.cpu_seconds(), time.process_time())
        )

    def repeat(step: Callable[[], None], pause_seconds: float) -> None:
        step()
        while not is_over.wait(pause_seconds):
            step()

    limits = httpx.Limits(max_keepalive_connections=0)  # Like a real probe, each request must first be accepted.
    with httpx.Client(timeout=PROBE_TIMEOUT_SECONDS, limits=limits, trust_env=False, verify=NO_TLS) as client:
        steps: list[tuple[Callable[[], None], float]] = [(sample_usage, _USAGE_SECONDS)]
        steps.append((partial(_sample_speed, seen), _SPEED_SECONDS))
        steps += [(partial(_probe, client, name, node, seen), 1.0) for name, node in site.nodes.items()]
        if len(site.nodes) > 1:
            steps.append((partial(_check_members, next(iter(site.nodes.values())), seen), _CLUSTER_STATUS_SECONDS))
        threads = [threading.Thread(target=repeat, args=step) for step in steps]
        for thread in threads:
            thread.start()
        try:
            yield seen
        finally:
            is_over.set()
            for thread in threads:
                thread.join()

    sample_usage()
    for node, offset in log_starts.items():
        seen.logged.update(_notable_records(node, offset))


def _sample_speed(seen: Observations) -> None:
    """The speed of a virtual machine can halve within a run, when other machines use the same cores and caches."""
    started = time.thread_time()
    json.loads(json.dumps({str(number): [number] for number in range(1000)}))
    seen.speeds.append(1 / (time.thread_time() - started))


def _probe(client: httpx.Client, name: str, node: NodeProcess, seen: Observations) -> None:
    started = clock.monotonic()
    try:
        response = client.get(f"http://{node.admin_address}/readyz")
        seen.slowest_probe_seconds = max(seen.slowest_probe_seconds, clock.monotonic() - started)
        problems = {check: text for check, text in response.json().items() if text != "ok"}
    except (httpx.HTTPError, ValueError) as error:
        seen.unready.append(f"{name}: {error!r}")
        return
    if response.status_code != 200:
        seen.unready.append(f"{name}: {problems}")
    if problems.keys() <= {Check.LOAD}:  # That check never fails.
        return

    # Only the status tells a fault from a warning.
    try:
        checks = client.get(f"http://{node.admin_address}/status").raise_for_status().json()["health"]
    except httpx.HTTPError as error:
        seen.faults.append(f"{name}: no status: {error!r}")
        return
    faults = [check for check in checks if check["state"] in ("degraded", "failed")]
    seen.faults += [f"{name}: {check['name']} {check['state']}: {check['cause']}" for check in faults]


def _check_members(node: NodeProcess, seen: Observations) -> None:
    try:
        members = node.api("/cluster/status").raise_for_status().json()["members"]
    except httpx.HTTPError as error:
        seen.faults.append(f"no status of the cluster: {error!r}")
        return
    for member in members:
        if not member["up"]:
            seen.faults.append(f"{member['member']} is down: {member['reason']}")
        elif member["blobs_reachable"] is False:
            seen.faults.append(f"the blobs of {member['member']} are unreachable")


def _notable_records(node: NodeProcess, offset: int) -> Iterator[tuple[str, str]]:
    with node.log_file.open("rb") as log:
        log.seek(offset)
        for line in log:
            if not (line.startswith(b"{") and line.endswith(b"\n")):
                continue
            record = json.loads(line)
            is_notable = record["level"] != "info" or record["event"] in _NOTABLE_INFO_EVENTS
            if is_notable and record["event"] != "request":
                yield record["event"], str(record.get("reason", ""))


def highest_metrics(site: Site, *names: str) -> dict[str, float]:
    """Return the highest value that any node has for each metric. Raises httpx.HTTPError if a node does not answer."""
    highest = dict.fromkeys(names, 0.0)
    for node in site.nodes.values():
        for line in node.admin("/metrics").raise_for_status().text.splitlines():
            series, _, value = line.rpartition(" ")
            name = series.partition("{")[0]
            if name in highest:
                highest[name] = max(highest[name], float(value))
    return highest
