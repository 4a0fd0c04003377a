"""Read leases in three real regions: local reads, writes that wait for lease holders, and stale reads."""

from __future__ import annotations

import json
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from typing import Any

import httpx
import pytest

from chaos.harness import oci
from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from consensus.leases import LEASE_SECONDS, drift_margin
from consensus.leases.slow_members import MIN_SUSPENSION_SECONDS
from consensus.state.read.intents import Intent, intents_on
from consensus.state.read.view import StateReader
from node.config.schema import RegistryConfig
from node.metadata.lease_reads import READ_TIMEOUT_SECONDS
from node.metadata.service import CAUGHT_UP_TTL_SECONDS
from replication.timing import RESPONSE_SECONDS
from tests.support.cli import meridian
from tests.support.gateway.node import image
from tests.support.nodes import frozen_child
from tests.support.regions import AP, EU, MEMBERS, US, IsolatedRegions, isolated_regions
from tests.support.waiting import eventually

EXPLAIN = {"meridian-explain": "1"}
STRICT = {"meridian-consistency": "linearizable", **EXPLAIN}
PATH = "/v2/team/app/manifests/v1"


@pytest.fixture(scope="module")
def shared_regions(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IsolatedRegions]:
    with isolated_regions(tmp_path_factory.mktemp("regions")) as running:
        yield running


@pytest.fixture
def regions(shared_regions: IsolatedRegions) -> IsolatedRegions:
    """The shared cluster, once every member holds a lease."""
    eventually(lambda: all(map(holds_lease, leases(shared_regions))))
    return shared_regions


def leases(regions: IsolatedRegions, region: int = EU) -> list[Any]:
    response = regions.nodes[region].api("/leases", timeout=2 * RESPONSE_SECONDS)
    found: list[Any] = response.raise_for_status().json()["members"]
    return found


def holds_lease(member: Any) -> bool:
    return bool(member["leases"] and member["leases"]["lease_seconds"] > 0)


def leadership_report(regions: IsolatedRegions, region: int) -> Any:
    """Return the leader's report about the lease holders, as fetched through `region`, or None without a leader."""
    reports = [each["leases"]["leadership"] for each in leases(regions, region) if each["leases"]]
    return next(filter(None, reports), None)


def metrics(regions: IsolatedRegions, region: int) -> dict[str, float]:
    lines = regions.nodes[region].admin("/metrics").text.splitlines()
    return {name: float(value) for name, value in (line.rsplit(" ", 1) for line in lines if not line.startswith("#"))}


def follower(regions: IsolatedRegions) -> int:
    return next(region for region in (AP, US, EU) if region != regions.leader())


@contextmanager
def frozen(*processes: int) -> Iterator[None]:
    with ExitStack() as stack:
        for pid in processes:
            os.kill(pid, signal.SIGSTOP)
            stack.callback(os.kill, pid, signal.SIGCONT)
        yield


def get(regions: IsolatedRegions, region: int, **headers: str) -> httpx.Response:
    """Pull the test's tag from a region."""
    return regions.clients[region].get(PATH, headers=headers)


def read_mode(response: httpx.Response) -> str:
    return response.headers["meridian-explained"].partition(";")[0]


def serves_under_lease(regions: IsolatedRegions, region: int, content: bytes) -> bool:
    response = get(regions, region, **EXPLAIN)
    return response.content == content and read_mode(response) == "lease"


def health(regions: IsolatedRegions, region: int) -> tuple[int, int]:
    """Return the statuses of `/healthz` and of `/healthz?scope=local`."""
    cluster, local = (regions.clients[region].get(path) for path in ("/healthz", "/healthz?scope=local"))
    assert local.elapsed.total_seconds() < READ_TIMEOUT_SECONDS / 2, "the probe waited for a leader"
    return cluster.status_code, local.status_code


def fails_only_the_cluster_check(regions: IsolatedRegions, region: int) -> bool:
    cluster, local = health(regions, region)
    assert local == 200
    return cluster == 503


def limit_staleness(node: NodeProcess, seconds: float) -> None:
    """Change `registry.max_staleness_seconds`, and wait until the processes that the reload replaces have exited."""
    reloads, old_gateways = len(node.events("node_reloaded")), {*node.pids_of("gateway")}
    node.configure({"registry.max_staleness_seconds": seconds})
    node.signal(signal.SIGHUP)
    node.wait_for("node_reloaded", reloads + 1)
    eventually(lambda: old_gateways.isdisjoint(node.pids()))


