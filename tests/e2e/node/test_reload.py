"""The effect of SIGHUP on the processes of a cluster member."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.harness.node import NodeProcess
from tests.support.nodes import running_cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def member(tmp_path: Path) -> Iterator[NodeProcess]:
    with running_cluster(tmp_path, "eu", gateways=1) as cluster:
        yield cluster["eu"]


def reload(node: NodeProcess) -> set[str]:
    """Send SIGHUP and return which of the metadata server and the replicator were restarted."""
    reloads, stops = len(node.events("node_reloaded")), len(node.events("process_stopped"))
    node.signal(signal.SIGHUP)
    node.wait_for("node_reloaded", reloads + 1)
    return {event["child"] for event in node.events("process_stopped")[stops:]} & {"metadata", "replicator"}


def test_changed_congestion_control_is_reported_as_needing_a_restart(member: NodeProcess) -> None:
    member.configure({"cluster.congestion_control": "reno"})
    assert reload(member) == set()
    assert [event["keys"] for event in member.events("reload_needs_restart")] == ["cluster.congestion_control"]


def test_reload_restarts_only_the_processes_that_read_a_changed_key(member: NodeProcess) -> None:
    for change, restarted in (
        ({"storage.min_free_bytes": 1000}, {"metadata", "replicator"}),
        ({"storage.cache_max_bytes": 1000}, {"replicator"}),
        ({"wal.retain_bytes": 100_000_000}, {"metadata"}),
        ({"limits.page_size": 10, "telemetry.access_log": False}, set()),
    ):
        member.configure(change)
        assert reload(member) == restarted, change


def test_changed_restart_backoff_applies_to_processes_that_keep_running(member: NodeProcess) -> None:
    member.configure({"supervisor.restart_backoff_min_seconds": 0.75})
    assert reload(member) == set()
    for name in ("metadata", "replicator"):
        os.kill(member.child_pid(name), signal.SIGKILL)
    eventually(lambda: len(member.events("process_died")) == 2)
    assert [event["restart_in_seconds"] for event in member.events("process_died")] == [0.75, 0.75]
