"""The pull-through cache of one node with two gateways, in front of real distribution."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest
from msgspec.structs import replace

from chaos.harness.images import IMAGE_INDEX, build_index, digest_of
from chaos.harness.node import NodeProcess
from consensus.system import clock
from node.features.external.upstreams.jobs import call_jobs
from node.features.external.upstreams.messages import JobRequest
from node.runtime.ipc import IpcClient
from node.runtime.launch import UPSTREAM_SOCKET
from tests.support.cli import succeeds
from tests.support.content import MIB
from tests.support.distribution.origin import STORED_ONLY, Origin, get_manifest, is_stored, message_of, new_image, pull
from tests.support.distribution.proxy import Fault
from tests.support.nodes import blobs_at
from tests.support.oci_client import read_at_least
from tests.support.security.images import Pushable
from tests.support.security.remote import apply_resource, push
from tests.support.waiting import eventually


def multi_platform(**images: Pushable) -> Pushable:
    entries = [each.descriptor | {"platform": {"os": "linux", "architecture": name}} for name, each in images.items()]
    return Pushable(build_index(entries), IMAGE_INDEX, children=tuple(images.values()))


def first_error(client: httpx.Client, path: str) -> httpx.Response:
    """Repeat a request until it returns an error. On a slow machine, a response starts before its download fails."""

    def attempt() -> httpx.Response | None:
        try:
            found = client.get(path)
        except httpx.RemoteProtocolError:
            return None
        assert found.is_error, "a wrong blob was served completely"
        return found if found.is_error else None

    response: httpx.Response = eventually(attempt)
    return response


def test_first_pull_stores_the_image_and_later_pulls_stay_local(
    node: NodeProcess, client: httpx.Client, origin: Origin
) -> None:
    origin.apply(node)
    image = origin.publish("v1")
    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(lambda _: pull(client, origin.cached, "v1"), range(8))) == {image.digest}
    eventually(lambda: is_stored(client, origin.cached, "v1"))
    assert (origin.proxy.count("GET", "/manifests/"), origin.proxy.count("GET", "/blobs/")) == (1, 2)
    requests = len(origin.proxy.requests)
    assert all(get_manifest(client, origin.cached, "v1").content == image.manifest for _ in range(10))
    assert len(origin.proxy.requests) == requests
    assert get_manifest(client, origin.cached, "absent").status_code == 404
    assert client.get(f"/v2/{origin.cached}/blobs/{digest_of(b'absent')}").status_code == 404


def test_tag_is_revalidated_with_head_after_its_ttl(node: NodeProcess, client: httpx.Client, origin: Origin) -> None:
    origin.apply(node, tag_ttl="0.3s")
    first = origin.publish("latest")
    eventually(lambda: pull(client, origin.cached, "latest") and origin.proxy.count("HEAD", "/manifests/latest"))
    assert origin.proxy.count("GET", "/manifests/") == 1
    second = origin.publish("latest")
    eventually(lambda: pull(client, origin.cached, "latest") == second.digest)
    origin.client.delete(f"/v2/{origin.name}/manifests/{second.digest}").raise_for_status()
    eventually(
        lambda: (
            pull(client, origin.cached, "latest")
            and origin.proxy.requests.count(("HEAD", f"/v2/{origin.name}/manifests/latest", 404))
        )
    )
    assert pull(client, origin.cached, "latest") == second.digest  # The upstream cannot take an image away.
    assert pull(client, origin.cached, first.digest) == first.digest


@pytest.mark.parametrize(
    ("fault", "status", "reason"),
    [
        ("down", 503, "is unavailable"),
        ("hang", 503, "did not respond within 0.5 s"),
        ("429", 429, "returned 429 Too Many Requests, and gets no requests for another"),
        ("401", 403, "returned 401 Unauthorized"),
        ("500", 503, "returned 500"),
        ("corrupt", 503, "invalid manifest"),
    ],
)
def test_failing_upstream_leaves_cached_images_pullable(  # noqa: PLR0917
    node: NodeProcess, client: httpx.Client, origin: Origin, fault: Fault, status: int, reason: str
) -> None:
    origin.apply(node, tag_ttl="0s", timeout="0.5s" if fault == "hang" else "30s")
    cached, uncached = origin.cache(client, "cached"), origin.publish("uncached")
    origin.publish("cached")
    origin.proxy.fault = fault
    origin.proxy.retry_after = "600"  # A pause that no request waits for.
    assert pull(client, origin.cached, "cached") == cached.digest
    listed = client.get(f"/v2/{origin.cached}/tags/list")
    assert listed.json()["tags"] == ["cached"]
    assert "meridian-incomplete" in listed.headers
    response = get_manifest(client, origin.cached, "uncached")
    assert (response.status_code, reason in message_of(response)) == (status, True), response.text
    assert f"upstream {origin.name}" in message_of(response)
    assert status != 429 or 500 < int(response.headers["retry-after"]) <= 600
    assert not is_stored(client, origin.cached, "uncached")
    origin.proxy.fault = ""
    if fault == "429":  # An edit ends the pause.
        origin.apply(node, tag_ttl="0s", timeout="31s")
    if fault == "hang":  # On a slow machine, a healthy upstream can also exceed the short timeout.
        origin.cache(client, "uncached", uncached)
    assert pull(client, origin.cached, "uncached") == uncached.digest


def test_hanging_upstream_delays_a_cached_tag_only_briefly(
    node: NodeProcess, client: httpx.Client, origin: Origin
) -> None:
    origin.apply(node, tag_ttl="0s", timeout="1m")
    image = origin.publish("v1")
    eventually(lambda: pull(client, origin.cached, "v1") and is_stored(client, origin.cached, "v1"))
    origin.proxy.fault, started_at = "hang", clock.monotonic()
    assert pull(client, origin.cached, "v1") == image.digest
    assert clock.monotonic() - started_at < 20


def test_wrong_layer_is_neither_served_nor_stored(node: NodeProcess, client: httpx.Client, origin: Origin) -> None:
    origin.apply(node)
    image, before = origin.publish("v1"), blobs_at(node)
    origin.proxy.fault, origin.proxy.only = "corrupt", "/blobs/"
    assert get_manifest(client, origin.cached, "v1").content == image.manifest
    for path in (f"blobs/{digest_of(image.blobs[1])}", f"blobs/{digest_of(image.blobs[0])}"):
        assert "sent wrong bytes" in message_of(first_error(client, f"/v2/{origin.cached}/{path}"))
    assert (blobs_at(node), is_stored(client, origin.cached, "v1")) == (before, False)
    origin.proxy.fault = ""
    assert pull(client, origin.cached, "v1") == image.digest


@pytest.fixture
def paused_layer(node: NodeProcess, client: httpx.Client, origin: Origin) -> Iterator[tuple[bytes, httpx.Response]]:
    """A layer of which the upstream has sent half, and a response that is streaming it."""
    origin.apply(node, timeout="1m")  # A pause that exceeded it would cause a second request.
    layer = origin.publish("v1", new_image(6 * MIB)).blobs[1]
    origin.proxy.fault, origin.proxy.only = "pause", digest_of(layer)
    assert get_manifest(client, origin.cached, "v1").status_code == 200
    with client.stream("GET", f"/v2/{origin.cached}/blobs/{digest_of(layer)}") as response:
        yield layer, response


def test_layer_is_streamed_while_it_arrives(
    client: httpx.Client, origin: Origin, paused_layer: tuple[bytes, httpx.Response]
) -> None:
    layer, response = paused_layer
    start = read_at_least(chunks := response.iter_raw(), MIB)
    assert not is_stored(client, origin.cached, "v1")
    origin.proxy.resume.set()
    assert start + b"".join(chunks) == layer
    eventually(lambda: is_stored(client, origin.cached, "v1"))
    assert origin.proxy.count("GET", digest_of(layer)) == 1


def test_response_with_wrong_bytes_never_completes(
    node: NodeProcess, origin: Origin, paused_layer: tuple[bytes, httpx.Response]
) -> None:
    layer, response = paused_layer
    read_at_least(chunks := response.iter_raw(), MIB)
    origin.proxy.fault = "corrupt"
    origin.proxy.resume.set()
    with pytest.raises(httpx.RemoteProtocolError):
        b"".join(chunks)
    assert digest_of(layer) not in blobs_at(node)


async def test_result_of_a_download_outlasts_a_repetition_of_its_job(node: NodeProcess, origin: Origin) -> None:
    origin.apply(node)
    layer = origin.publish("v1").blobs[1]
    new_job = JobRequest(type="blob", upstream=origin.name, repository=origin.cached, reference=digest_of(layer))
    jobs = IpcClient(node.runtime_dir / UPSTREAM_SOCKET)

    async def finish(job_id: str) -> str:
        reply = await call_jobs(jobs, replace(new_job, job=job_id))
        assert not reply.failure
        return reply.job if reply.is_done else await finish(reply.job)

    try:
        download = await finish("")
        assert await finish("") != download
        assert await finish(download) == download
    finally:
        await jobs.close()


def test_broken_download_is_resumed(node: NodeProcess, client: httpx.Client, origin: Origin) -> None:
    origin.apply(node)
    image = origin.publish("v1", new_image(MIB))
    origin.proxy.fault, origin.proxy.only = "break", digest_of(image.blobs[1])
    assert pull(client, origin.cached, "v1") == image.digest
    assert [status for _, path, status in origin.proxy.requests if origin.proxy.only in path] == [200, 206]


def test_index_keeps_its_bytes_and_moves_with_its_cached_platforms(
    node: NodeProcess, client: httpx.Client, origin: Origin
) -> None:
    origin.apply(node, tag_ttl="0s")
    old = origin.publish("latest", multi_platform(amd64=new_image(), arm64=new_image()))
    assert get_manifest(client, origin.cached, "latest").content == old.manifest
    pull(client, origin.cached, old.children[1].digest)
    eventually(lambda: all(is_stored(client, origin.cached, each) for each in ("latest", old.children[1].digest)))
    new = origin.publish("latest", multi_platform(amd64=new_image(), arm64=new_image()))
    assert get_manifest(client, origin.cached, "latest").content == new.manifest
    assert get_manifest(client, origin.cached, "latest", **STORED_ONLY).content == old.manifest
    pull(client, origin.cached, new.children[1].digest)
    eventually(lambda: get_manifest(client, origin.cached, "latest", **STORED_ONLY).content == new.manifest)
    assert [is_stored(client, origin.cached, each.digest) for each in new.children] == [False, True]


def test_shared_layer_is_downloaded_once_but_a_digest_gives_no_access(
    node: NodeProcess, client: httpx.Client, origin: Origin
) -> None:
    origin.apply(node)
    image, private = origin.publish("v1"), new_image()
    origin.publish("v1", image, f"{origin.name}-copy")
    origin.publish("v1", repository=f"{origin.name}-other")
    push(client, "private/app", private, "v1")
    for suffix in ("", "-copy"):
        pull(client, origin.cached + suffix, "v1")
    assert origin.proxy.count("GET", "/blobs/") == 2
    for blob in (image.blobs[1], private.blobs[1]):
        assert client.get(f"/v2/{origin.cached}-other/blobs/{digest_of(blob)}").status_code == 404


def test_pushed_tag_wins_unless_the_upstream_may_overwrite(
    node: NodeProcess, client: httpx.Client, origin: Origin
) -> None:
    origin.apply(node, tag_ttl="0s")
    theirs, ours = origin.publish("v1"), new_image()
    origin.publish("v2")
    for tag in ("v1", "local"):
        push(client, origin.cached, ours, tag)
    assert pull(client, origin.cached, "v1") == ours.digest
    assert client.get(f"/v2/{origin.cached}/tags/list?n=2&last=local").json()["tags"] == ["v1", "v2"]
    origin.apply(node, tag_ttl="0s", overwrite_tags=True)
    assert (pull(client, origin.cached, "v1"), pull(client, origin.cached, "local")) == (theirs.digest, ours.digest)


def test_host_and_default_select_only_configured_upstreams(
    node: NodeProcess, client: httpx.Client, origin: Origin
) -> None:
    origin.apply(node, hosts=["registry.example.com"], repositories=[origin.name])
    image, path = origin.publish("v1"), f"/v2/{origin.name}/manifests/v1"
    assert [client.get(path, params=query).status_code for query in ({}, {"ns": "other.example.com"})] == [404, 404]
    assert not origin.proxy.requests
    for host in (origin.proxy.address, "registry.example.com") * 3:
        assert client.get(path, params={"ns": host}).content == image.manifest
    origin.apply(node, default=True, repositories=[origin.name])
    try:
        assert pull(client, origin.name, "v1") == image.digest
        assert client.head(f"/v2/{origin.name}/blobs/{digest_of(image.blobs[1])}").status_code == 404  # Before a push.
        assert client.get("/v2/excluded/manifests/v1").status_code == 404
        assert not [path for _, path, _ in origin.proxy.requests if "excluded" in path]
        push(client, origin.name, own := new_image(), "v2")
        assert get_manifest(client, origin.name, "v1").status_code == 404  # The name now belongs to this registry.
        push(client, origin.name, own, "v1")
        for _ in range(4):  # The later requests take the fast path.
            assert client.get(path, params={"ns": "registry.example.com"}).status_code == 404
            assert client.get(path, params={"ns": node.address}).content == own.manifest
            assert client.get(path, params={"ns": origin.proxy.address}).content == image.manifest
    finally:
        origin.apply(node)


def test_quota_refuses_the_first_pull(node: NodeProcess, client: httpx.Client, origin: Origin) -> None:
    origin.apply(node)
    origin.publish("v1", new_image(50_000))
    apply_resource(node, "Quota", origin.name, max_bytes=10_000)
    response = get_manifest(client, origin.cached, "v1")
    assert not origin.proxy.count("GET", "/blobs/")
    assert (response.status_code, "uota" in message_of(response)) == (403, True), response.text


def test_required_project_refuses_the_first_pull(node: NodeProcess, client: httpx.Client, origin: Origin) -> None:
    origin.apply(node)
    origin.publish("v1")
    node.change_settings(require_project=True)
    try:
        response = get_manifest(client, origin.cached, "v1")
    finally:
        node.change_settings(require_project=False)
    assert (response.status_code, "meridian project create" in message_of(response)) == (403, True), response.text


def test_private_addresses_are_refused_and_shown(node: NodeProcess, origin: Origin, tmp_path: Path) -> None:
    origin.apply(node)
    apply_resource(node, "Upstream", "metadata", url="http://169.254.169.254", prefix="metadata")
    output = succeeds(tmp_path, "get", "upstreams", "--json", MERIDIAN_SERVER=f"http://{node.address}")
    rows = {upstream["name"]: upstream["state"] for upstream in json.loads(output)}
    assert (rows[origin.name]["state"], rows["metadata"]["state"]) == ("ok", "failing")
    assert "outbound.allowed_networks" in rows["metadata"]["error"]


@pytest.mark.slow
def test_moved_tag_keeps_its_image_if_the_new_layers_hang(
    node: NodeProcess, client: httpx.Client, origin: Origin
) -> None:
    origin.apply(node, tag_ttl="0s", timeout="2s")
    old = origin.cache(client, "v1")
    origin.publish("v1")
    origin.proxy.fault, origin.proxy.only = "hang", "/blobs/"
    assert pull(client, origin.cached, "v1") == old.digest


def test_immutable_tag_does_not_follow_even_early(node: NodeProcess, client: httpx.Client, origin: Origin) -> None:
    origin.apply(node, tag_ttl="0s")
    old = origin.cache(client, "v1")
    apply_resource(node, "TagRule", origin.name, repositories=[origin.cached], immutable=["*"])
    origin.publish("v1")
    assert (pull(client, origin.cached, "v1"), origin.proxy.count("GET", "/blobs/")) == (old.digest, 2)


@pytest.mark.slow
def test_image_is_stored_when_a_client_retries_the_layer_that_failed(
    node: NodeProcess, client: httpx.Client, origin: Origin
) -> None:
    origin.apply(node)
    layer = origin.publish("v1").blobs[1]
    origin.proxy.fault, origin.proxy.only = "corrupt", digest_of(layer)
    assert get_manifest(client, origin.cached, "v1").status_code == 200
    first_error(client, f"/v2/{origin.cached}/blobs/{digest_of(layer)}")
    origin.proxy.fault = ""
    assert client.get(f"/v2/{origin.cached}/blobs/{digest_of(layer)}").content == layer
    eventually(lambda: is_stored(client, origin.cached, "v1"))


@pytest.mark.slow
def test_edit_of_the_upstream_does_not_interrupt_a_download(
    node: NodeProcess, client: httpx.Client, origin: Origin, paused_layer: tuple[bytes, httpx.Response]
) -> None:
    layer, response = paused_layer
    origin.apply(node, tag_ttl="1s")
    with client.stream("GET", f"/v2/{origin.cached}/blobs/{digest_of(layer)}") as second:
        origin.proxy.resume.set()
        assert response.read() == second.read() == layer
    assert origin.proxy.count("GET", digest_of(layer)) == 1


def test_checks_before_a_push_do_not_depend_on_the_upstream(
    node: NodeProcess, client: httpx.Client, origin: Origin
) -> None:
    origin.apply(node)
    origin.proxy.fault = "401"
    for kind in ("manifests", "blobs"):
        assert client.head(f"/v2/{origin.cached}/{kind}/{digest_of(b'new')}").status_code == 404


def test_namespace_may_have_the_name_of_the_prefix(node: NodeProcess, client: httpx.Client, origin: Origin) -> None:
    origin.apply(node)
    nested, _ = origin.publish("v1", repository=origin.cached), origin.publish("v1")
    for name in (origin.cached, f"{origin.name}/{origin.cached}"):  # Without and with containerd's override_path.
        assert client.get(f"/v2/{name}/manifests/v1", params={"ns": origin.proxy.address}).content == nested.manifest


def test_name_of_one_part_is_pulled_with_override_path(node: NodeProcess, client: httpx.Client, origin: Origin) -> None:
    origin.apply(node)
    image, mirrored = origin.publish("v1"), {"ns": origin.proxy.address}
    assert client.get(f"/v2/{origin.cached}/manifests/v1", params=mirrored).content == image.manifest
    for blob in image.blobs:
        assert client.get(f"/v2/{origin.cached}/blobs/{digest_of(blob)}", params=mirrored).content == blob


def test_tag_of_a_partly_cached_index_can_be_rolled_back(
    node: NodeProcess, client: httpx.Client, origin: Origin
) -> None:
    origin.apply(node, tag_ttl="0s")
    old = origin.cache(client, "v1", multi_platform(amd64=new_image()))
    origin.cache(client, "v1", multi_platform(amd64=new_image()))
    node.api("/rollbacks", {"repositories": origin.cached, "tags": "v1"}).raise_for_status()
    assert get_manifest(client, origin.cached, "v1").content == old.manifest