def test_every_region_serves_reads_under_its_lease(regions: IsolatedRegions) -> None:
    regions.push(EU, b"one")
    for region in (EU, US, AP):
        response = get(regions, region, **EXPLAIN)
        assert response.content == b"one"
        assert read_mode(response) == "lease"
        assert "meridian-stale" not in response.headers
        plain = get(regions, region)
        assert "meridian-explained" not in plain.headers
    missing = regions.clients[US].get("/v2/team/app/manifests/none", headers=EXPLAIN)
    assert (missing.status_code, read_mode(missing)) == (404, "lease")
    rejected = regions.clients[US].get(PATH, headers={"meridian-consistency": "eventual"})
    assert rejected.status_code == 400


@pytest.mark.raft_only
def test_partitioned_region_serves_lease_reads_and_then_stale_reads(regions: IsolatedRegions) -> None:
    local = follower(regions)
    regions.push(EU, b"frozen")
    eventually(lambda: serves_under_lease(regions, local, b"frozen"))
    eventually(lambda: health(regions, local) == (200, 200))
    others = [pid for region in {EU, US, AP} - {local} for pid in regions.nodes[region].pids()]
    with frozen(*others):
        started_at = time.monotonic()
        response = get(regions, local, **EXPLAIN)
        assert (response.content, read_mode(response)) == (b"frozen", "lease")
        assert "read-index-ms" not in response.headers["meridian-explained"], "the read waited for another member"
        eventually(lambda: metrics(regions, local)["meridian_partitioned"])
        assert health(regions, local)[1] == 200
        eventually(lambda: read_mode(get(regions, local, **EXPLAIN)) != "lease")
        min_age = time.monotonic() - started_at
        response = get(regions, local, **EXPLAIN)
        assert (response.content, read_mode(response)) == (b"frozen", "stale")
        assert min_age - 1 < int(response.headers["meridian-stale"]) <= time.monotonic() - started_at + 5
        assert int(response.headers["meridian-index"]) > 0
        requests: list[Callable[[], httpx.Response]] = [
            lambda: get(regions, local, **STRICT),
            lambda: regions.put(local, b"lost"),
            lambda: regions.clients[local].post("/v2/team/app/blobs/uploads/"),
            lambda: regions.clients[local].delete(PATH),
        ]
        for rejected in requests:
            response = rejected()
            assert response.status_code == 503, response.text  # A write that had waited for a quorum would get a 504.
            assert int(response.headers["retry-after"]) > 0
        eventually(lambda: fails_only_the_cluster_check(regions, local), 2 * CAUGHT_UP_TTL_SECONDS)
        limit_staleness(regions.nodes[local], 0)
        assert (get(regions, local).status_code, *health(regions, local)) == (503, 503, 503)
    eventually(lambda: health(regions, local) == (200, 200))
    limit_staleness(regions.nodes[local], RegistryConfig().max_staleness_seconds)
    eventually(lambda: read_mode(get(regions, local, **EXPLAIN)) == "lease")


def test_write_waits_once_for_the_lease_of_a_frozen_holder(regions: IsolatedRegions) -> None:
    leader, frozen_region = regions.leader(), follower(regions)
    regions.push(leader, b"before")
    name = MEMBERS[frozen_region]
    eventually(lambda: all(map(holds_lease, leases(regions, leader))))
    started_at = time.monotonic()
    with frozen(*regions.nodes[frozen_region].pids()):
        regions.push(leader, b"after")
        assert time.monotonic() - started_at > 1.0
        regions.push(leader, b"later")
        (holder,) = (each for each in leadership_report(regions, leader)["holders"] if each["member"] == name)
        # Without a lease, the holder cannot delay any further write.
        assert (holder["lease_seconds"], holder["suspended_seconds"] > 0) == (0, True), holder
        assert holder["reason"]
    eventually(lambda: get(regions, frozen_region).content == b"later")
    response = get(regions, frozen_region, **EXPLAIN)
    assert response.content == b"later"
    if time.monotonic() - started_at < MIN_SUSPENSION_SECONDS:  # On a very slow machine, the suspension may be over.
        assert read_mode(response) == "read-index", "a suspended member must confirm each read with the leader"
    eventually(lambda: holds_lease(next(each for each in leases(regions) if each["member"] == name)))


