"""Three real regions have the same events, and a consumer can follow them from one region to the next."""

from __future__ import annotations

import hashlib
import itertools
import json
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from random import Random
from typing import Any

import httpx
import pytest

from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from consensus.state.read.view import StateReader
from node.features.content.history.rollback import MAX_MOVES
from tests.support.oci_client import retry_on_503
from tests.support.regions import AP, EU, US, IsolatedRegions, isolated_regions
from tests.support.registries import PLAIN_MEDIA_TYPE
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

Event = dict[str, Any]

EVENTS = "/api/v1/events"
STREAM = {"accept": "text/event-stream"}
REGIONS = ("eu", "us", "ap")
REPOSITORIES, TAGS = ("load/a", "load/b"), ("v1", "v2", "v3", "v4")
TEXT_FIELDS = (
    "type",
    "actor",
    "address",
    "region",
    "repository",
    "tag",
    "digest",
    "previous",
    "resource",
    "detail",
    "other_repository",
)
OPERATIONS = ("push", "delete tag", "delete manifest", "rollback")
RETRY_SECONDS = 0.05  # The pause before a client tries another region.


@pytest.fixture(scope="module")
def regions(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IsolatedRegions]:
    with isolated_regions(tmp_path_factory.mktemp("events")) as running:
        yield running


class Workload:
    """Clients that change the same few tags through all regions, and a consumer of the event stream.

    `acknowledged` counts the events that successful responses imply, by `change_of`.
    """

    def __init__(self, regions: IsolatedRegions) -> None:
        self.regions = regions
        self.acknowledged = Counter[tuple[str, ...]]()
        self.operations = Counter[str]()
        self.consumed: list[Event] = []
        self.resumptions: set[tuple[int, bool]] = set()
        self.stop_writing, self.stop_consuming = threading.Event(), threading.Event()
        self._lock = threading.Lock()

    def write(self, seed: int) -> None:
        """Make random changes until stopped."""
        rng = Random(seed)
        while not self.stop_writing.is_set():
            region, (operation,) = rng.randrange(3), rng.choices(OPERATIONS, (3, 1, 1, 2))
            try:
                changes = self._change(operation, region, rng.choice(REPOSITORIES), rng.choice(TAGS), rng)
            except httpx.TransportError:
                self.stop_writing.wait(RETRY_SECONDS)
                continue
            with self._lock:
                self.acknowledged.update((REGIONS[region], *change) for change in changes)
                self.operations[operation] += bool(changes)

    def wait_for_progress(self) -> None:
        """Wait until each kind of operation has succeeded a few more times, and the consumer has advanced."""
        before, consumed = {name: self.operations[name] for name in OPERATIONS}, len(self.consumed)
        eventually(lambda: all(self.operations[name] >= before[name] + 5 for name in OPERATIONS))
        eventually(lambda: len(self.consumed) > consumed)

    def consume(self) -> None:
        """Follow the events until stopped. Change the region and the way of resuming after every few events."""
        cursor, rng = "0", Random(0)
        for region, by_header in zip(itertools.cycle((EU, US, AP)), itertools.cycle((False, True))):
            if self.stop_consuming.is_set():
                return
            # A browser reconnects with its original URL, so the header must take precedence.
            after, headers = ("0", STREAM | {"last-event-id": cursor}) if by_header else (cursor, STREAM)
            stream = self.regions.clients[region].stream("GET", EVENTS, params={"after": after}, headers=headers)
            with suppress(httpx.TransportError), stream as response:
                assert response.status_code in (200, 503), response.read()
                for cursor, event in itertools.islice(messages(response), rng.randint(1, 12)):
                    if event:
                        assert event["cursor"] == cursor
                        self.consumed.append(event)
                        self.resumptions.add((region, by_header))
                    elif self.stop_writing.is_set():
                        break

    def _change(self, operation: str, region: int, repository: str, tag: str, rng: Random) -> list[tuple[str, ...]]:
        client, path = self.regions.clients[region], f"/v2/{repository}/manifests"
        if operation == "push":
            content = rng.randbytes(16)
            if succeeded(self.regions.put(region, content, tag, repository)):
                digest = digest_of(content)
                return [("manifest.pushed", repository, "", digest, ""), ("tag.set", repository, tag, digest, "")]
        elif operation == "delete tag":
            if succeeded(client.delete(f"{path}/{tag}"), 404):
                return [("tag.deleted", repository, tag, "", "")]
        elif operation == "delete manifest":
            digest = client.head(f"{path}/{tag}").headers.get("docker-content-digest", "")
            if digest and succeeded(client.delete(f"{path}/{digest}"), 404):
                return [("manifest.deleted", repository, "", digest, "")]
        else:
            recently = (datetime.now(UTC) - timedelta(seconds=0.3)).isoformat()
            body = {"repositories": repository, "tags": tag}
            body = body if rng.random() < 0.7 else {"repositories": "load/*", "tags": "*", "at": recently}
            if succeeded(response := client.post("/api/v1/rollbacks", json=body), 404, 409):
                return [rollback_change(each) for each in response.json()["changes"]]
        return []


