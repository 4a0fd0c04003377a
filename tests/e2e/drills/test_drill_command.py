"""Runs `meridian drill` on a real local cluster, both as the local target and as a live cluster."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
import pytest

from chaos.harness.images import CONFIG, IMAGE_MANIFEST, build_manifest, descriptor_of
from consensus.system.clock import monotonic
from tests.support.cli import MERIDIAN, clean_environment
from tests.support.local.machine import Machine, read_until, with_cleanup
from tests.support.oci_client import push_blob, push_image
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

CANARY_TAGS = "/v2/meridian-drill/canary/tags/list"
PATIENT = ("--objective=pull_rto_seconds=60", "--objective=push_rto_seconds=60", "--objective=error_rate=1")
THROTTLE = "{kind: BandwidthLimit, name: slow, spec: {bytes_per_second: 262144, classes: [policy]}}"
DURABLE = "{kind: DurabilityRule, name: all, spec: {repositories: ['**'], copies: 2, wait_on_push: true}}"
NOT_WAITING = DURABLE.replace("true", "false")


@pytest.fixture(scope="module")
def shared_machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    for machine in with_cleanup(Machine(tmp_path_factory.mktemp("drills"), "eu,us,ap")):
        read_until(machine.up(), "ready")
        yield machine


@pytest.fixture
def machine(shared_machine: Machine) -> Machine:
    eventually(lambda: all(health(shared_machine, index) == 200 for index in (1, 2, 3)), 90)
    eventually(lambda: all(run["state"] != "running" for run in api_get(shared_machine, "/drill-runs")["items"]), 90)
    return shared_machine


def api_get(machine: Machine, path: str) -> Any:
    with machine.client(2) as client:
        return client.get(f"/api/v1{path}", auth=("admin", machine.cluster.admin_password())).json()


def health(machine: Machine, index: int) -> int:
    with machine.client(index) as client:
        return client.get("/healthz").status_code


def canary_tags(machine: Machine) -> list[str]:
    with machine.client(1) as client:
        return client.get(CANARY_TAGS).json().get("tags") or []


def drill_file(machine: Machine, **fault: object) -> str:
    content = {"name": "short", "steady_state": {"seconds": 1}, "faults": [{"region": "ap", "seconds": 1} | fault]}
    (machine.directory / "short.yaml").write_text(json.dumps(content))
    return "short.yaml"


@contextlib.contextmanager
def start(
    machine: Machine, *arguments: str, output: Any = subprocess.PIPE, **extra: str
) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(
        [*MERIDIAN, "drill", *arguments],
        cwd=machine.directory,
        env=clean_environment({"BASE_PORT": str(machine.base_port)} | extra),
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def drill(machine: Machine, code: int, *arguments: str, **extra: str) -> str:
    with start(machine, *arguments, **extra) as process:
        output = process.communicate()[0]
    assert (process.returncode, "Traceback" in output) == (code, False), output
    return output


def report(machine: Machine) -> Any:
    return json.loads((machine.directory / "drill-reports/report.json").read_text())


def wait_for_fault(process: subprocess.Popen[str]) -> None:
    assert process.stdout
    assert any("  fault: " in line for line in process.stdout)


@contextlib.contextmanager
def independent_probe(request: Callable[[int], bool]) -> Iterator[list[float]]:
    """Repeat a request in a thread, and yield a list that receives the time of each success."""
    successes, stop = list[float](), threading.Event()

    def repeat() -> None:
        for number in itertools.takewhile(lambda _: not stop.wait(0.05), itertools.count()):
            with contextlib.suppress(httpx.TransportError):
                successes.extend([monotonic()] if request(number) else [])

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(repeat)
        try:
            yield successes
        finally:
            stop.set()
    future.result()


@pytest.mark.exclusive  # The probes keep their rate regardless of the load, so a starved cluster never recovers.
def test_drill_with_a_tight_objective_fails_restarts_the_region_and_cleans_up(machine: Machine) -> None:
    file = drill_file(machine, action="kill", seconds=4)
    assert "Nothing was changed" in drill(machine, 0, "run", file, "--dry-run")
    assert "Drill short FAILED" in drill(machine, 1, "run", file, "--objective", "push_rto_seconds=0.01")
    result = report(machine)
    assert [each["name"] for each in result["objectives"] if not each["passed"]] == ["push_rto_seconds"]
    assert (result["errors"], result["anomalies"], result["rpo"]["lost_blobs"]) == ([], [], 0)
    assert min(result["rpo"]["acknowledged_pushes"], result["checked_operations"], result["failback_seconds"]) > 0
    assert (health(machine, 3), canary_tags(machine)) == (200, [])
    records = api_get(machine, "/drill-reports")["items"]
    assert (records[0]["report"]["started"], records[0]["report"]["passed"]) == (result["started"], False)
    timeline = api_get(machine, f"/drill-runs/{records[0]['id']}")["progress"]["timeline"]
    assert {event["type"] for event in timeline} >= {"fault", "failing", "moved", "recovered", "reverted"}

    (started, finished) = api_get(machine, "/events?types=drill.*")["items"][-2:]
    assert (started["type"], finished["type"], finished["actor"]) == ("drill.started", "drill.finished", "user:admin")
    listed = machine.cli("audit", "list", "--since", started["time"])
    assert ("drill.finished" in listed, "meridian-drill/canary" in listed) == (True, False), listed


def test_command_line_sees_and_stops_a_drill_that_the_api_has_started(machine: Machine) -> None:
    with machine.client(1) as client:
        login = ("admin", machine.cluster.admin_password())
        response = client.post("/api/v1/drill-runs", json={"scenario": "slow-link"}, auth=login, timeout=60)
    assert response.is_success, response.text
    assert "asked the drill slow-link of user:admin to stop" in drill(machine, 0, "stop")
    eventually(lambda: api_get(machine, f"/drill-runs/{response.json()['id']}")["state"] == "stopped", 90)
    assert "no drill is running" in drill(machine, 1, "stop")


@pytest.mark.exclusive  # It compares two measurements to within a second.
def test_reported_recovery_times_agree_with_an_independent_probe(machine: Machine) -> None:
    machine.cli("admin", "move-leader", "ap-1")
    with machine.client(1) as eu, machine.client(3) as ap:
        regions = [ap]
        push_image(eu, "stable")
        push_blob(eu, b"{}")
        manifest, headers = build_manifest(descriptor_of(b"{}", CONFIG), []), {"content-type": IMAGE_MANIFEST}

        def pull(_: int) -> bool:
            """Use ap until it dies. Going back without a health check would wait for the node to start."""
            try:
                return regions[-1].get("/v2/team/app/manifests/stable").is_success
            except httpx.TransportError:
                regions.append(eu)
                return False

        def push(number: int) -> bool:
            return eu.put(f"/v2/team/app/manifests/t{number}", content=manifest, headers=headers).is_success

        with independent_probe(pull) as pulls, independent_probe(push) as pushes:
            drill(machine, 0, "run", "leader-loss", *PATIENT)
    result = report(machine)
    for kind, times in (("pull", pulls), ("push", pushes)):
        longest = max(after - before for before, after in itertools.pairwise(times))
        print(f"{kind}: probe {longest:.2f} s, report {result['rto_seconds'][kind]} s")
        assert result["rto_seconds"][kind] == pytest.approx(longest, abs=1)
    assert result["faults"][0]["milestones"].keys() == {"detection", "election", "lease_expiry", "dns"}


@pytest.mark.exclusive  # The probes start six durable pushes per second regardless of the load, which takes a core.
def test_region_loss_finds_blobs_whose_copies_are_throttled_unless_pushes_are_durable(machine: Machine) -> None:
    rules = machine.directory / "rules.yaml"
    try:
        rules.write_text(f"{THROTTLE}\n---\n{NOT_WAITING}")
        machine.cli("apply", "-f", str(rules))
        drill(machine, 1, "run", "region-loss", *PATIENT, "--objective=unavailable_blobs=0")
        rpo = report(machine)["rpo"]
        assert (rpo["unavailable_blobs"] > 3, rpo["lost_blobs"], rpo["lost_tags"]) == (True, 0, 0), rpo
        assert {each["region"] for each in rpo["images"]} == set(report(machine)["faults"][0]["regions"])
        rules.write_text(f"{THROTTLE}\n---\n{DURABLE}")
        machine.cli("apply", "-f", str(rules))
        drill(machine, 0, "run", "region-loss", *PATIENT, "--objective=unavailable_blobs=0")
    finally:
        machine.cli("delete", "BandwidthLimit", "slow")
        machine.cli("delete", "DurabilityRule", "all")


def test_live_cluster_heals_when_the_fault_of_a_killed_runner_expires(machine: Machine) -> None:
    with start(machine, "run", drill_file(machine, action="kill", seconds=5), "--target=live", "--yes") as process:
        wait_for_fault(process)
        eventually(lambda: health(machine, 3) == 503)
        process.kill()
    assert "region ap has a fault" in drill(machine, 3, "run", "region-loss", "--target=live", "--dry-run")
    eventually(lambda: health(machine, 3) == 200, 90)
    with machine.client(3) as client:
        push_image(client, "healed")
    assert canary_tags(machine)
    machine.cli("admin", "clean-drill", "--target=live")
    assert canary_tags(machine) == []


@pytest.mark.exclusive  # The probes keep their rate regardless of the load.
@pytest.mark.parametrize("name", ["store-outage", "disk-full", "hung-process", "silent-region"])
def test_partial_failure_is_diagnosed_and_survived_on_a_live_cluster(machine: Machine, name: str) -> None:
    print(drill(machine, 0, "run", name, "--target=live", "--yes"))
    result = report(machine)
    assert result["faults"][0]["diagnosis"]
    assert result["rto_seconds"]["push"] > 0  # The clients have noticed the fault.


def test_signal_aborts_a_drill_and_runs_the_hook_that_reverts_its_fault(machine: Machine) -> None:
    file = drill_file(machine, action="hook", seconds=900, start="echo $DRILL_REGION >down", stop="mv down up")
    with start(machine, "run", file, "--target=live", "--yes") as process:
        wait_for_fault(process)
        eventually((machine.directory / "down").exists)
        process.send_signal(signal.SIGINT)
        process.communicate()
    assert (process.returncode, report(machine)["errors"]) == (1, ["aborted: the runner received SIGINT"])
    assert ((machine.directory / "up").read_text(), canary_tags(machine)) == ("ap\n", [])


def test_live_drill_needs_confirmation_a_permission_and_its_own_repository(machine: Machine) -> None:
    assert "is destructive" in drill(machine, 2, "run", "disk-loss", "--target=live", "--yes")
    assert "needs confirmation" in drill(machine, 2, "run", "partition", "--target=live")
    robot = json.loads(machine.cli("robot", "create", "auditor", "--role", "auditor", "--json"))
    login = {"MERIDIAN_USERNAME": robot["username"], "MERIDIAN_PASSWORD": robot["secret"]}
    server = f"--server=http://127.0.0.1:{machine.base_port + 1}"
    assert "lacks the permission drill" in drill(machine, 2, "run", "partition", server, "--yes", **login)
    with machine.client(1) as client:
        push_image(client, "probe-1", "team/precious")
        assert "no drill has pushed" in drill(machine, 3, "run", "partition", "--repository=team/precious")
        assert "deleted 0" in machine.cli("admin", "clean-drill", "--repository=team/precious")
        assert client.get("/v2/team/precious/manifests/probe-1").is_success


def test_drill_does_not_start_if_its_tags_cannot_be_moved(machine: Machine) -> None:
    rule = "{kind: TagRule, name: fixed, spec: {repositories: [fixed], immutable: ['*'], allow_delete: true}}"
    (machine.directory / "rule.yaml").write_text(rule)
    machine.cli("apply", "-f", "rule.yaml")
    assert "fixed forbids moving it" in drill(machine, 3, "run", "partition", "--repository=fixed")


def test_live_drill_is_refused_if_its_probes_cannot_observe_the_fault(machine: Machine) -> None:
    eu = f"http://127.0.0.1:{machine.base_port + 1}"
    assert "--nameserver" in drill(machine, 2, "run", "partition", "--nameserver=[::1")
    assert "request failed" in drill(machine, 3, "run", "partition", "--server=http://127.0.0.1:1")
    output = drill(machine, 2, "run", "partition", "--target=live", "--region=ap", f"--url=ap={eu}", "--dry-run")
    assert "the probes reach only eu and us" in output


def test_drill_leaves_the_drain_and_the_image_that_an_operator_adds_meanwhile(machine: Machine) -> None:
    with start(machine, "run", drill_file(machine, action="drain", seconds=900), "--repository=shared") as process:
        wait_for_fault(process)
        try:
            machine.cli("region", "drain", "ap")
            with machine.client(1) as client:
                push_image(client, "v1", "shared")
                process.terminate()
                process.communicate()
                assert client.get("/v2/shared/tags/list").json()["tags"] == ["v1"]
            assert health(machine, 3) == 503
        finally:
            machine.cli("region", "undrain", "ap")


def test_closed_terminal_does_not_prevent_the_reversal(machine: Machine) -> None:
    file = drill_file(machine, action="kill", seconds=900)
    terminal, device = os.openpty()
    with start(machine, "run", file, output=device) as process:
        os.close(device)
        with open(terminal, errors="replace") as screen:
            assert any("  fault: " in line for line in screen)
        process.send_signal(signal.SIGHUP)
        process.wait()
    assert report(machine)["errors"] == ["aborted: the runner received SIGHUP"]
    assert (health(machine, 3) in (200, 503), canary_tags(machine)) == (True, [])
