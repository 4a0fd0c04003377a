"""Finding an image by its digest and listing its consumers, in the CLI, the API and the console."""

from __future__ import annotations

from itertools import count
from unittest.mock import AsyncMock

import pytest

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, digest_of
from node.cluster.client import ClusterClient, UnreachableMember
from node.features.identity.pulls import consumers
from node.features.identity.pulls import file as pulls_file
from tests.support.access import headers_of
from tests.support.console.client import Browser
from tests.support.gateway.node import index
from tests.support.gateway.pulls import pull_of, record_pulls
from tests.support.lifecycle.retention import Repo
from tests.support.management import Json, document
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def short_flushes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pulls_file, "FLUSH_SECONDS", 0.001)


async def listed(terminal: Terminal, digest: str, expected: dict[str, int]) -> Json:
    """Wait until the consumers have the expected counts by client."""

    async def matches() -> bool:
        result = await terminal.node.admin.get("/consumers", digest=digest)
        return {consumer["client"]: consumer["count"] for consumer in result["consumers"]} == expected

    await until(matches)
    return await terminal.node.admin.get("/consumers", digest=digest)


async def test_every_form_of_a_digest_finds_the_visible_repositories(terminal: Terminal) -> None:
    admin = terminal.node.admin
    for name, tag in (("secret/app", "v1"), ("team/prod", "stable"), ("team/app", "")):
        digest = await Repo(admin, name).image(tag, seed="same")
    parent = await Repo(admin).index("v1", digest)
    await terminal.log_in(await terminal.node.robot("ci", "reader", "team/**"))

    expected = [
        {"repository": "team/app", "digest": digest, "tags": [], "indexes": [{"digest": parent, "tags": ["v1"]}]},
        {"repository": "team/prod", "digest": digest, "tags": ["stable"], "indexes": []},
    ]
    for text, repository in (
        (digest, "team/app"),
        (digest[7:19], "team/app"),
        (f"team/prod@{digest[:15]}", "team/prod"),
        (f"docker-pullable://registry.example:5000/team/prod@{digest}", "team/prod"),
        (f"docker.io/library/app@{digest}", "team/app"),
    ):
        shown = await terminal.json(f"image show {text}")
        assert (shown["repository"], shown["digest"], shown["locations"]) == (repository, digest, expected)
        assert shown["consumers"] is None
        assert "secret" not in str(shown)
    assert "Consumers are hidden" in await terminal.run(f"image show {digest[7:]}")
    assert "hexadecimal" in await terminal.run("image show sha256:xyz", code=2)


async def test_hidden_images_neither_match_nor_make_a_prefix_ambiguous(terminal: Terminal) -> None:
    node = terminal.node
    seen: dict[str, bytes] = {}
    for number in count():
        content = index(annotations={"seed": str(number)})
        prefix = digest_of(content)[:11]
        if seen.setdefault(prefix, content) != content:
            break
    await node.admin.node.push_manifest("team/app", "v1", content, media_type=IMAGE_INDEX)
    await node.admin.node.push_manifest("secret/app", "v1", seen[prefix], media_type=IMAGE_INDEX)
    visible, hidden = digest_of(content), digest_of(seen[prefix])

    await terminal.log_in(await node.robot("all", "reader", "**"))
    assert set((await terminal.run(f"image show {prefix}", code=1)).split()) > {visible, hidden}

    await terminal.log_in(await node.robot("ci", "reader", "team/**"))
    assert (await terminal.json(f"image show {prefix}"))["digest"] == visible
    absent = "sha256:" + "0" * 64
    refusal = await terminal.run(f"image show {hidden}", code=1)
    assert refusal.replace(hidden, absent) == await terminal.run(f"image show {absent}", code=1)


