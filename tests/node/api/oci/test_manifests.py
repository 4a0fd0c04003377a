"""Tests for pushing, pulling and deleting manifests through the OCI API."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, descriptor_of, digest_of
from node.api.oci.context import MAX_BUFFERED_BYTES, MAX_CLIENT_BYTES, ManifestBuffer
from node.errors import NodeBusy
from node.http.errors import ClientLimitExceeded
from tests.support.gateway.node import (
    DOCKER,
    InProcessNode,
    descriptor_for_digest,
    error_code,
    image,
    in_process_node,
    index,
)

UNKNOWN = "sha256:" + "0" * 64


async def test_pushed_manifest_is_served_by_tag_and_digest(node: InProcessNode) -> None:
    layer = await node.push_blob("team/app", b"layer")
    await node.push_blob("team/app", b"{}")
    content = image(layer)
    digest = digest_of(content)
    pushed = await node.push_manifest("team/app", "v1", content)
    assert pushed.status_code == 201
    assert pushed.headers["location"] == f"/v2/team/app/manifests/{digest}"
    assert pushed.headers["docker-content-digest"] == digest
    assert pushed.headers["etag"] == f'"{digest}"'
    assert "oci-subject" not in pushed.headers
    for reference in ("v1", digest):
        response = await node.client.get(f"/v2/team/app/manifests/{reference}")
        assert (response.status_code, response.content) == (200, content)
        assert response.headers["content-type"] == IMAGE_MANIFEST
        assert response.headers["docker-content-digest"] == digest
        assert response.headers["etag"] == f'"{digest}"'
        assert ("immutable" in response.headers.get("cache-control", "")) == (reference == digest)
        head = await node.client.head(f"/v2/team/app/manifests/{reference}")
        assert (head.status_code, head.content) == (200, b"")
        assert head.headers["content-length"] == str(len(content))
        assert {**head.headers, "x-request-id": ""} == {**response.headers, "x-request-id": ""}


async def test_manifest_bytes_are_preserved_exactly(node: InProcessNode) -> None:
    await node.push_blob("a", b"{}")
    content = image() + b" \n\t "
    assert (await node.push_manifest("a", "v1", content)).status_code == 201
    assert (await node.client.get("/v2/a/manifests/v1")).content == content


async def test_unknown_manifest_returns_404(node: InProcessNode) -> None:
    await node.push_image("a", "v1")
    for path in ("/v2/a/manifests/v2", f"/v2/a/manifests/{UNKNOWN}", "/v2/b/manifests/v1"):
        for method in ("GET", "DELETE"):
            response = await node.client.request(method, path)
            assert (response.status_code, error_code(response)) == (404, "MANIFEST_UNKNOWN")
            assert response.json()["errors"][0]["detail"] == {"reference": path.rpartition("/")[2]}
        assert (await node.client.head(path)).status_code == 404


@pytest.mark.parametrize(
    "reference", ["sha256:short", "md5:" + "0" * 32, "sha256:" + "A" * 64, "sha256:..%5cx", "sha256:"]
)
async def test_invalid_digest_returns_400(node: InProcessNode, reference: str) -> None:
    for method in ("GET", "PUT", "DELETE"):
        response = await node.client.request(method, f"/v2/a/manifests/{reference}")
        assert (response.status_code, error_code(response)) == (400, "DIGEST_INVALID")


@pytest.mark.parametrize("tag", [".INVALID_MANIFEST_NAME", "x" * 129, "a%20b", "%F0%9F%90%B3", ""])
async def test_invalid_tag_is_not_found_and_cannot_be_pushed(node: InProcessNode, tag: str) -> None:
    await node.push_image("a", "v1")
    for method in ("GET", "DELETE"):
        response = await node.client.request(method, f"/v2/a/manifests/{tag}")
        assert (response.status_code, error_code(response)) == (404, "MANIFEST_UNKNOWN")
        assert response.json()["errors"][0]["detail"]["kind"] == "tag"
    assert (await node.client.head(f"/v2/a/manifests/{tag}")).status_code == 404
    pushed = await node.push_manifest("a", tag, image())
    assert (pushed.status_code, error_code(pushed)) == (400, "MANIFEST_INVALID")


async def test_tag_of_maximum_length_is_accepted(node: InProcessNode) -> None:
    tag = "_" + "x" * 127
    digest = await node.push_image("a", tag)
    assert (await node.client.head(f"/v2/a/manifests/{tag}")).headers["docker-content-digest"] == digest


async def test_manifest_is_visible_only_in_its_repository(node: InProcessNode) -> None:
    digest = await node.push_image("a", "v1")
    await node.push_image("b", "v1", seed="other")
    assert (await node.client.get(f"/v2/b/manifests/{digest}")).status_code == 404


@pytest.mark.parametrize("accept", [DOCKER, IMAGE_INDEX, f"{IMAGE_INDEX}, {IMAGE_MANIFEST};q=0.5", "text/html"])
async def test_manifest_is_served_whatever_the_accept_header_lists(node: InProcessNode, accept: str) -> None:
    for reference in ("v1", await node.push_image("a", "v1")):
        for method in ("GET", "HEAD"):
            response = await node.client.request(method, f"/v2/a/manifests/{reference}", headers={"accept": accept})
            assert (response.status_code, response.headers["content-type"]) == (200, IMAGE_MANIFEST)


async def test_matching_if_none_match_returns_304(node: InProcessNode) -> None:
    digest = await node.push_image("a", "v1")
    for reference in ("v1", digest):
        for method in ("GET", "HEAD"):
            fresh = await node.client.request(
                method, f"/v2/a/manifests/{reference}", headers={"if-none-match": f'W/"x", "{digest}"'}
            )
            assert (fresh.status_code, fresh.content, fresh.headers["etag"]) == (304, b"", f'"{digest}"')
            assert "content-length" not in fresh.headers
    changed = await node.client.get("/v2/a/manifests/v1", headers={"if-none-match": f'"{UNKNOWN}"'})
    assert changed.status_code == 200


async def test_moving_tag_keeps_old_manifest(node: InProcessNode) -> None:
    first = await node.push_image("a", "v1", seed="1")
    second = await node.push_image("a", "v1", seed="2")
    assert (await node.client.head("/v2/a/manifests/v1")).headers["docker-content-digest"] == second
    assert (await node.client.get(f"/v2/a/manifests/{first}")).status_code == 200


async def test_pushing_same_manifest_twice_succeeds(node: InProcessNode) -> None:
    assert await node.push_image("a", "v1") == await node.push_image("a", "v1")


@pytest.mark.parametrize("algorithm", ["sha256", "sha512"])
async def test_push_by_digest_applies_tag_parameters(node: InProcessNode, algorithm: str) -> None:
    await node.push_blob("a", b"{}")
    content = image()
    digest = digest_of(content, algorithm)
    tags = [f"1.{number}" for number in range(20)]
    query = "&".join(f"tag={tag}" for tag in [*tags, "1.0"])
    pushed = await node.push_manifest("a", f"{digest}?{query}", content)
    assert pushed.status_code == 201
    assert pushed.headers.get_list("oci-tag", split_commas=True) == tags
    assert pushed.headers["docker-content-digest"] == digest
    for tag in tags:
        assert (await node.client.head(f"/v2/a/manifests/{tag}")).headers["docker-content-digest"] == digest


async def test_push_with_many_tags_returns_few_headers(node: InProcessNode) -> None:
    """Python's http.client, which requests and urllib3 use, accepts at most 100 header lines."""
    await node.push_blob("a", b"{}")
    content = image()
    tags = [f"{number:03}{'x' * 60}" for number in range(100)]
    pushed = await node.push_manifest("a", f"{digest_of(content)}?" + "&".join(f"tag={tag}" for tag in tags), content)
    assert pushed.status_code == 201
    assert pushed.headers.get_list("oci-tag", split_commas=True) == tags
    assert len(pushed.headers.raw) < 50
    assert max(len(value) for _, value in pushed.headers.raw) < 4096