def test_gateway_serves_only_stale_reads_after_its_lease_expires(regions: IsolatedRegions) -> None:
    """The region's metadata server is frozen while another region writes."""
    local = follower(regions)
    remote = regions.leader()
    regions.push(remote, b"old")
    eventually(lambda: serves_under_lease(regions, local, b"old"))
    with frozen_child(regions.nodes[local].child_pid("metadata")):
        with frozen(*regions.nodes[local].pids_of("gateway")):
            written_at = time.monotonic()
            regions.push(remote, b"new")
        response = get(regions, local, **STRICT)
        assert (response.status_code, read_mode(response)) == (503, "refused")

        requested_at = time.monotonic()
        response = get(regions, local, **EXPLAIN)
        assert (response.content, read_mode(response)) == (b"old", "stale")
        assert int(response.headers["meridian-stale"]) >= requested_at - written_at
    eventually(lambda: get(regions, local, **STRICT).content == b"new")
    eventually(lambda: all(map(holds_lease, leases(regions))))


@pytest.mark.slow
def test_reads_stay_linearizable_across_metadata_server_kills(regions: IsolatedRegions) -> None:
    local, remote = follower(regions), regions.leader()
    stopping = threading.Event()
    newest = [0]  # The last acknowledged value.
    stale_reads: list[str] = []

    def read_loop() -> None:
        with regions.nodes[local].client() as client:
            while not stopping.is_set():
                minimum = newest[0]
                response = client.get(PATH, headers=STRICT)
                if response.status_code == 200 and int(response.content) < minimum:
                    stale_reads.append(
                        f"{response.content!r} after {minimum}: {response.headers['meridian-explained']}"
                    )

    regions.push(remote, b"0")
    readers = [threading.Thread(target=read_loop) for _ in range(2)]
    for reader in readers:
        reader.start()
    try:
        for _ in range(2):
            os.kill(eventually(lambda: regions.nodes[local].pids_of("metadata"))[0], signal.SIGKILL)
            started_at, target = time.monotonic(), newest[0] + 3
            while newest[0] < target or time.monotonic() - started_at < 2 * LEASE_SECONDS:
                number = newest[0] + 1
                if regions.put(remote, b"%d" % number).status_code == 201:
                    newest[0] = number
    finally:
        stopping.set()
        for reader in readers:
            reader.join()
    assert stale_reads == []
    assert newest[0] > 5


@pytest.mark.slow
@pytest.mark.parametrize("role", [pytest.param("follower", marks=pytest.mark.slow), "leader"])
def test_writes_do_not_wait_for_a_drained_region(regions: IsolatedRegions, role: str) -> None:
    leader = regions.leader()
    leaving = leader if role == "leader" else follower(regions)
    local = next(region for region in (EU, US, AP) if region not in {leaving, leader})
    regions.push(local, b"before")
    # A member trusts the lease roster only once it has known it for this long.
    time.sleep(LEASE_SECONDS + 2 * drift_margin(LEASE_SECONDS))
    regions.nodes[leaving].stop()
    # Writes wait for a member that has a lease, and a new leader also waits for one that has sent it no request.
    holders = eventually(lambda: leadership_report(regions, local))["holders"]
    (holder,) = (each for each in holders if each["member"] == MEMBERS[leaving])
    assert (holder["lease_seconds"], holder["last_request_seconds_ago"] is not None) == (0, True), holder
    regions.push(local, b"after")
    assert regions.nodes[leaving].events("lease_released")
    regions.start(leaving)