def succeeded(response: httpx.Response, *expected_errors: int) -> bool:
    assert response.is_success or response.status_code in (*expected_errors, 503, 504), response.text
    return response.is_success


def rollback_change(change: dict[str, Any]) -> tuple[str, ...]:
    event_type = "tag.set" if change["target"] else "tag.deleted"
    return event_type, change["repository"], change["tag"], change["target"] or "", "rollback"


def change_of(event: Event) -> tuple[str, ...]:
    """Return the fields of an event that the client which caused it knows."""
    digest = "" if event["type"] == "tag.deleted" else event["digest"]
    return event["region"], event["type"], event["repository"], event["tag"], digest, event["detail"]


def messages(response: httpx.Response) -> Iterator[tuple[str, Event | None]]:
    """Yield the id and the data of each complete server-sent event. A heartbeat has no data."""
    fields: dict[str, str] = {}
    for line in response.iter_lines():
        if line:
            name, _, fields[name] = line.partition(": ")
        else:
            yield fields["id"], json.loads(fields.get("data", "null"))
            fields = {}


def get(client: httpx.Client, path: str, **params: str | int) -> httpx.Response:
    """Send a linearizable GET request, which must succeed."""
    headers = {"meridian-consistency": "linearizable"}
    return retry_on_503(lambda: client.get(path, params=params, headers=headers)).raise_for_status()


def list_events(client: httpx.Client, after: str = "") -> list[Event]:
    page = get(client, EVENTS, after=after, limit=200).json()
    return [*page["items"], *(list_events(client, page["next"]) if page["next"] else ())]


def has_reported_all_tags(node: NodeProcess) -> bool:
    """Return whether the node has applied the `image.replicated` event of every region for every tag."""
    with closing(StateReader(node.data_dir / "state")) as reader:
        rows = reader.read_blocking(lambda txn: txn.query("SELECT replicated FROM tags"))
    return all(sorted(regions.split()) == sorted(REGIONS) for (regions,) in rows)


def current_tags(client: httpx.Client) -> dict[tuple[str, str], str]:
    return {
        (repository, tag): digest_of(get(client, f"/v2/{repository}/manifests/{tag}").content)
        for repository in get(client, "/v2/_catalog").json()["repositories"]
        for tag in get(client, f"/v2/{repository}/tags/list").json()["tags"]
    }


def replay(events: list[Event]) -> dict[tuple[str, str], str]:
    tags: dict[tuple[str, str], str] = {}
    for event in events:
        if event["type"] in ("tag.set", "tag.deleted"):
            assert tags.pop((event["repository"], event["tag"]), "") == event["previous"], event
        if event["type"] == "tag.set":
            tags[event["repository"], event["tag"]] = event["digest"]
    return tags


def assert_chained(events: list[Event]) -> None:
    previous = bytes(32)
    for cursor, event in enumerate(events, 1):
        time_ms = round(1000 * datetime.fromisoformat(event["time"]).timestamp())
        changes = json.dumps(event["changes"], sort_keys=True, separators=(",", ":")) if event["changes"] else ""
        fields = (cursor, event["index"], time_ms, *(event[name] for name in TEXT_FIELDS), changes)
        previous = hashlib.sha256(previous + "\n".join(map(str, fields)).encode()).digest()
        assert (event["cursor"], event["hash"]) == (str(cursor), previous.hex())


def test_regions_and_a_reconnecting_consumer_see_the_same_events_despite_leader_kills(regions: IsolatedRegions) -> None:
    workload = Workload(regions)
    with ThreadPoolExecutor(5) as pool:
        consumer, writers = pool.submit(workload.consume), [pool.submit(workload.write, seed) for seed in range(4)]
        try:
            for _ in range(2):
                workload.wait_for_progress()
                leader = regions.leader()
                regions.nodes[leader].kill()
                workload.wait_for_progress()
                regions.start(leader)
            workload.wait_for_progress()
            workload.stop_writing.set()
            for writer in writers:
                writer.result()
            for region in (EU, US, AP):  # These follow any write whose outcome the clients did not learn.
                retry_on_503(partial(regions.put, region, b"last")).raise_for_status()
            eventually(lambda: all(map(has_reported_all_tags, regions.nodes)))
            events = list_events(regions.clients[EU])
            eventually(lambda: consumer.done() or len(workload.consumed) >= len(events))
        finally:
            workload.stop_writing.set()
            workload.stop_consuming.set()
            for future in (*writers, consumer):
                future.result()
    assert workload.consumed == events
    assert len(workload.resumptions) == 6
    for client in regions.clients:
        assert list_events(client) == events
        assert current_tags(client) == replay(events)
    assert_chained(events)
    assert not workload.acknowledged - Counter(map(change_of, events))
    assert [each["time"] for each in events] == sorted(each["time"] for each in events)


