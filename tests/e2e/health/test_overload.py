"""A lack of CPU time, a long snapshot and a long migration cause no restart, and the cluster recovers promptly.

MERIDIAN_OVERLOAD_SECONDS is the duration of the load. It runs on the cores that the test may use (`taskset`).
"""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx
import pytest

from chaos.harness.node import KILL_ON_PARENT_EXIT, SHORT_LOG, NodeProcess
from consensus.version import MAX_CLUSTER_VERSION
from node.supervisor.silence import HUNG_SECONDS
from tests.support.nodes import running_node, wait_until_ready
from tests.support.partial_failures import REGIONS, MonitoredCluster, RequestFailed, monitored_cluster
from tests.support.waiting import eventually

LOAD_SECONDS = float(os.environ.get("MERIDIAN_OVERLOAD_SECONDS", "30"))
PROCESSES_PER_CORE = 20
RECOVERY_SECONDS = 20.0

# A snapshot installation and a migration use the CPU, without any I/O, until the file `busy` is removed. They create
# the file `overdue` once any other job would have counted as hung.
SLOW_JOBS = """
import os, sys, time

if "node.supervisor.forkserver" in sys.orig_argv:
    from consensus import version

    if {is_migrating}:
        version.MAX_CLUSTER_VERSION += 1

    from consensus.db import upgrades
    from consensus.state.machine import StateMachine

    def work():
        started_at = time.thread_time()
        while time.thread_time() - started_at < {seconds}:
            pass
        open("{directory}/overdue", "w").close()
        while os.path.exists("{directory}/busy"):
            pass

    class SlowUpgrade(tuple):
        def __iter__(self):
            work()
            return super().__iter__()

    def slow_install(*arguments, install=StateMachine.install):
        work()
        install(*arguments)

    StateMachine.install = slow_install
    if {is_migrating}:
        upgrades.UPGRADES[version.MAX_CLUSTER_VERSION] = SlowUpgrade()
"""


def start_with_slow_job(node: NodeProcess, *, is_migrating: bool) -> None:
    source = SLOW_JOBS.format(directory=node.directory, seconds=HUNG_SECONDS + 3, is_migrating=is_migrating)
    (node.directory / "sitecustomize.py").write_text(source)
    (node.directory / "busy").touch()
    node.prefix += ("env", f"PYTHONPATH={node.directory}:{Path(__file__).parents[3]}")
    node.start()


@contextmanager
def cpu_load() -> Iterator[None]:
    """Run busy processes, each in its own session, because Linux may share the CPU equally among sessions."""
    command = [*KILL_ON_PARENT_EXIT, "sh", "-c", "while :; do :; done"]
    with ExitStack() as stack:
        for _ in range(PROCESSES_PER_CORE * len(os.sched_getaffinity(0))):
            process = stack.enter_context(subprocess.Popen(command, start_new_session=True))
            stack.callback(process.kill)
        yield


def make_member_need_a_snapshot(regions: MonitoredCluster, member: str) -> None:
    regions[member].kill()
    others = [regions[name] for name in REGIONS if name != member]
    wait_until_ready(*others)
    last_index = max(node.admin("/status").json()["applied"] for node in others)
    while min(node.first_log_index for node in others) <= last_index + 1:
        with suppress(RequestFailed):  # An election may be in progress.
            regions.push("eu", "team/" + "padding" * 30, 10)


def has_recovered(regions: MonitoredCluster, member: str) -> bool:
    """Return whether a member is in DNS, passes its checks and holds a read lease."""
    time.sleep(0.2)
    has_lease = "\nmeridian_lease_remaining_seconds 0.0\n" not in regions[member].admin("/metrics").text
    has_fault = any(check["state"] in ("degraded", "failed") for check in regions.checks(member).values())
    return has_lease and not has_fault and regions.healthz(member) == 200


@pytest.mark.slow
@pytest.mark.exclusive
@pytest.mark.timeout(LOAD_SECONDS + 600)
def test_overload_and_long_jobs_cause_no_restart(
    tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    with (
        monitored_cluster(tmp_path, settings=dict.fromkeys(REGIONS, SHORT_LOG)) as regions,
        running_node(tmp_path / "migrating", gateways=1, start=False) as migrating,
    ):
        image = regions.push("eu", "team/app")
        make_member_need_a_snapshot(regions, "ap")
        start_with_slow_job(regions["ap"], is_migrating=False)
        start_with_slow_job(migrating, is_migrating=True)
        busy_nodes = (regions["ap"], migrating)
        eventually(lambda: all((node.directory / "overdue").exists() for node in busy_nodes), 300)

        pushes = 0
        with cpu_load(), regions.pulling("us", image) as pulls:
            deadline = time.monotonic() + LOAD_SECONDS
            while time.monotonic() < deadline:
                with suppress(RequestFailed, httpx.TransportError):
                    regions.push("eu", "team/during", 1000)
                    pushes += 1
        ended_at = time.monotonic()
        for node in busy_nodes:
            (node.directory / "busy").unlink()

        eventually(lambda: all(has_recovered(regions, member) for member in REGIONS))
        recovery_seconds = time.monotonic() - ended_at
        record_property("recovery_seconds", round(recovery_seconds, 1))
        record_property("during_load", f"{pushes} pushes, {pulls.succeeded} pulls, {len(pulls.errors)} failed pulls")
        assert recovery_seconds < RECOVERY_SECONDS

        # The controller that proposed the migration is stopped while that runs, so its log line may be missing.
        eventually(lambda: migrating.api("/cluster/version").json().get("cluster_version") == MAX_CLUSTER_VERSION + 1)
        for member in REGIONS:
            regions.pull(member, regions.push(member, "team/after"))
        for node in (*regions.cluster.nodes.values(), migrating):
            assert (node.events("process_hung"), node.events("process_died")) == ([], [])