def test_lease_status_lists_leader_and_holders(regions: IsolatedRegions) -> None:
    directory = regions.nodes[US].directory
    eventually(lambda: meridian("node", "list", cwd=directory).returncode == 0)  # The leader may be new.
    response = meridian("node", "list", cwd=directory)
    assert response.returncode == 0, response.stdout + response.stderr
    leader = MEMBERS[regions.leader()]
    head, *rows = response.stdout.split("\n\n")[0].splitlines()
    assert head.split()[:5] == ["MEMBER", "REGION", "ROLE", "STATE", "RELEASE"]
    assert [row.split()[0] for row in rows if "leader" in row] == [leader]
    assert {row.split()[0] for row in rows} == set(MEMBERS)
    response = meridian("node", "list", "--json", cwd=directory)
    found = {each["member"]: each["leases"] for each in json.loads(response.stdout)["members"]}
    assert all(each["lease_seconds"] > 0 for each in found.values())
    holders = {each["member"]: each for each in found[leader]["leadership"]["holders"]}
    assert set(holders) == set(MEMBERS)
    assert all(each["lease_seconds"] > 0 and each["in_roster"] and not each["reason"] for each in holders.values())


@pytest.mark.slow
def test_lease_status_accepts_an_edge_without_a_lease(regions: IsolatedRegions) -> None:
    directory = regions.nodes[US].directory

    def succeeds_with_leases(count: int) -> bool:
        response = meridian("node", "list", "--json", cwd=directory)
        members = json.loads(response.stdout)["members"]
        return not response.returncode and sum(each["leases"]["lease_seconds"] > 0 for each in members) == count

    for option, count in (("--role=edge", 2), ("--role=voter", 3)):
        assert meridian("node", "update", MEMBERS[AP], option, cwd=directory).returncode == 0
        eventually(partial(succeeds_with_leases, count))


@pytest.mark.slow
def test_move_leader_transfers_leadership(regions: IsolatedRegions) -> None:
    local, leader = regions.nodes[EU].directory, regions.leader()

    def move_leader(member: str) -> tuple[int, str]:
        response = meridian("admin", "move-leader", member, cwd=local)
        return response.returncode, response.stdout + response.stderr

    def is_leader(region: int) -> bool:
        return regions.leader() == region

    for region in (US, AP, EU, leader):
        assert move_leader(MEMBERS[region]) == (0, f"{MEMBERS[region]} is now the leader\n")
        eventually(partial(is_leader, region))
        regions.push(region, b"moved")
    assert move_leader("zz") == (1, "meridian: not a member of this cluster: zz\n")
    unresponsive = next(region for region in (US, AP) if region != leader)
    with frozen(*regions.nodes[unresponsive].pids()):
        code, output = move_leader(MEMBERS[unresponsive])
        assert code == 3, output
        assert output.startswith(f"meridian: {MEMBERS[unresponsive]} did not become the leader within 4 s: ")
    assert regions.leader() == leader


def test_metrics_report_leases_and_reads(regions: IsolatedRegions) -> None:
    regions.push(EU, b"measured")
    get(regions, US)
    # Each process exports its metrics about once a second.
    eventually(lambda: metrics(regions, US).get('meridian_reads_total{mode="lease"}'))
    values = eventually(lambda: (found := metrics(regions, US))["meridian_lease_remaining_seconds"] > 0 and found)
    assert values["meridian_lease_remaining_seconds"] <= LEASE_SECONDS
    assert values["meridian_partitioned"] == 0


def open_intents(regions: IsolatedRegions, region: int) -> list[Intent]:
    with closing(StateReader(regions.nodes[region].data_dir / "state")) as state:
        return state.read_blocking(partial(intents_on, repository=None))


@pytest.mark.slow
def test_layers_are_acknowledged_under_a_write_intent_that_a_clean_stop_ends(regions: IsolatedRegions) -> None:
    region = follower(regions)
    other = regions.leader()
    repository = "team/layers"
    layers = [b"layer %d" % number for number in range(40)]
    early_before = metrics(regions, region).get("meridian_intent_blobs_total", 0)
    for content in (b"{}", *layers):
        oci.send(regions.clients[region], oci.post_blob(repository, content)).raise_for_status()
    assert metrics(regions, region)["meridian_intent_blobs_total"] - early_before == len(layers)

    assert oci.send(regions.clients[other], oci.get_blob(repository, digest_of(layers[-1]))).content == layers[-1]
    oci.send(regions.clients[other], oci.put_manifest(repository, "v1", image(*layers))).raise_for_status()

    assert [intent.member for intent in open_intents(regions, other)] == [MEMBERS[region]]
    regions.nodes[region].stop()
    try:
        assert not open_intents(regions, other)
    finally:
        regions.start(region)
