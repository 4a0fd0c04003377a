"""Lists and events show only the repositories that the caller may see, and their cursors reveal no others."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from chaos.harness.access import binding
from node.access import Action
from node.auth.principal import Principal
from tests.support.access import SecuredNode, headers_of, secured_node

pytestmark = pytest.mark.e2e


async def test_pages_of_repositories_skip_hidden_names(data_dir: Path) -> None:
    visible = ["a/seen", "c/seen", "d/seen", "e/seen"]
    async with secured_node(data_dir, limits={"page_size": 2}) as node:
        for name in (*visible, "a/hidden", "b/1", "b/2", "b/3", "b/seen", "z/1", "z/2"):
            await node.admin.node.push_image(name, "v1")
        robot = await node.robot("ci", "reader", "*/seen")
        await node.admin.apply(binding("deny", "robot:ci", "reader", "b/**", effect="deny"))
        token = await node.bearer(robot, "registry:catalog:*")
        for size in (1, 2, 3, 4, 5):
            expected = [visible[start : start + size] for start in range(0, len(visible), size)]
            url, after = f"/v2/_catalog?n={size}", ""
            for page in expected:
                catalog = await node.client.get(url, headers=token)
                listed = (await node.call(robot, "GET", "/repositories", limit=size, after=after)).json()
                assert catalog.json()["repositories"] == [each["name"] for each in listed["items"]] == page
                url, after = catalog.links.get("next", {}).get("url", ""), listed["next"]
                assert (bool(url), after) == ((False, None) if page is expected[-1] else (True, page[-1]))
        assert (await node.client.get("/v2/_catalog", headers=token)).json()["repositories"] == visible
        hidden, absent = [await node.client.get(f"/v2/_catalog?n=1&last=b/{n}", headers=token) for n in ("1", "9")]
        assert (hidden.text, hidden.links) == (absent.text, absent.links)
        for sender in (await node.robot("no-role"), await node.bearer(None, "registry:catalog:*")):
            assert (await node.client.get("/v2/_catalog", headers=headers_of(sender))).json()["repositories"] == []


async def test_a_deny_rule_hides_repositories_from_the_catalog_of_a_reader_of_all(secured: SecuredNode) -> None:
    for name in ("a/seen", "b/hidden"):
        await secured.admin.node.push_image(name, "v1")
    robot = await secured.robot("ci", "reader", "**")

    async def catalog() -> list[str]:
        token = await secured.bearer(robot, "registry:catalog:*")
        return (await secured.client.get("/v2/_catalog", headers=token)).json()["repositories"]

    assert await catalog() == ["a/seen", "b/hidden"]
    await secured.admin.apply(binding("deny", "robot:ci", "reader", "b/**", effect="deny"))
    assert await catalog() == ["a/seen"]


async def test_events_of_hidden_repositories_are_left_out(secured: SecuredNode) -> None:
    reader, lead = (
        await secured.robot("reader", "reader", "team/**"),
        await secured.robot("lead", "maintainer", "team/**"),
    )
    for name in ("hidden", "team/a", "hidden", "team/b", "hidden"):
        await secured.admin.node.push_image(name, "v1", str(len(secured.admin.node.recorder.finished)))
    everything = await secured.admin.items("/events")
    expected = [each for each in everything if each["repository"].startswith("team/")]
    assert (await secured.call(lead, "GET", "/events")).json()["items"] == expected
    redacted = [{**each, "address": "", "hash": ""} for each in expected]
    pages = [(await secured.call(reader, "GET", "/events", limit=1)).json()]
    while pages[-1]["next"]:
        pages.append((await secured.call(reader, "GET", "/events", limit=1, after=pages[-1]["next"])).json())
    assert [each for page in pages for each in page["items"]] == redacted != expected
    probes = [{"repositories": "hidden"}, {"repositories": "h*"}, {"repositories": "absent"}, {"types": "resource.*"}]
    for probe in probes:
        page = (await secured.call(reader, "GET", "/events", limit=1, **probe)).json()
        assert page == {"items": [], "next": None, "cursor": everything[-1]["cursor"]}, probe


@pytest.mark.parametrize("path", ["/events", "/events/recent"])
@pytest.mark.parametrize(
    ("glob", "expected"), [("team/**", {"team/app"}), ("team", {"team"}), ("*/app", {"team/app", "other/app"})]
)
async def test_events_follow_grants_within_and_beyond_a_project(
    secured: SecuredNode, path: str, glob: str, expected: set[str]
) -> None:
    reader = await secured.robot("reader", "reader", glob)
    for name in ("team", "team/app", "other/app"):
        await secured.admin.node.push_image(name, "v1")
    events = (await secured.call(reader, "GET", path)).json()["items"]
    assert {event["repository"] for event in events} == expected


async def test_a_stream_follows_changes_of_permissions(secured: SecuredNode) -> None:
    robot, node = await secured.robot("ci", "reader", "a", "b"), secured.admin.node
    headers = {**await secured.bearer(robot, "registry:api:*"), "accept": "text/event-stream"}
    async with (
        secured.real_server() as server,
        server.client.stream("GET", "/api/v1/events?types=tag.*", headers=headers) as response,
    ):
        events = (json.loads(line[5:]) async for line in response.aiter_lines() if line.startswith("data:"))
        for name in ("hidden", "a"):
            await node.push_image(name, "v1")
        assert (await anext(events))["repository"] == "a"
        await secured.admin.apply(binding("robot-ci", "robot:ci", "reader", "b"))
        for name in ("a", "b"):
            await node.push_image(name, "v2")
        assert (await anext(events))["repository"] == "b"
        (await secured.admin.client.delete("/resources/Robot/ci")).raise_for_status()
        await node.push_image("b", "v3")
        assert [each async for each in events] == []


@pytest.mark.parametrize(
    ("path", "parameter", "matching"),
    [
        ("/events", "repositories", "hid*"),
        ("/events", "types", "resource.*"),
        ("/events/recent", "repositories", "hid*"),
        ("/events/recent", "actor", "system:login"),
        ("/search/repositories", "text", "hid"),
        ("/search/tags", "text", "secret"),
        ("/pins", "repositories", "hid*"),
    ],
)
async def test_the_work_of_a_query_does_not_depend_on_hidden_matches(
    secured: SecuredNode, monkeypatch: pytest.MonkeyPatch, path: str, parameter: str, matching: str
) -> None:
    """Each row that a query reads is checked against the caller, so the checks stand for the time that it takes."""
    reader = await secured.robot("reader", "reader", "team/**")
    for name, tag in (("hidden", "secret"), ("team/a", "v1")):
        await secured.admin.node.push_image(name, tag)
    await secured.admin.post("/pins", images=[{"repository": "hidden", "reference": "secret"}])
    await secured.bearer(reader)  # The first login creates a signing key, which is a hidden event.
    checked: list[str] = []
    allows = Principal.allows

    def record(self: Principal, action: Action, repositories: str = "**") -> bool:
        checked.append(repositories)
        return allows(self, action, repositories)

    monkeypatch.setattr(Principal, "allows", record)
    counts = []
    for value in (matching, f"x{matching}"):
        checked.clear()
        assert (await secured.call(reader, "GET", path, **{parameter: value})).json()["items"] == []
        counts.append(len(checked))
    assert counts[0] == counts[1]


async def test_the_source_of_a_promotion_is_shown_only_to_its_readers(secured: SecuredNode) -> None:
    await secured.admin.node.push_image("hidden/app", "v1")
    await secured.admin.post("/promotions", images=[{"source": "hidden/app:v1", "target": "team/app:v1"}])
    lead = await secured.robot("lead", "maintainer", "team/**")
    paths = ("/events", "/events/recent", "/repositories/team/app/tags/v1/history", "/audit/records")

    for detail in ("promoted", "promoted from hidden/app"):
        for path in paths:
            items = (await secured.call(lead, "GET", path)).json()["items"]
            assert {item.get("detail") for item in items if item.get("repository") == "team/app"} == {detail}, path
        await secured.admin.apply(binding("source", "robot:lead", "reader", "hidden/app"))


async def test_shared_caches_may_store_only_what_anonymous_clients_get(secured: SecuredNode) -> None:
    await secured.admin.node.push_image("app", "v1")
    token = await secured.bearer(await secured.robot("ci", "reader"), "repository:app:pull")
    manifest = await secured.client.get("/v2/app/manifests/v1", headers=token)
    by_digest = [
        f"manifests/{manifest.headers['docker-content-digest']}",
        f"blobs/{manifest.json()['config']['digest']}",
    ]
    await secured.admin.apply(binding("public", "anonymous", "reader"))

    async with secured.real_server() as server:
        for path in by_digest:
            for sender, prefix in ((token, "private, "), ({}, "")):
                slow = await server.send(f"/v2/app/{path}", {**sender, "meridian-explain": "1"})
                fast = await server.send_on_both_paths(f"/v2/app/{path}", sender)
                assert {slow.headers["cache-control"], fast.headers["cache-control"]} == {
                    f"{prefix}max-age=31536000, immutable"
                }

        on_both_paths = ["/v2/app/manifests/v1", "/v2/app/tags/list"]
        referrers = f"/v2/app/referrers/sha256:{'0' * 64}"
        for sender, expected in ((token, "private, no-cache"), ({}, "no-cache")):
            for path in on_both_paths:
                assert (await server.send_on_both_paths(path, sender)).headers["cache-control"] == expected, path
            for path in (referrers, "/v2/app/manifests/absent", f"/v2/app/blobs/sha256:{'0' * 64}"):
                assert (await server.send(path, sender)).headers["cache-control"] == expected, path
        for path in ("/v2/", "/v2/_catalog", "/v2/app/tags/list/", "/absent"):
            assert (await server.send(path, {})).headers["cache-control"] == "no-cache", path
