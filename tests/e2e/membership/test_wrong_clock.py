"""Real members keep the majority's time while the clock of their leader is wrong."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from pathlib import Path

from chaos.harness.cluster import MEMBER_SETTINGS, loopback_cluster
from chaos.harness.node import NodeProcess
from tests.support.oci_client import retry_on_503
from tests.support.registries import PLAIN_MEDIA_TYPE
from tests.support.waiting import eventually

# Each process adds the seconds in the file `shift` to its clock.
SITECUSTOMIZE = """
import pathlib, time
real_ns, shift = time.time_ns, pathlib.Path(__file__).with_name("shift")
time.time_ns = lambda: real_ns() + 10**9 * int(shift.read_text())
"""
TOLERANCE = timedelta(minutes=2)


def shift_clock(hook: Path, shift: timedelta) -> None:
    (hook / "next").write_text(str(int(shift.total_seconds())))
    (hook / "next").replace(hook / "shift")


def assert_stored_times_are_right(node: NodeProcess, shift: timedelta, destination: Path) -> None:
    name = f"days{shift.days}"
    with node.client() as client:

        def skew() -> timedelta:
            return parsedate_to_datetime(client.get("/v2/").headers["date"]) - datetime.now(UTC)

        eventually(lambda: abs(skew() - shift) < TOLERANCE)
        headers = {"content-type": PLAIN_MEDIA_TYPE}
        pushed = retry_on_503(lambda: client.put(f"/v2/team/app/manifests/{name}", content=name, headers=headers))
        assert pushed.status_code == 201
    events = node.api("/events").json()["items"]
    (event,) = (event for event in events if event["type"] == "tag.set" and event["tag"] == name)
    assert abs(datetime.fromisoformat(event["time"]) - datetime.now(UTC)) < TOLERANCE

    def last_success_ms() -> int:
        schedules = node.api("/backup-schedules").json()["schedules"]
        return next(int(schedule["last_success_ms"]) for schedule in schedules if schedule["name"] == name)

    spec = {"destination": str(destination), "without_secrets": True}
    node.apply({"kind": "BackupSchedule", "name": name, "spec": spec})
    succeeded = datetime.fromtimestamp(eventually(last_success_ms) / 1000, UTC)
    assert abs(succeeded - datetime.now(UTC)) < TOLERANCE


def test_wrong_clock_of_the_leader_does_not_reach_the_log(tmp_path: Path) -> None:
    hook = tmp_path / "hook"
    hook.mkdir()
    (hook / "sitecustomize.py").write_text(SITECUSTOMIZE)
    shift_clock(hook, timedelta())
    destination = tmp_path / "backups"
    settings = {**MEMBER_SETTINGS, "storage.backup_destinations": [str(destination)]}

    with loopback_cluster(tmp_path, ("eu", "us", "ap"), settings, relayed=()) as cluster:
        leader = cluster["eu"]
        leader.prefix = ("env", f"PYTHONPATH={hook}:{Path(__file__).parents[3]}")
        asyncio.run(cluster.start())
        asyncio.run(cluster.move_leader("eu"))
        eventually(leader.api_socket.with_name("majority-time").exists)
        for shift in (timedelta(minutes=-10), timedelta(days=100), timedelta()):
            shift_clock(hook, shift)
            assert_stored_times_are_right(leader, shift, destination)
