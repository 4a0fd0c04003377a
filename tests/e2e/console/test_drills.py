"""Drills that the console and the management API start, on three regions with TLS and authentication."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import pytest
from playwright.sync_api import Page, expect

from chaos.harness import procfs
from chaos.harness.access import RBAC, apply, binding, call, create_user
from chaos.harness.cluster import REGION_NAMES, ProcessCluster
from tests.e2e.console.conftest import accessibility_problems, button, log_in, submit, without_navigation
from tests.support.certificates import make_certificate
from tests.support.management import document
from tests.support.nodes import running_cluster
from tests.support.waiting import eventually

# The probes keep their rate regardless of the load, so a starved cluster never recovers.
pytestmark = [pytest.mark.slow, pytest.mark.exclusive, pytest.mark.timeout(300)]

SRE = ("sam", "the password of sam")
ADMIN = ("ada", "the password of ada")


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    directory = tmp_path_factory.mktemp("drills")
    settings: dict[str, dict[str, Any]] = {}
    for region in REGION_NAMES:
        certificate = directory / f"{region}.crt"
        key = directory / f"{region}.key"
        make_certificate(certificate, key)
        settings[region] = {**RBAC, "listen.tls_certificate": str(certificate), "listen.tls_key": str(key)}

    with running_cluster(directory, *REGION_NAMES, gateways=1, settings=settings, relayed=()) as cluster:
        cluster["eu"].change_settings(default_copies=2)
        apply(cluster["eu"], document("Role", "driller", {"actions": ["drill", "inspect"]}))
        create_user(cluster["eu"], "ada", "admin")
        create_user(cluster["eu"], "sam", "driller")
        apply(cluster["eu"], binding("canaries", "user:sam", "maintainer", "meridian-drill/**"))
        yield cluster


@pytest.fixture
def cluster(shared_cluster: ProcessCluster) -> ProcessCluster:
    eventually(lambda: is_healthy(shared_cluster), 90)
    return shared_cluster


def is_healthy(cluster: ProcessCluster) -> bool:
    members = [region["members"][0] for region in call(cluster["us"], "GET", "/regions")["regions"]]
    return all(member["healthy"] and not member["faults"] for member in members)


def faults(cluster: ProcessCluster) -> Any:
    return call(cluster["us"], "GET", "/faults")["faults"]


def runners(cluster: ProcessCluster, region: str) -> list[int]:
    found = []
    for pid in procfs.process_tree(call(cluster[region], "GET", "/status")["gateway_pid"]):
        with suppress(OSError):
            if Path(f"/proc/{pid}/cmdline").read_bytes().endswith(b"drill\0job\0"):
                found.append(pid)
    return found


def post(cluster: ProcessCluster, via: str, user: tuple[str, str], path: str = "", **body: object) -> httpx.Response:
    url = f"https://{cluster[via].address}/api/v1/drill-runs{path}"
    return httpx.post(url, json=body, auth=user, verify=False, trust_env=False, timeout=60)


def start(cluster: ProcessCluster, scenario: str, region: str, user: tuple[str, str] = ADMIN) -> str:
    """Start a drill in eu, and return its id once the fault has an effect."""
    response = post(cluster, "eu", user, scenario=scenario, region=region, fault_seconds=120)
    assert response.is_success, response.text
    path = f"/drill-runs/{response.json()['id']}"
    eventually(lambda: not is_healthy(cluster) or call(cluster["us"], "GET", path)["state"] != "running", 60)
    assert call(cluster["us"], "GET", path)["progress"]["error"] == ""
    return str(response.json()["id"])


def ended(cluster: ProcessCluster, run_id: str) -> Any:
    def read() -> Any:
        with cluster["us"].api_client() as client:
            run = client.get(f"/drill-runs/{run_id}").json()
        return run if run.get("state", "running") != "running" else None

    return eventually(read, 90)


def review(page: Page, cluster: ProcessCluster, region: str, seconds: int) -> None:
    """Plan the loss of a region in that region's own console."""
    page.goto(f"https://{cluster[region].address}/ui/operations/drills")
    log_in(page, SRE)
    page.get_by_role("combobox", name="Scenario", exact=True).select_option("region-loss")
    page.get_by_role("combobox", name="Region", exact=True).select_option(region)
    page.get_by_label("Duration of the fault").fill(str(seconds))
    submit(page, "Review the plan")


