"""Hung processes of a real cluster are reported and replaced, with the default time limits."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import time
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import ProcessCluster
from chaos.harness.node import NodeProcess
from tests.support.nodes import running_node
from tests.support.oci_client import push_image
from tests.support.partial_failures import AGREEMENT_SECONDS, monitored_cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

REPLACEMENT_SECONDS = 30.0


def hang(node: NodeProcess, child: str) -> float:
    """Stop a child, and return the Unix time."""
    os.kill(node.child_pid(child), signal.SIGSTOP)
    return time.time()


def hang_event(node: NodeProcess, child: str) -> dict[str, Any]:
    events = eventually(lambda: [event for event in node.events("process_hung") if event["child"] == child])
    return dict(events[0])


def require_replacement(
    node: NodeProcess, child: str, hung_at: float, record_property: Callable[[str, object], None]
) -> None:
    event = hang_event(node, child)
    assert event["reason"].endswith("is stopped by a signal")
    assert "process.py" in event["stacks"]

    eventually(lambda: node.child_pid(child) != event["pid"])
    (_, started) = (event for event in node.events("process_started") if event["child"] == child)
    seconds = datetime.fromisoformat(started["time"]).timestamp() - hung_at
    record_property(f"{child}_replaced_seconds", round(seconds, 1))
    assert seconds < REPLACEMENT_SECONDS


@pytest.mark.exclusive  # It checks time limits.
def test_hung_metadata_server_replicator_and_gateway(
    tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    with monitored_cluster(tmp_path, settings={"ap": {"node.gateways": 2}}) as regions:
        eu, us, ap = regions["eu"], regions["us"], regions["ap"]
        image = regions.push("eu", "team/app")
        remote_image = regions.push("ap", "team/remote")
        asyncio.run(regions.cluster.move_leader("eu"))
        eventually(lambda: "\nmeridian_is_leader 1" in eu.admin("/metrics").text)

        with (
            regions.pulling("eu", image) as in_eu,
            regions.pulling("us", image, remote_image) as in_us,
            regions.pulling("ap", image) as in_ap,
        ):
            hung_at = hang(eu, "metadata")
            hang(us, "replicator")
            hang(ap, "gateway-1")

            regions.wait_for_healthz("eu", 503)
            eventually(lambda: "\nmeridian_is_leader 1" not in eu.admin("/metrics").text, AGREEMENT_SECONDS)
            regions.wait_for_finding("us", "eu", "metadata", "hung")
            regions.wait_for_finding("ap", "us", "replicator", "hung")
            assert regions.wait_for_finding("us", "ap", "gateways", "hung")["severity"] == "warning"
            for member, check in (("eu", "metadata"), ("us", "replicator"), ("ap", "gateways")):
                regions.wait_for_alert(check, member)

            for node, child in ((eu, "metadata"), (us, "replicator"), (ap, "gateway-1")):
                require_replacement(node, child, hung_at, record_property)

        assert (in_eu.errors, in_us.errors) == ([], [])
        assert len(in_ap.errors) <= 1  # The gateway may have had a request when it was stopped.
        assert min(in_eu.succeeded, in_us.succeeded, in_ap.succeeded) > 0
        for member, check in (("eu", "metadata"), ("us", "replicator"), ("ap", "gateways")):
            regions.wait_for_recovery(member)
            assert regions.checks(member)[check]["state"] == "warning"
            assert len(regions[member].events("process_died")) == 1


@pytest.mark.exclusive  # It checks time limits.
def test_hung_maintenance_process_of_the_leader_and_hung_supervisor(
    tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    address = f"meridian-test-{os.getpid()}"

    def use_watchdog(cluster: ProcessCluster) -> None:
        cluster["ap"].prefix += ("env", f"NOTIFY_SOCKET=@{address}", "WATCHDOG_USEC=60000000")

    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd,
        monitored_cluster(tmp_path, prepare=use_watchdog) as regions,
    ):
        eu, ap = regions["eu"], regions["ap"]
        image = regions.push("us", "team/app")
        asyncio.run(regions.cluster.move_leader("eu"))

        with regions.pulling("eu", image) as in_eu, regions.pulling("ap", image) as in_ap:
            hung_at = hang(eu, "maintenance")
            ap.signal(signal.SIGSTOP)
            eventually(lambda: regions.checks("eu")["maintenance"]["state"] == "failed", AGREEMENT_SECONDS)
            systemd.bind(f"\0{address}")
            eventually(lambda: ap.admin("/livez").status_code == 503, AGREEMENT_SECONDS)
            eventually(lambda: asyncio.run(regions.cluster.leader()) != "eu")

            regions.wait_for_finding("us", "eu", "maintenance", "hung")
            regions.wait_for_finding("us", "ap", "supervisor", "has not reported")
            regions.wait_for_alert("maintenance", "eu")
            regions.wait_for_alert("supervisor", "ap")
            regions.wait_for_healthz("ap", 503)  # The node is about to be restarted.
            assert (regions.healthz("eu"), regions.healthz("ap", "local")) == (200, 200)
            assert eu.admin("/livez").status_code == 200
            require_replacement(eu, "maintenance", hung_at, record_property)

            with pytest.raises(BlockingIOError):
                systemd.recv(100, socket.MSG_DONTWAIT)
            ap.signal(signal.SIGCONT)
            systemd.settimeout(AGREEMENT_SECONDS)
            assert systemd.recv(100) == b"WATCHDOG=1"

        assert (in_eu.errors, in_ap.errors) == ([], [])
        for member in ("eu", "ap"):
            regions.wait_for_recovery(member)
        assert ap.admin("/livez").status_code == 200
        assert not ap.events("process_died")
        changes = [event["state"] for event in eu.events("health_changed") if event["check"] == "maintenance"]
        assert changes == ["failed", "warning"]
        regions.wait_for_alert("maintenance", "eu")  # A replacement leaves a warning.


# Makes the named method hang once the file `trigger` exists, and removes that file.
HANG_IN_THREAD = """
import os, sys, threading