def test_events_name_the_actor_address_and_region(regions: IsolatedRegions) -> None:
    cursor = get(regions.clients[EU], EVENTS, after="latest").json()["cursor"]
    for region in (EU, US, AP):
        regions.push(region, b"from %d" % region, repository="origin")
    regions.nodes[US].api("/rollbacks", {"repositories": "origin", "tags": "v1"}).raise_for_status()
    events = [each for each in list_events(regions.clients[AP], cursor) if each["type"] == "tag.set"]
    assert [(each["actor"], each["address"], each["region"]) for each in events] == [
        *(("anonymous", "127.0.0.1", region) for region in REGIONS),
        ("system:socket", "", "us"),
    ]


def test_rollback_near_the_size_limit_reaches_every_region_as_one_entry(regions: IsolatedRegions) -> None:
    names = [f"{number:0128}" for number in range(MAX_MOVES)]
    client = regions.clients[EU]
    digest = regions.push(EU, b"bulk", repository="bulk")
    for start in range(0, len(names), 50):
        path, headers = f"/v2/bulk/manifests/{digest}", {"content-type": PLAIN_MEDIA_TYPE}
        put = partial(client.put, path, params={"tag": names[start : start + 50]}, content=b"bulk", headers=headers)
        retry_on_503(put).raise_for_status()
    follower = regions.clients[(regions.leader() + 1) % 3]
    body = {"repositories": "bulk", "tags": "0*", "at": "2020-01-01T00:00:00Z"}
    cursor = get(client, EVENTS, after="latest").json()["cursor"]
    assert len(follower.post("/api/v1/rollbacks", json=body).raise_for_status().json()["changes"]) == len(names)
    for client in regions.clients:
        assert get(client, "/v2/bulk/tags/list").json()["tags"] == ["v1"]
    changes = [each for each in list_events(client, cursor) if each["type"] != "image.replicated"]
    assert [*Counter(each["index"] for each in changes).values()] == [len(names)]


def test_open_stream_does_not_delay_a_graceful_stop(regions: IsolatedRegions) -> None:
    node = regions.nodes[AP]
    with regions.clients[AP].stream("GET", EVENTS, params={"after": "latest"}, headers=STREAM) as response:
        stream = messages(response.raise_for_status())
        next(stream)
        digest = regions.push(EU, b"live", repository="stop")
        assert next(event for _, event in stream if event and event["type"] != "image.replicated")["digest"] == digest
        assert node.stop() == 0
        list(stream)  # This raises an error if the connection was cut before the end of the response.
    assert [each["clean"] for each in node.events("gateway_stopped")] == [True, True]
    regions.start(AP)


@pytest.mark.raft_only
def test_region_without_a_quorum_ends_streams_and_serves_stale_pages(regions: IsolatedRegions) -> None:
    client = regions.clients[EU]
    regions.push(EU, b"before", repository="quorum")
    eventually(lambda: all(map(has_reported_all_tags, regions.nodes)))
    page = get(client, EVENTS, limit=5).json()
    with client.stream("GET", EVENTS, params={"after": "latest"}, headers=STREAM) as response:
        stream = messages(response.raise_for_status())
        cursor, _ = next(stream)
        regions.cluster.kill(["us-1", "ap-1"])
        assert len(list(itertools.islice(stream, 10))) < 10
    with client.stream("GET", EVENTS, headers=STREAM | {"last-event-id": cursor}) as response:
        assert (response.status_code, "retry-after" in response.headers) == (503, True)
    stale = client.get(EVENTS, params={"limit": 5})
    assert (stale.json(), int(stale.headers["meridian-stale"]) > 0) == (page, True)
    # The other regions could have issued this cursor, so only a region with a quorum may reject it.
    ahead = {"after": int(cursor) + 1}
    assert client.get(EVENTS, params=ahead).status_code == 503
    regions.start(US, AP)
    assert retry_on_503(lambda: client.get(EVENTS, params=ahead)).status_code == 400