async def test_runtimes_are_consumers_and_pushers_mirrors_and_scanners_are_not(terminal: Terminal) -> None:
    node = terminal.node
    repo = Repo(node.admin)
    platform = await repo.image()
    parent = await repo.index("v1", platform)
    writer = headers_of(await node.robot("ci", "writer", "team/**"))
    reader = headers_of(await node.robot("nodes", "reader", "team/**"))
    scanner = await node.robot("scanner", "reader", "team/**")
    spec = {"repositories": ["team/**"], "url": terminal.url, "registry_url": terminal.url}
    await node.admin.apply(document("ExternalScanner", "trivy", {**spec, "registry_username": scanner[0]}))

    async with node.real_server() as server:
        for client, headers, method, reference in (
            ("push", writer | {"accept": f"{IMAGE_MANIFEST}, */*"}, "HEAD", "v1"),
            ("mirror", writer | {"meridian-mirror": "1"}, "GET", "v1"),
            ("scanner", headers_of(scanner), "GET", "v1"),
            ("cold", reader, "HEAD", "v1"),
            ("cold", reader, "GET", parent),
            ("cold", reader, "GET", platform),
            ("cached", writer, "HEAD", "v1"),
            ("by digest", reader | {"meridian-mirror": "1"}, "GET", platform),
        ):
            path = f"/v2/team/app/manifests/{reference}"
            await server.send(path, headers | {"user-agent": client}, method)

    for digest in (parent, platform):
        result = await listed(terminal, digest, {"cold": 1, "cached": 1, "by digest": 1})
    (cold,) = [consumer for consumer in result["consumers"] if consumer["client"] == "cold"]
    assert (cold["principal"], cold["region"], cold["address"]) == ("robot:nodes", "eu", "127.0.0.1")


async def test_consumers_are_shown_only_for_audited_repositories_and_as_text(terminal: Terminal) -> None:
    node = terminal.node
    for name in ("team/app", "shop/app"):
        digest = await Repo(node.admin, name).image("v1", seed="same")
        record_pulls(node.services.config.data, pull_of(name, digest, f"robot:{name[:4]}", client=b"<b>\x1b[2J\xff"))
    await node.admin.apply(document("Role", "responder", {"actions": ["pull", "audit"]}))
    user = await node.user("ann", "responder", "team/**")
    binding = {"subjects": ["user:ann"], "role": "reader", "repositories": ["shop/**"]}
    await node.admin.apply(document("RoleBinding", "shop", binding))
    await terminal.log_in(user)

    text = await terminal.run(f"image show {digest}")
    assert "robot:team" in text
    assert "<b>?[2J?" in text
    assert "robot:shop" not in text
    assert "hidden without the permission audit on shop/app" in text

    everything = await node.call(await node.robot("audit", "auditor", "**"), "GET", "/consumers", digest=digest)
    assert {consumer["principal"] for consumer in everything.json()["consumers"]} == {"robot:team", "robot:shop"}

    browser = await Browser(node).log_in(user)
    assert "?tab=consumers" in (await browser.get("/ui/images/team/app:v1")).text
    assert "&lt;b&gt;?[2J?" in (await browser.get("/ui/images/team/app:v1?tab=consumers")).text
    hidden = (await browser.get("/ui/images/shop/app:v1?tab=consumers")).text
    assert "consumers are hidden" in hidden
    assert "robot:shop" not in hidden


async def test_an_incomplete_list_says_why(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    node = terminal.node
    digest = await Repo(node.admin).image("v1")
    flood = [pull_of("team/app", digest, "anonymous", client=b"%d" % number) for number in range(5)]
    record_pulls(node.services.config.data, pull_of("team/app", digest), *flood)
    await node.admin.post("/repository-renames/team/app", target="team/web")
    monkeypatch.setattr(consumers, "MAX_CONSUMERS", 2)
    silent = UnreachableMember("us-1", "us", "timeout")
    monkeypatch.setattr(ClusterClient, "others", ["us-1"])
    monkeypatch.setattr(ClusterClient, "call", AsyncMock(return_value=silent))

    result = await node.admin.get("/consumers", digest=digest)
    assert {consumer["principal"] for consumer in result["consumers"]} == {"user:alice", "anonymous"}
    assert (result["is_truncated"], result["missing_members"]) == (True, ["us-1"])


async def test_the_consumers_of_another_index_with_the_same_platform_are_marked(terminal: Terminal) -> None:
    repo = Repo(terminal.node.admin)
    shared = await repo.image()
    pulled, other = await repo.index("v1", shared), await repo.index("v2", shared, await repo.image(seed="other"))
    reader = headers_of(await terminal.node.robot("nodes", "reader", "team/**"))
    async with terminal.node.real_server() as server:
        for reference in ("v1", shared):
            await server.send(f"/v2/team/app/manifests/{reference}", reader | {"user-agent": "node"}, "GET")

    for digest, is_shared in ((pulled, False), (other, True)):
        (consumer,) = (await listed(terminal, digest, {"node": 1}))["consumers"]
        assert consumer["is_shared"] == is_shared