if "node.supervisor.forkserver" in sys.orig_argv:
    from {module} import {owner} as owner
    original = owner.{method}

    def hang_on_request(*arguments):
        if os.path.exists({trigger!r}):
            os.unlink({trigger!r})
            threading.Event().wait()
        return original(*arguments)

    owner.{method} = hang_on_request
"""


def test_hung_raft_thread_hung_apply_thread_and_paused_node(tmp_path: Path) -> None:
    hangs = {
        "eu": {"module": "consensus.raft.node", "owner": "RaftNode", "method": "step"},
        "us": {"module": "consensus.state.machine", "owner": "StateMachine", "method": "apply"},
    }

    def inject(cluster: ProcessCluster) -> None:
        for member, target in hangs.items():
            directory = cluster[member].directory
            source = HANG_IN_THREAD.format(trigger=str(directory / "trigger"), **target)
            (directory / "sitecustomize.py").write_text(source)
            cluster[member].prefix += ("env", f"PYTHONPATH={directory}:{Path(__file__).parents[3]}")

    with monitored_cluster(tmp_path, prepare=inject) as regions, running_node(tmp_path / "paused") as paused:
        asyncio.run(regions.cluster.move_leader("ap"))
        paused.freeze()
        for member in hangs:
            (regions[member].directory / "trigger").touch()
        regions.push("ap", "team/app")

        for member, thread in (("eu", "Raft thread"), ("us", "apply thread")):
            event = hang_event(regions[member], "metadata")
            assert event["reason"] == f"its {thread} is blocked"
            assert "in hang_on_request" in event["stacks"]
        for member in hangs:
            regions.wait_for_recovery(member)

        paused.thaw()
        eventually(lambda: paused.admin("/livez").status_code == 200)
        with paused.client() as client:
            push_image(client, "v1")
        assert paused.stop() == 0
        assert not paused.events("process_died")
