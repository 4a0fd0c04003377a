"""Three real regions act as one registry: an acknowledged write is immediately visible in all of them."""

from __future__ import annotations

import concurrent.futures
import itertools
import os
import signal
import threading
from collections.abc import Iterator

import pytest

from chaos.harness.client import upload_path
from chaos.harness.cluster import can_isolate
from chaos.harness.images import build_index, descriptor, digest_of
from tests.support.nodes import wait_until_ready
from tests.support.regions import AP, EU, US, IsolatedRegions, isolated_regions
from tests.support.registries import PLAIN_MEDIA_TYPE
from tests.support.waiting import eventually

UNKNOWN_OUTCOME = (503, 504)  # The write may or may not have been committed.


@pytest.fixture(scope="module")
def regions(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IsolatedRegions]:
    with isolated_regions(tmp_path_factory.mktemp("regions")) as running:
        yield running


def test_regions_cannot_see_each_others_directories(regions: IsolatedRegions) -> None:
    """This shows that the other tests in this file do not depend on shared files."""
    if not can_isolate():
        pytest.skip("unshare --mount is not permitted here")
    for region, other in itertools.permutations((EU, US, AP), 2):
        directory = regions.nodes[other].directory
        assert regions.nodes[region].is_running
        for pid in regions.nodes[region].pids():
            assert os.listdir(f"/proc/{pid}/root{directory}") == []
        assert list(directory.iterdir())


def test_writes_are_immediately_visible_in_all_regions(regions: IsolatedRegions) -> None:
    for number in range(30):
        content = f"image {number}".encode()
        digest = regions.push(EU, content)
        for region in (US, AP):
            assert regions.get(region) == content
            assert regions.get(region, digest) == content
        moved = content + b", retagged"
        digest = regions.push(US, moved)
        assert regions.get(AP) == moved
        assert regions.clients[AP].delete(f"/v2/team/app/manifests/{digest}").status_code == 202
        assert regions.get(EU) is None
        assert regions.get(EU, digest) is None


def test_upload_requests_can_go_to_different_regions(
    regions: IsolatedRegions,
) -> None:
    for number in range(6):
        content = bytes([number]) * 250_000
        clients = itertools.cycle([*regions.clients[number % 3 :], *regions.clients[: number % 3]])
        location = upload_path(next(clients).post("/v2/team/blobs/blobs/uploads/").raise_for_status())
        for start in range(0, len(content), 100_000):
            patched = next(clients).patch(location, content=content[start : start + 100_000])
            assert patched.status_code == 202, patched.text
            location = upload_path(patched)
        digest = digest_of(content)
        put = next(clients).put(location, params={"digest": digest})
        assert put.status_code == 201, put.text
        for client in regions.clients:
            assert client.get(f"/v2/team/blobs/blobs/{digest}").content == content


def test_blob_deletion_is_immediately_visible_in_other_regions(regions: IsolatedRegions) -> None:
    for number in range(20):
        content = f"blob {number}".encode()
        digest, at, elsewhere = digest_of(content), number % 3, (number + 1 + number % 2) % 3
        location = upload_path(regions.clients[at].post("/v2/gone/blobs/uploads/"))
        assert regions.clients[at].put(location, params={"digest": digest}, content=content).status_code == 201
        path = f"/v2/gone/blobs/{digest}"
        assert regions.clients[elsewhere].head(path).status_code == 200
        assert regions.clients[at].delete(path).status_code == 202
        assert regions.clients[elsewhere].head(path).status_code == 404
        assert regions.clients[elsewhere].get(path).status_code == 404


def test_listings_and_referrers_are_never_stale(regions: IsolatedRegions) -> None:
    subject = regions.push(EU, b"subject", repository="lists")
    for number in range(10):
        regions.push(number % 3, b"tagged", f"t{number}", repository="lists")
        for region in (EU, US, AP):
            tags = regions.clients[region].get("/v2/lists/tags/list").json()["tags"]
            assert f"t{number}" in tags
        regions.push(number % 3, b"first", repository=f"list-{number}")
        for region in (EU, US, AP):
            assert f"list-{number}" in regions.clients[region].get("/v2/_catalog").json()["repositories"]
        index = build_index([], annotations={"n": str(number)}, subject=descriptor(subject, 7, PLAIN_MEDIA_TYPE))
        headers = {"content-type": "application/vnd.oci.image.index.v1+json"}
        put = regions.clients[number % 3].put(f"/v2/lists/manifests/{digest_of(index)}", content=index, headers=headers)
        assert put.status_code == 201, put.text
        for region in (EU, US, AP):
            found = regions.clients[region].get(f"/v2/lists/referrers/{subject}").json()["manifests"]
            assert digest_of(index) in {each["digest"] for each in found}


def test_emptied_repository_leaves_the_catalog_until_a_push_or_a_rollback(regions: IsolatedRegions) -> None:
    def listed() -> set[bool]:
        catalogs = [regions.clients[region].get("/v2/_catalog").json() for region in (EU, US, AP)]
        return {"emptied" in catalog["repositories"] for catalog in catalogs}

    for region in (EU, US, AP):
        digest = regions.push(region, b"only manifest", repository="emptied")
        assert listed() == {True}
        regions.clients[(region + 1) % 3].delete(f"/v2/emptied/manifests/{digest}").raise_for_status()
        assert listed() == {False}
    regions.clients[US].post("/api/v1/rollbacks", json={"repositories": "emptied", "tags": "v1"}).raise_for_status()
    assert listed() == {True}


