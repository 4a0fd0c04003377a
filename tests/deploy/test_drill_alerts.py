"""A real Prometheus fires the alerts on availability and drills in a drill that fails, and not in one that passes.

The rules are the shipped ones with every duration divided by `SPEEDUP`, and so is the scrape interval of 15 s.
`alerts.test.yaml` checks the real durations.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from tests.support.cli import MERIDIAN, clean_environment
from tests.support.deploy.prometheus import Prometheus, faster_rules, running_prometheus
from tests.support.local.machine import Machine, read_until, with_cleanup
from tests.support.waiting import eventually

pytestmark = [pytest.mark.exclusive, pytest.mark.timeout(600)]  # The probes keep their rate regardless of the load.

SPEEDUP = 5
BURN = 'alertname="MeridianErrorBudgetBurn"'
DRILL = 'alertname="MeridianDrillFailing"'


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    for machine in with_cleanup(Machine(tmp_path, "eu,us,ap")):
        read_until(machine.up(), "ready")
        yield machine


@pytest.fixture
def prometheus(machine: Machine, tmp_path: Path) -> Iterator[Prometheus]:
    targets = {region.name: region.admin for region in machine.cluster.regions}
    with running_prometheus(tmp_path / "prometheus", targets, faster_rules(SPEEDUP)) as prometheus:
        eventually(lambda: len(prometheus.query("meridian_caught_up == 1")) == len(targets))
        yield prometheus


def run_drill(machine: Machine, *, exit_code: int, **fault: object) -> None:
    drill = {
        "name": "failover",
        "steady_state": {"seconds": 8},
        "faults": [fault],
        "objectives": {"push_rto_seconds": 25},
        "abort": {"pull_outage_seconds": 200, "push_outage_seconds": 200},
        "layer_bytes": 1024,
    }
    (machine.directory / "drill.yaml").write_text(json.dumps(drill))
    result = subprocess.run(
        [*MERIDIAN, "drill", "run", "drill.yaml"],
        cwd=machine.directory,
        env=clean_environment({"BASE_PORT": str(machine.base_port)}),
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
        start_new_session=True,
    )
    assert result.returncode == exit_code, result.stdout + result.stderr


def past_alerts(prometheus: Prometheus, selector: str, state: str) -> list[dict[str, str]]:
    """Return the labels of the alerts that have had a state at any time."""
    return prometheus.query(f'count_over_time(ALERTS{{{selector}, alertstate="{state}"}}[1h])')


def test_alerts_fire_only_in_the_drill_that_fails(machine: Machine, prometheus: Prometheus) -> None:
    # The drill's probes leave ap after their first error. This client stays, as one with a cached address would.
    with ThreadPoolExecutor(1) as pool, machine.client(3) as ap:
        drill = pool.submit(run_drill, machine, exit_code=0, action="refuse-clients", region="ap", seconds=10)
        while wait([drill], timeout=0.1).not_done:
            ap.get("/v2/")
    drill.result()

    # The errors of this drill exceed the burn rates, and only their short duration keeps the alert from firing.
    assert {alert["region"] for alert in past_alerts(prometheus, BURN, "pending")} >= {"ap"}
    eventually(lambda: not prometheus.query(f"ALERTS{{{BURN}}}"), 90)
    eventually(lambda: prometheus.query("meridian:drill_failed:max == 0"), 90)
    assert past_alerts(prometheus, BURN, "firing") == []
    assert past_alerts(prometheus, DRILL, "firing") == []

    # Without a quorum, no region can take over the pushes. This also stops the leader, which reports the drills.
    run_drill(machine, exit_code=1, action="kill", region="majority", seconds=60)

    assert "pushes" in {alert["requests"] for alert in past_alerts(prometheus, BURN, "firing")}
    eventually(lambda: past_alerts(prometheus, DRILL, "firing"), 90)
    assert [alert["reason"] for alert in past_alerts(prometheus, DRILL, "firing")] == ["failed"]
