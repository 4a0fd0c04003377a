"""Tests for listing tags and repositories through the OCI API."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import httpx
import pytest

from chaos.harness.images import digest_of
from tests.support.gateway.node import InProcessNode, error_code, image, in_process_node

TAGS = ["1.0", "1.1", "A", "_x", "a", "b"]  # Sorted in ASCII order.


async def push_tags(node: InProcessNode, repository: str = "a") -> None:
    await node.push_blob(repository, b"{}")
    content = image()
    query = "&".join(f"tag={tag}" for tag in reversed(TAGS))
    assert (await node.push_manifest(repository, f"{digest_of(content)}?{query}", content)).status_code == 201


async def pages(node: InProcessNode, path: str, key: str) -> list[list[str]]:
    """Follow the `Link` headers from `path`, and return the value of `key` on each page."""
    result = []
    response = await node.client.get(path)
    while True:
        assert response.status_code == 200
        result.append(response.json()[key])
        if "link" not in response.headers:
            return result
        assert response.headers["link"].endswith('>; rel="next"')
        response = await node.client.get(response.links["next"]["url"])


async def test_tags_are_listed_in_ascii_order(node: InProcessNode) -> None:
    await push_tags(node)
    response = await node.client.get("/v2/a/tags/list")
    assert (response.status_code, response.json()) == (200, {"name": "a", "tags": TAGS})
    assert response.headers["content-type"] == "application/json"
    assert "link" not in response.headers
    head = await node.client.head("/v2/a/tags/list")
    assert (head.status_code, head.content) == (200, b"")
    assert head.headers["content-length"] == str(len(response.content))


async def test_link_headers_page_through_all_tags(node: InProcessNode, subtests: pytest.Subtests) -> None:
    await push_tags(node, "team/app")

    for size in range(1, 8):
        with subtests.test(repr(size)):
            expected = [TAGS[start : start + size] for start in range(0, len(TAGS), size)]
            assert await pages(node, f"/v2/team/app/tags/list?n={size}", "tags") == expected


async def test_page_size_zero_returns_no_tags(node: InProcessNode) -> None:
    await push_tags(node)
    response = await node.client.get("/v2/a/tags/list?n=0")
    assert (response.json()["tags"], "link" in response.headers) == ([], False)
    assert (await node.client.get("/v2/b/tags/list?n=0")).status_code == 404


async def test_last_parameter_selects_following_tags(node: InProcessNode, subtests: pytest.Subtests) -> None:
    cases = [
        ("last=A", ["_x", "a", "b"]),
        ("last=A&n=1", ["_x"]),
        ("last=9", ["A", "_x", "a", "b"]),
        ("last=%00", TAGS),
        ("last=", TAGS),
        ("last=%F0%9F%90%B3", []),
        ("last=zzz", []),
        ("n=2&n=2", ["1.0", "1.1"]),
    ]
    await push_tags(node)

    for query, expected in cases:
        with subtests.test(repr(query)):
            assert (await node.client.get(f"/v2/a/tags/list?{query}")).json()["tags"] == expected


async def test_list_is_not_cut_at_the_batch_size(data_dir: Path) -> None:
    async with in_process_node(data_dir, limits={"page_size": 2}) as node:
        await push_tags(node)
        for path in (
            "/v2/a/tags/list",
            "/v2/a/tags/list?n=",
            f"/v2/a/tags/list?n={2**63 - 1}",
            f"/v2/a/tags/list?n={10**400}",
        ):
            assert await pages(node, path, "tags") == [TAGS]
        assert await pages(node, "/v2/a/tags/list?n=5", "tags") == [TAGS[:5], TAGS[5:]]


async def test_malformed_pagination_parameters_return_400(node: InProcessNode, subtests: pytest.Subtests) -> None:
    paths = ["/v2/a/tags/list", "/v2/_catalog", "/v2/a/referrers/sha256:" + "0" * 64]
    queries = ["n=-1", "n=x", "n=1_0", "n=%2B1", "n=+1", "n=%201", "n=1.0", "n=%EF%BC%91", "n=1&n=2"]
    queries += ["last=" + "x" * 513, "last=%ff", "n=%ed%a0%80", "n=%c3%28"]
    await push_tags(node)

    for path, query in product(paths, queries):
        with subtests.test(repr((path, query))):
            response = await node.client.get(f"{path}?{query}")
            assert (response.status_code, error_code(response)) == (400, "UNSUPPORTED")


async def test_too_many_query_parameters_return_414(node: InProcessNode) -> None:
    await push_tags(node)
    assert (await node.client.get("/v2/a/tags/list?" + "&".join(["x"] * 128))).status_code == 200
    assert (await node.client.get("/v2/a/tags/list?" + "&".join(["x"] * 129))).status_code == 414


async def test_unknown_repository_returns_404(node: InProcessNode) -> None:
    response = await node.client.get("/v2/nowhere/at/all/tags/list")
    assert (response.status_code, error_code(response)) == (404, "NAME_UNKNOWN")


async def test_first_push_creates_repository(node: InProcessNode) -> None:
    await node.push_blob("deep/er/and/deep/er", b"{}")
    assert (await node.client.get("/v2/deep/er/and/deep/er/tags/list")).json()["tags"] == []


@pytest.mark.parametrize("name", ["A", "a%2fb", "a/%2e%2e/b", "a%00", "a%0A", "x" * 256])
async def test_invalid_repository_name_returns_400(node: InProcessNode, name: str) -> None:
    for path in (f"/v2/{name}/tags/list", f"/v2/{name}/manifests/x", f"/v2/{name}/blobs/uploads/"):
        # Set the raw path, because httpx would normalize it.
        request = httpx.Request("GET", "http://registry/")
        request.url = httpx.URL(scheme="http", host="registry", raw_path=path.encode())
        response = await node.client.send(request)
        assert (response.status_code, error_code(response)) == (400, "NAME_INVALID")


async def test_catalog_lists_repositories_in_pages(node: InProcessNode) -> None:
    assert (await node.client.get("/v2/_catalog")).json() == {"repositories": []}
    names = ["a", "a/b", "b-c", "z"]
    for name in reversed(names):
        await node.push_image(name, "v1")
    assert (await node.client.get("/v2/_catalog")).json() == {"repositories": names}
    assert await pages(node, "/v2/_catalog?n=3", "repositories") == [names[:3], names[3:]]
    assert (await node.client.get("/v2/_catalog?last=a/b&n=1")).json() == {"repositories": ["b-c"]}
    assert (await node.client.get("/v2/_catalog?n=0")).json() == {"repositories": []}


async def test_catalog_has_only_repositories_with_manifests(node: InProcessNode) -> None:
    async def catalog() -> object:
        return (await node.client.get("/v2/_catalog")).json()["repositories"]

    await node.push_blob("a", b"{}")
    assert await catalog() == []
    first, second = await node.push_image("a", "v1"), await node.push_image("a", "*", "untagged")
    await node.client.delete(f"/v2/a/manifests/{first}")
    assert await catalog() == ["a"]
    await node.client.delete(f"/v2/a/manifests/{second}")
    assert await catalog() == []
    await node.push_image("a", "v1")
    assert await catalog() == ["a"]