async def test_invalid_tag_parameters_are_rejected(node: InProcessNode) -> None:
    await node.push_blob("a", b"{}")
    content = image()
    for reference, status, expected in [
        (f"{digest_of(content)}?tag=.bad", 400, "MANIFEST_INVALID"),
        ("v1?tag=v2", 400, "UNSUPPORTED"),
        (f"{digest_of(content)}?" + "&".join(f"tag=t{number}" for number in range(101)), 414, "UNSUPPORTED"),
        (f"{digest_of(content)}?" + "&".join(f"tag=t{number}" for number in range(500)), 414, "UNSUPPORTED"),
    ]:
        response = await node.push_manifest("a", reference, content)
        assert (response.status_code, error_code(response)) == (status, expected)
    assert (await node.client.get("/v2/a/tags/list")).json()["tags"] == []


async def test_digest_mismatch_returns_400(node: InProcessNode) -> None:
    content = image()
    response = await node.push_manifest("a", UNKNOWN, content)
    assert (response.status_code, error_code(response)) == (400, "DIGEST_INVALID")
    assert response.json()["errors"][0]["detail"] == {"expected": UNKNOWN, "actual": digest_of(content)}


async def test_error_lists_every_missing_reference(node: InProcessNode) -> None:
    present = await node.push_blob("a", b"here")
    missing = [digest_of(text) for text in (b"1", b"2")]
    response = await node.push_manifest("a", "v1", image(present, *missing))
    assert (response.status_code, error_code(response)) == (400, "MANIFEST_BLOB_UNKNOWN")
    assert [error["detail"]["digest"] for error in response.json()["errors"]] == [digest_of(b"{}"), *missing]
    child = await node.push_manifest("a", "v1", index(UNKNOWN), media_type=IMAGE_INDEX)
    assert (child.status_code, error_code(child)) == (400, "MANIFEST_BLOB_UNKNOWN")
    assert child.json()["errors"][0]["detail"] == {"digest": UNKNOWN}