def test_sre_starts_watches_and_stops_a_drill_in_the_region_that_it_isolates(
    page: Page, cluster: ProcessCluster
) -> None:
    leader = call(cluster["us"], "GET", "/status")["leader"]
    main = page.get_by_role("main")
    review(page, cluster, leader, 120)
    expect(main).to_contain_text(f"Take {leader} offline ({leader} has the leader), for 120 s")
    assert call(cluster["us"], "GET", "/drill-runs")["items"] == []

    submit(page, "Start the drill")
    assert "user:sam is running the drill" in post(cluster, "ap", ADMIN, scenario="partition").text
    (runner,) = runners(cluster, leader)
    assert b"eyJ" not in Path(f"/proc/{runner}/environ").read_bytes()  # Every token begins with this.
    with without_navigation(page):
        expect(main).to_contain_text("Measuring the steady state")
        expect(main).to_contain_text("The new leader is")
        expect(main).to_contain_text(f"Pushes of the client {leader} fail or hang. They succeed again")
    assert [(fault["region"], fault["actor"]) for fault in faults(cluster)] == [(leader, "user:sam")]

    submit(page, "Stop the drill")
    expect(page.locator("#drill-state")).to_have_text("Stopped")
    expect(main).to_contain_text("Recovery point (RPO)")
    expect(main).to_contain_text("user:sam stopped the drill")
    assert faults(cluster) == []
    records = call(cluster[leader], "GET", "/audit/records", types="drill.started")["items"]
    assert [record["principal"] for record in records] == ["user:sam"]


def test_completed_drill_shows_its_verdict_in_every_region(page: Page, cluster: ProcessCluster) -> None:
    review(page, cluster, "ap", 8)
    assert accessibility_problems(page) == []
    submit(page, "Start the drill")
    run = ended(cluster, page.url.rpartition("/")[2])
    assert run["state"] == "passed", run
    for region in REGION_NAMES:
        page.goto(f"https://{cluster[region].address}/ui/operations/drills/{run['id']}")
        expect(page.locator("#drill-state")).to_have_text("Passed")
        expect(page.get_by_role("main")).to_contain_text("The client ap now uses ap")
        expect(button(page, "Stop the drill")).to_have_count(0)
    assert accessibility_problems(page) == []


def test_runner_survives_a_hung_process_on_its_own_member(cluster: ProcessCluster) -> None:
    response = post(cluster, "eu", SRE, scenario="hung-process", region="eu")
    assert response.is_success, response.text
    assert ended(cluster, response.json()["id"])["progress"]["report"]["errors"] == []


def test_drill_needs_the_rights_of_its_user_and_the_confirmed_plan(cluster: ProcessCluster) -> None:
    assert "user:sam lacks the permission manage" in post(cluster, "eu", SRE, scenario="planned-failover").text
    assert "the plan has changed" in post(cluster, "eu", SRE, scenario="partition", plan_hash="0").text
    assert post(cluster, "eu", SRE, scenario="region-loss", region="majority").status_code == 400


def test_one_of_several_racing_requests_starts_a_drill(cluster: ProcessCluster) -> None:
    with ThreadPoolExecutor(6) as pool:
        responses = list(pool.map(lambda via: post(cluster, via, SRE, scenario="slow-link"), [*REGION_NAMES] * 2))
    assert sorted(response.status_code for response in responses) == [200] + [409] * 5
    (run_id,) = (response.json()["id"] for response in responses if response.is_success)
    post(cluster, "us", ADMIN, f"/{run_id}/stop").raise_for_status()
    assert ended(cluster, run_id)["state"] == "stopped"


@pytest.mark.parametrize("scenario", ["region-loss", "planned-failover"])
def test_fault_or_drain_of_a_killed_runner_ends(cluster: ProcessCluster, scenario: str) -> None:
    run_id = start(cluster, scenario, "eu")
    (runner,) = runners(cluster, "eu")
    os.kill(runner, signal.SIGKILL)
    run = ended(cluster, run_id)
    assert (run["state"], run["progress"]["error"]) == ("interrupted", "the runner on eu was killed")
    assert (faults(cluster), call(cluster["us"], "GET", "/regions/eu/drain")["drained"]) == ([], False)


def test_drill_is_interrupted_when_its_user_is_disabled(cluster: ProcessCluster) -> None:
    run_id = start(cluster, "region-loss", "ap", create_user(cluster["eu"], "eve", "admin"))
    apply(cluster["eu"], document("User", "eve", {"disabled": True}))
    assert (ended(cluster, run_id)["state"], faults(cluster)) == ("interrupted", [])


def test_runner_reverts_its_fault_and_exits_when_its_gateway_dies(cluster: ProcessCluster) -> None:
    run_id = start(cluster, "region-loss", "ap")
    (runner,) = runners(cluster, "eu")
    os.kill(call(cluster["eu"], "GET", "/status")["gateway_pid"], signal.SIGKILL)
    assert (ended(cluster, run_id)["state"], faults(cluster)) == ("interrupted", [])
    eventually(lambda: not procfs.is_alive(runner))


def test_leader_ends_the_drill_of_a_machine_that_has_died(cluster: ProcessCluster) -> None:
    run_id = start(cluster, "store-outage", "ap")
    (runner,) = runners(cluster, "eu")
    os.kill(runner, signal.SIGSTOP)
    cluster["eu"].kill()
    with suppress(ProcessLookupError):
        os.kill(runner, signal.SIGKILL)
    try:
        run = ended(cluster, run_id)
        assert (run["state"], run["progress"]["error"]) == ("interrupted", "the runner has not reported for 30 s")
        assert faults(cluster) == []
    finally:
        cluster["eu"].start()