def test_concurrent_conditional_puts_have_one_winner(regions: IsolatedRegions) -> None:
    for number in range(10):
        contents = [f"{number} by {region}".encode() for region in (EU, US, AP)]
        with concurrent.futures.ThreadPoolExecutor(3) as pool:
            statuses = list(
                pool.map(
                    lambda region: (
                        regions.put(
                            region,
                            contents[region],  # noqa: B023 - all calls finish within this iteration
                            f"race-{number}",  # noqa: B023
                            **{"if-none-match": "*"},
                        ).status_code
                    ),
                    (EU, US, AP),
                )
            )
        assert sorted(statuses) == [201, 412, 412]
        for region in (EU, US, AP):
            assert regions.get(region, f"race-{number}") == contents[statuses.index(201)]


def wait_for_more_pushes(acknowledged: dict[str, bytes]) -> None:
    count = len(acknowledged) + 20
    eventually(lambda: len(acknowledged) > count)


def test_leader_failover_loses_no_acknowledged_write(regions: IsolatedRegions) -> None:
    """Pushes continue during the kills, and every acknowledged push can then be read in every region."""
    acknowledged: dict[str, bytes] = {}
    stopping = threading.Event()

    def push_loop(region: int) -> None:
        number = 0
        while not stopping.is_set():
            tag, content = f"r{region}-{number}", f"{region} {number}".encode()
            response = regions.put(region, content, tag, "kill")
            assert response.status_code in {201, *UNKNOWN_OUTCOME}, response.text
            if response.status_code == 201:
                acknowledged[tag] = content
            number += 1

    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        pushing = [pool.submit(push_loop, region) for region in (EU, US, AP)]
        try:
            for _ in range(2):
                wait_for_more_pushes(acknowledged)
                # A busy metadata server may not report its pid.
                metadata = eventually(lambda: regions.status(regions.leader())["metadata_pid"])
                os.kill(int(metadata), signal.SIGKILL)
                wait_for_more_pushes(acknowledged)
        finally:
            stopping.set()
        for each in pushing:
            each.result()
    wait_until_ready(*regions.nodes)
    for region in (EU, US, AP):
        for tag, content in acknowledged.items():
            assert regions.get(region, tag, "kill") == content


@pytest.mark.slow
def test_two_regions_keep_serving_without_the_third(regions: IsolatedRegions) -> None:
    leader = regions.leader()
    regions.nodes[leader].kill()
    first, second = sorted({EU, US, AP} - {leader})
    contents = [f"without {number}".encode() for number in range(10)]
    eventually(lambda: regions.put(first, b"again", "again", "two").status_code == 201)
    for content in contents:
        regions.push(first, content, repository="two")
        assert regions.get(second, repository="two") == content
    regions.start(leader)
    assert regions.get(leader, repository="two") == contents[-1]


@pytest.mark.slow
def test_region_behind_the_compacted_log_catches_up_by_snapshot(regions: IsolatedRegions) -> None:
    """The gateways open the old state when they start, so they must switch to the installed snapshot."""
    lagging = next(region for region in (AP, US) if region != regions.leader())
    regions.nodes[lagging].kill()
    for number in range(150):
        regions.push(EU, b"%d " % number * 500, "newest", repository="away")
        regions.push(EU, b"%d " % number * 500, f"tag-{number}", repository="away")
    regions.start(lagging)
    regions.nodes[lagging].wait_for("snapshot_installed")  # The region reports ready just before it logs this.
    assert regions.get(lagging, "newest", "away") == b"149 " * 500
    assert len(regions.clients[lagging].get("/v2/away/tags/list").json()["tags"]) == 151
    regions.push(lagging, b"on", "newest", repository="away")
    assert regions.get(EU, "newest", "away") == b"on"


@pytest.mark.slow
def test_stopping_leader_transfers_leadership(regions: IsolatedRegions) -> None:
    leader, term = regions.leader(), regions.status(EU)["term"]
    regions.push(leader, b"before", repository="drain")
    node = regions.nodes[leader]
    earlier = len(node.events("leader_stepped_down"))
    assert node.stop() == 0
    assert node.events("leader_stepped_down")[earlier]["transferred"] is True
    other = min({EU, US, AP} - {leader})
    assert regions.get(other, repository="drain") == b"before"
    assert int(str(regions.status(other)["term"])) == int(str(term)) + 1
    regions.start(leader)


@pytest.mark.raft_only
def test_region_without_quorum_marks_reads_stale_and_recovers(regions: IsolatedRegions) -> None:
    regions.push(EU, b"before", repository="one")
    blob = b"layer"
    location = upload_path(regions.clients[EU].post("/v2/one/blobs/uploads/"))
    digest = digest_of(blob)
    assert regions.clients[EU].put(location, params={"digest": digest}, content=blob).status_code == 201
    for region in (US, AP):
        regions.nodes[region].kill()
    eventually(lambda: "meridian-stale" in regions.clients[EU].get("/v2/one/manifests/v1").headers)
    for path in ("/v2/one/manifests/v1", "/v2/one/tags/list", "/v2/_catalog"):
        response = regions.clients[EU].get(path, headers={"meridian-consistency": "linearizable"})
        assert (response.status_code, response.json()["errors"][0]["code"]) == (503, "UNAVAILABLE")
        assert int(response.headers["retry-after"]) > 0
        response = regions.clients[EU].get(path)
        assert (response.status_code, int(response.headers["meridian-stale"]) > 0) == (200, True)
    assert regions.put(EU, b"lost", repository="one").status_code == 503
    assert regions.clients[EU].get(f"/v2/one/blobs/{digest}").content == blob
    eventually(lambda: regions.nodes[EU].admin("/readyz").status_code != 200)
    assert regions.nodes[EU].is_running
    regions.start(US, AP)
    wait_until_ready(regions.nodes[EU])
    found = {regions.get(region, repository="one") for region in (EU, US, AP)}
    assert len(found) == 1
    assert found <= {b"before", b"lost"}