async def test_blobs_of_another_repository_count_as_missing(node: InProcessNode) -> None:
    await node.push_image("a", "v1", seed="s")
    content = (await node.client.get("/v2/a/manifests/v1")).content
    response = await node.push_manifest("b", "v1", content)
    assert (response.status_code, error_code(response)) == (400, "MANIFEST_BLOB_UNKNOWN")


async def test_sparse_index_is_accepted_when_enabled(data_dir: Path) -> None:
    async with in_process_node(data_dir, registry={"sparse_indexes": True}) as node:
        response = await node.push_manifest("a", "v1", index(UNKNOWN), media_type=IMAGE_INDEX)
        assert response.status_code == 201


async def test_index_of_pushed_images_is_accepted(node: InProcessNode) -> None:
    children = [await node.push_image("a", "*", seed=seed) for seed in "12"]
    content = index(*children)
    assert (await node.push_manifest("a", "all", content, media_type=IMAGE_INDEX)).status_code == 201
    assert (await node.client.get("/v2/a/manifests/all")).headers["content-type"] == IMAGE_INDEX


@pytest.mark.parametrize("sparse", [False, True])
async def test_child_of_unknown_type_may_be_blob_or_manifest(data_dir: Path, sparse: bool) -> None:
    """Some clients, such as oras, push content of an unknown type as a blob. Others push it as a manifest."""
    async with in_process_node(data_dir, registry={"sparse_indexes": sparse}) as node:
        as_blob = await node.push_blob("a", b"of a kind")
        await node.push_manifest("a", "kind", b"of another kind", media_type="application/vnd.x.y")
        children = [
            descriptor_for_digest(digest, "application/vnd.x.y") for digest in (as_blob, digest_of(b"of another kind"))
        ]
        pushed = await node.push_manifest("a", "v1", index(manifests=children), media_type=IMAGE_INDEX)
        assert pushed.status_code == 201
        deleted = await node.client.delete(f"/v2/a/blobs/{as_blob}")
        assert (deleted.status_code, error_code(deleted)) == (405, "DENIED")


async def test_absent_child_and_blob_in_place_of_manifest_count_as_missing(node: InProcessNode) -> None:
    blob = await node.push_blob("a", b"no manifest")
    for media_type, digest in ((IMAGE_MANIFEST, blob), (IMAGE_INDEX, blob), ("application/vnd.x.y", UNKNOWN)):
        content = index(manifests=[{"mediaType": media_type, "digest": digest, "size": 1}])
        rejected = await node.push_manifest("a", "v1", content, media_type=IMAGE_INDEX)
        assert (rejected.status_code, error_code(rejected)) == (400, "MANIFEST_BLOB_UNKNOWN")
        assert rejected.json()["errors"][0]["detail"] == {"digest": digest}


