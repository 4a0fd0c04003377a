"""The operations that search, list, describe, locate and delete images."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.access import binding
from node.local import artifacts
from node.local.artifacts import CONFIG_TYPE, BuiltBlob, build_config, build_index, build_manifest, json_blob
from node.registry.images.description import MAX_ITEMS, MAX_TEXT_CHARACTERS
from tests.support.access import SecuredNode
from tests.support.console.images import push_built
from tests.support.management import ManagedNode, document, managed_node, problems

pytestmark = pytest.mark.e2e

IMAGES, MANIFESTS = "/repositories/team/app/images", "/images/team/app/manifests"
LAYER, EMPTY = artifacts.build_layer({"a": b"a"}), json_blob("application/vnd.oci.empty.v1+json", {})
IMAGE = build_manifest(build_config([LAYER]), [LAYER])
ARM = {"platform": {"os": "linux", "architecture": "arm", "variant": "v7"}}


@pytest.fixture
async def api(data_dir: Path) -> AsyncIterator[ManagedNode]:
    async with managed_node(data_dir) as api:
        yield api


async def describe(api: ManagedNode, manifest: artifacts.BuiltManifest) -> dict[str, Any]:
    await push_built(api.node, "team/app", manifest, "v1")
    assert len(await api.items(IMAGES)) == 1
    return await api.get(f"{MANIFESTS}/v1")


async def test_lists_are_sorted_searched_and_paged(api: ManagedNode) -> None:
    for name, size in (("b", 300), ("c_", 1), ("a", 20)):
        await api.node.push_image(f"x/{name.strip('_')}", "v1", "x" * size)
        await api.node.push_image("team/app", f"V{name}", "x" * size)
    for sort, order in (("name", "abc"), ("size", "cab"), ("updated", "bca")):
        for step in (1, -1):
            query = {"sort": sort, "descending": step < 0, "limit": 2}
            repositories = await api.pages("/search/repositories", text="X/", **query)
            assert [len(page) for page in repositories] == [2, 1]
            assert "".join(each["name"][2] for page in repositories for each in page) == order[::step]
            assert "".join(each["tags"][0][1] for each in await api.items(IMAGES, **query)) == order[::step]
    everything = ["team/app:Va", "team/app:Vb", "team/app:Vc_", "x/a:v1", "x/b:v1", "x/c:v1"]
    searches = {"v": everything, "APP:": everything[:3], "x/b:1": ["x/b:v1"], "_": ["team/app:Vc_"], "%": [], "*": []}
    for text, expected in searches.items():
        for limit in (1, 2, 4):
            found = await api.items("/search/tags", text=text, limit=limit)
            assert [f"{each['repository']}:{each['tag']['name']}" for each in found] == expected


async def test_attachments_are_folded_and_only_orphans_are_untagged(api: ManagedNode) -> None:
    attestation, signature = (
        build_manifest(EMPTY, [json_blob("application/vnd.in-toto+json", 1)]),
        build_manifest(EMPTY, []),
    )
    marker = {"annotations": {"vnd.docker.reference.type": "attestation-manifest"}}
    index = build_index(
        [(IMAGE, ARM), (attestation, marker | {"platform": {"os": "unknown", "architecture": "unknown"}})]
    )
    sbom = build_manifest(EMPTY, [], artifactType="application/spdx+json", subject=index.descriptor)
    orphan = build_manifest(EMPTY, [], artifactType="text/plain", subject=LAYER.descriptor)
    replaced = await api.node.push_image("team/app", "v1")
    for manifest, *tags in ((index, "v1"), (sbom,), (orphan,), (signature, f"{index.digest.replace(':', '-')}.sig")):
        await push_built(api.node, "team/app", manifest, *map(str, tags))
    (listed,) = await api.items(IMAGES)
    assert (listed["tags"], listed["kind"], listed["platforms"]) == (["v1"], "image", ["linux/arm/v7"])
    attached = {each["kind"]: each["digest"] for each in listed["attachments"]}
    assert attached == {"sbom": sbom.digest, "signature": signature.digest, "attestation": attestation.digest}
    assert [each["digest"] for each in (await api.get(f"{MANIFESTS}/v1"))["children"]] == [IMAGE.digest]
    assert {each["digest"] for each in await api.items(IMAGES, view="untagged", limit=1)} == {replaced, orphan.digest}
    assert len(await api.items(IMAGES, view="all", limit=3)) == 7
    assert [len(await api.items("/search/tags", text=each)) for each in ("sig", "sha256-")] == [0, 1]


async def test_images_charts_and_models_show_their_own_properties(api: ManagedNode) -> None:
    history = [{"created_by": "/bin/sh -c #(nop) ENV A=1", "empty_layer": True}, {"created_by": "COPY a # buildkit"}]
    config = build_config([LAYER], history=history, config={"Cmd": ["a", "b"], "Env": ["A=1"], "Labels": {"a": "b"}})
    image = await describe(api, build_manifest(config, [LAYER]))
    assert [(each["command"], each["digest"]) for each in image["layers"]] == [
        ("ENV A=1", ""),
        ("COPY a", LAYER.digest),
    ]
    assert (image["properties"], image["environment"], image["labels"]) == ({"Command": "a b"}, ["A=1"], {"a": "b"})
    assert image["summary"]["platforms"] == ["linux/amd64"]
    config = json_blob("application/vnd.cncf.helm.config.v1+json", {"dependencies": [{"name": "db", "version": "1"}]})
    chart = await describe(api, build_manifest(config, [LAYER]))
    assert (chart["summary"]["kind"], chart["properties"]) == ("chart", {"Dependencies": "db 1"})
    config = json_blob("application/vnd.cncf.model.config.v1+json", {"config": {"paramSize": "8b"}})
    model = await describe(api, build_manifest(config, [json_blob("a/b", 1, {"org.cncf.model.filepath": "w.gguf"})]))
    assert (model["summary"]["kind"], model["properties"]) == ("model", {"Parameters": "8b"})
    assert model["layers"][0]["file"] == "w.gguf"


async def test_hostile_configurations_are_described_within_limits(api: ManagedNode) -> None:
    contents = [b"", b"\xff", b'{"os":"\xff"}', b'{"os":"\\ud800"}', b"[" * 50_000, b'{"os":1e999}', b"9" * 9000]
    value: object
    for value in (None, 1, "a", [[None, {"name": {}}]], {"a": {"b": []}}, "x" * 9000, [{"created_by": "x"}] * 999):
        inner: object = dict.fromkeys(("Env", "Labels", "Cmd", "Volumes"), value)
        documents: tuple[object, ...] = (
            value,
            dict.fromkeys(("os", "history", "config", "created"), value),
            {"config": inner},
        )
        contents += [json_blob("", each).content for each in documents]
    manifests = [build_manifest(BuiltBlob(CONFIG_TYPE, each), [LAYER]) for each in contents]
    digests = await asyncio.gather(*(push_built(api.node, "team/app", each) for each in manifests))
    assert len(await api.items(IMAGES, view="all")) == len(contents)
    for digest in digests:
        image = await api.get(f"{MANIFESTS}/{digest}")
        assert LAYER.digest in [each["digest"] for each in image["layers"]]
        assert max(len(image["layers"]), len(image["environment"])) <= MAX_ITEMS
        assert all(len(each) <= MAX_TEXT_CHARACTERS + 1 for each in image["properties"].values())
    huge = await describe(api, build_manifest(build_config([], author="x" * 2**20), []))
    assert (huge["notes"], huge["properties"]) == (["The configuration is too large to show."], {})
    huge = await describe(api, build_manifest(EMPTY, [], padding="x" * 2**20))
    assert huge["notes"] == ["The manifest is too large to show."]
    many = await describe(api, build_manifest(EMPTY, [LAYER] * (MAX_ITEMS + 1)))
    assert (len(many["layers"]), len(many["notes"])) == (MAX_ITEMS, 1)


async def test_a_manifest_gives_no_access_to_the_content_of_another_repository(api: ManagedNode) -> None:
    config = build_config([], author="confidential")
    private = await push_built(api.node, "private", build_manifest(config, []), "v1")
    await push_built(api.node, "team/app", IMAGE)
    content = build_index([(IMAGE, ARM)], blobs=[config.descriptor, 1, {"size": -1}])
    assert "confidential" not in str(await describe(api, content))
    assert "confidential" in str(await api.get("/images/private/manifests/v1"))
    for manifest in (build_index([(IMAGE, ARM)], config=config.descriptor), build_manifest(config, [])):
        await api.node.push_manifest("team/app", "v2", manifest.content, media_type=manifest.media_type)
        assert "confidential" not in (await api.client.get(f"{MANIFESTS}/v2")).text
    problems(await api.client.get(f"{MANIFESTS}/{private}"), 404)
    located = await api.items("/repositories/team/app/locations", digests=f"{private},{IMAGE.digest},{IMAGE.digest}")
    assert located == [await api.get(f"/replication{MANIFESTS}/{IMAGE.digest}")]
    problems(await api.client.get("/repositories/team/app/locations", params={"digests": "x"}))


async def test_deletion_follows_the_rules_of_the_registry(api: ManagedNode) -> None:
    index = await push_built(api.node, "team/app", build_index([(IMAGE, ARM)]), "v1", "v2")
    problems(await api.client.delete(f"{MANIFESTS}/{IMAGE.digest}"), 409)
    problems(await api.client.delete(f"{MANIFESTS}/v1", params={"digest": IMAGE.digest}), 409)
    for path in (f"{MANIFESTS}/v3", f"{MANIFESTS}/{LAYER.digest}", "/images/absent/manifests/v1"):
        problems(await api.client.delete(path), 404)
    for reference, remaining in ((f"v1?digest={index}", [["v2"]]), (index, [])):
        (await api.client.delete(f"{MANIFESTS}/{reference}")).raise_for_status()
        assert [each["tags"] for each in await api.items(IMAGES)] == remaining


async def test_deletion_can_be_disabled(data_dir: Path) -> None:
    async with managed_node(data_dir, registry={"delete_tags": False, "delete_manifests": False}) as api:
        for reference in ("v1", await api.node.push_image("team/app", "v1")):
            problems(await api.client.delete(f"{MANIFESTS}/{reference}"), 409)


async def test_hidden_repositories_affect_neither_items_nor_pages(secured: SecuredNode) -> None:
    reader = await secured.robot("ci", "reader", "team/**")
    deny = binding("deny", "robot:ci", "reader", "team/b", effect="deny")
    await secured.admin.apply(
        document("Role", "lister", {"actions": ["list"]}), binding("l", "robot:ci", "lister"), deny
    )
    for repository in ("a", "team/a", "team/b", "team/c", "z"):
        await secured.admin.node.push_image(repository, "v1")
    for path, key, cursor in (("/search/repositories", "name", "1"), ("/search/tags", "repository", "team/a:v1")):
        pages = [(await secured.call(reader, "GET", path, limit=1, after=after)).json() for after in ("", cursor)]
        assert [(page["items"][0][key], page["next"]) for page in pages] == [("team/a", cursor), ("team/c", None)]
    events = (await secured.call(reader, "GET", "/events/recent")).json()["items"]
    assert {each["repository"] for each in events} == {"team/a", "team/c"}
    assert (await secured.call(reader, "GET", "/auth/identity")).json()["actions"] == ["list", "pull"]


async def test_a_configuration_with_very_many_lists_is_not_parsed(api: ManagedNode) -> None:
    """Parsing a page of these would block the gateway for most of a second."""
    config = BuiltBlob(CONFIG_TYPE, b'{"os":"linux","x":[' + b"[[[[]]]]," * 7000 + b"0]}")
    details = await describe(api, build_manifest(config, [LAYER]))
    assert details["notes"] == ["The configuration is too large to show."]
    assert [each["platforms"] for each in await api.items(IMAGES)] == [[]]