async def test_invalid_manifest_returns_400(node: InProcessNode, subtests: pytest.Subtests) -> None:
    contents = [
        b"",
        b"not json",
        b"[]",
        b"\xff\xfe",
        b"[" * 100_000,
        json.dumps({"schemaVersion": 2, "mediaType": IMAGE_INDEX, "manifests": []}).encode(),
        image(layers=[{"mediaType": "a/b", "digest": "sha256:x", "size": 1}]),
        image(layers=[{"mediaType": "a/b", "digest": UNKNOWN, "size": -1}]),
        image(manifests=[]),
        b'{"schemaVersion":2,"schemaVersion":2}',
    ]

    for content in contents:
        with subtests.test(repr(content)):
            response = await node.push_manifest("a", "v1", content)
            assert (response.status_code, error_code(response)) == (400, "MANIFEST_INVALID")


async def test_missing_content_type_falls_back_to_media_type_field(node: InProcessNode) -> None:
    await node.push_blob("a", b"{}")
    assert (await node.client.put("/v2/a/manifests/v1", content=image())).status_code == 201
    assert (await node.client.head("/v2/a/manifests/v1")).headers["content-type"] == IMAGE_MANIFEST
    for content in (b"", b"{}", b"[" * 100_000, b'{"mediaType": 7}', b'{"mediaType":"nonsense"}', b"\xff"):
        response = await node.client.put("/v2/a/manifests/v1", content=content)
        assert (response.status_code, error_code(response)) == (400, "MANIFEST_INVALID")


async def test_content_type_parameters_are_dropped(node: InProcessNode) -> None:
    await node.push_blob("a", b"{}")
    await node.push_manifest("a", "v1", image(), media_type=f"{IMAGE_MANIFEST}; charset=utf-8")
    assert (await node.client.head("/v2/a/manifests/v1")).headers["content-type"] == IMAGE_MANIFEST
    response = await node.push_manifest("a", "v1", image(), media_type="no type")
    assert (response.status_code, error_code(response)) == (400, "MANIFEST_INVALID")


async def test_second_push_cannot_change_media_type(node: InProcessNode) -> None:
    await node.push_image("a", "v1")
    content = (await node.client.get("/v2/a/manifests/v1")).content
    for media_type in ("application/json", "application/octet-stream"):  # These defer to the mediaType field.
        assert (await node.push_manifest("a", "v1", content, media_type=media_type)).status_code == 201
    for media_type in ("application/vnd.x.y", DOCKER):
        response = await node.push_manifest("a", "v1", content, media_type=media_type)
        assert (response.status_code, error_code(response)) == (400, "MANIFEST_INVALID")
    assert (await node.push_manifest("a", "v2", content, media_type=IMAGE_MANIFEST.upper())).status_code == 201
    for tag in ("v1", "v2"):
        got = await node.client.get(f"/v2/a/manifests/{tag}", headers={"accept": IMAGE_MANIFEST})
        assert (got.status_code, got.headers["content-type"]) == (200, IMAGE_MANIFEST)


async def test_any_media_type_is_stored_but_sandboxed_in_browsers(node: InProcessNode) -> None:
    content = b"<script>alert(1)</script>"
    assert (await node.push_manifest("a", "v1", content, media_type="text/html")).status_code == 201
    response = await node.client.get("/v2/a/manifests/v1", headers={"accept": "text/html"})
    assert (response.content, response.headers["content-type"]) == (content, "text/html")
    assert response.headers["content-security-policy"] == "default-src 'none'; sandbox"
    assert response.headers["x-content-type-options"] == "nosniff"


async def test_oversized_manifest_is_rejected_before_it_is_read(data_dir: Path) -> None:
    async with in_process_node(data_dir, limits={"manifest_bytes": 1024}) as node:
        read = 0

        async def endless() -> AsyncIterator[bytes]:
            nonlocal read
            while True:
                read += 512
                yield b"x" * 512

        announced = await node.push_manifest("a", "v1", b"x" * 1025)
        assert (announced.status_code, error_code(announced)) == (413, "SIZE_INVALID")
        assert announced.json()["errors"][0]["detail"] == {"limit": 1024}
        unannounced = await node.client.put("/v2/a/manifests/v1", content=endless())
        assert (unannounced.status_code, error_code(unannounced)) == (413, "SIZE_INVALID")
        assert read <= 4096


async def test_manifest_of_maximum_size_is_accepted(node: InProcessNode) -> None:
    await node.push_blob("a", b"{}")
    content = image(padding="")
    content = image(padding="x" * (4 * 1024 * 1024 - len(content)))
    assert len(content) == 4 * 1024 * 1024
    assert (await node.push_manifest("a", "big", content)).status_code == 201
    assert (await node.client.get("/v2/a/manifests/big")).content == content
    assert (await node.push_manifest("a", "big", content + b" ")).status_code == 413


def test_manifest_buffer_enforces_total_and_per_client_limits() -> None:
    buffered = ManifestBuffer()
    clients = [f"10.0.0.{number}" for number in range(MAX_BUFFERED_BYTES // MAX_CLIENT_BYTES)]
    for client in clients:
        buffered.acquire(client, MAX_CLIENT_BYTES - 1)
        with pytest.raises(ClientLimitExceeded):
            buffered.acquire(client, 2)
        buffered.acquire(client, 1)
    with pytest.raises(NodeBusy):
        buffered.acquire("10.0.1.0", 1)
    buffered.release(clients[0], 1)
    buffered.acquire("10.0.1.0", 1)


async def test_push_with_subject_returns_oci_subject_header(node: InProcessNode) -> None:
    await node.push_blob("a", b"{}")
    content = image(subject=descriptor_of(b"not here", IMAGE_MANIFEST))
    response = await node.push_manifest("a", "v1", content)
    assert (response.status_code, response.headers["oci-subject"]) == (201, digest_of(b"not here"))


# Deletion


async def test_deleting_tag_keeps_manifest(node: InProcessNode) -> None:
    digest = await node.push_image("a", "v1")
    deleted = await node.client.delete("/v2/a/manifests/v1")
    assert (deleted.status_code, deleted.content) == (202, b"")
    assert (await node.client.get("/v2/a/manifests/v1")).status_code == 404
    assert (await node.client.get(f"/v2/a/manifests/{digest}")).status_code == 200


async def test_deleting_manifest_removes_its_tags(node: InProcessNode) -> None:
    digest = await node.push_image("a", "v1")
    await node.push_image("a", "v2")
    other = await node.push_image("a", "v3", seed="other")
    assert (await node.client.delete(f"/v2/a/manifests/{digest}")).status_code == 202
    assert (await node.client.get("/v2/a/tags/list")).json()["tags"] == ["v3"]
    assert (await node.client.get(f"/v2/a/manifests/{digest}")).status_code == 404
    assert (await node.client.get(f"/v2/a/manifests/{other}")).status_code == 200
    assert (await node.client.delete(f"/v2/a/manifests/{digest}")).status_code == 404


@pytest.mark.parametrize(
    ("condition", "status"),
    [
        ({"if-match": '"{digest}"'}, 202),
        ({"if-match": "*"}, 202),
        ({"if-match": '"{other}", "{digest}"'}, 202),
        ({"if-none-match": '"{other}"'}, 202),
        ({"if-match": '"{other}"'}, 412),
        ({"if-none-match": "*"}, 412),
        ({"if-match": "nonsense"}, 400),
    ],
)
async def test_tag_is_deleted_only_if_condition_holds(
    node: InProcessNode, condition: dict[str, str], status: int
) -> None:
    digest = await node.push_image("a", "v1")
    headers = {name: value.format(digest=digest, other=UNKNOWN) for name, value in condition.items()}
    response = await node.client.delete("/v2/a/manifests/v1", headers=headers)
    assert response.status_code == status
    if status == 412:
        assert response.headers["etag"] == f'"{digest}"'
    assert (await node.client.head("/v2/a/manifests/v1")).status_code == (404 if status == 202 else 200)


@pytest.mark.parametrize(("key", "by_digest"), [("delete_tags", False), ("delete_manifests", True)])
async def test_tag_and_manifest_deletion_can_be_disabled(data_dir: Path, key: str, by_digest: bool) -> None:
    async with in_process_node(data_dir, registry={key: False}) as node:
        digest = await node.push_image("a", "v1")
        for reference, status in ((digest, 405 if by_digest else 202), ("v2", 404 if by_digest else 405)):
            response = await node.client.delete(f"/v2/a/manifests/{reference}")
            assert response.status_code == status
            if status == 405:
                assert (error_code(response), response.headers["allow"]) == ("UNSUPPORTED", "GET, HEAD, PUT")
