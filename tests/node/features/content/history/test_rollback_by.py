"""Rollbacks that undo only the changes of one principal."""

from __future__ import annotations

from chaos.harness.images import IMAGE_INDEX, digest_of
from consensus.model.manifest import parse_manifest
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.proposer import current_actor
from consensus.state.commands.base import Actor
from consensus.state.commands.manifests import MoveTags, PutManifest, TagMove
from node.metadata.outcomes import propose_or_raise
from tests.node.features.content.history.test_rollback import ALL, attempt, now, tags
from tests.support.gateway.node import index
from tests.support.management import ManagedNode

APP = RepositoryName("team/app")
THIEF = "robot:ci"
ALICE = "user:alice"


async def move(api: ManagedNode, actor: str, tag: str, *targets: str | None) -> None:
    """Point a tag at each target in turn. None deletes it."""
    token = current_actor.set(Actor(actor))
    for target in targets:
        current = await api.services.read(lambda txn: [txn.resolve(APP, Tag(tag))])
        old = current[0].digest if current[0] else None
        step = TagMove(APP, Tag(tag), old, Digest.parse(target) if target else None)
        await propose_or_raise(api.node.proposer, MoveTags((step,), "test"))
    current_actor.reset(token)


async def push_images(api: ManagedNode) -> list[str]:
    return [await api.node.push_image("team/app", "*", seed) for seed in "abcd"]


async def test_only_the_changes_of_the_principal_are_undone(api: ManagedNode) -> None:
    good, newer, bad, worse = await push_images(api)
    for tag in ("moved", "deleted", "repaired", "interleaved", "untouched"):
        await move(api, ALICE, tag, good)
    await move(api, THIEF, "moved", bad, worse)
    await move(api, THIEF, "deleted", bad, None)
    await move(api, THIEF, "created", bad)
    for tag in ("repaired", "interleaved"):
        await move(api, THIEF, tag, bad)
        await move(api, ALICE, tag, newer)
    await move(api, THIEF, "interleaved", worse)

    result = await api.post("/rollbacks", **ALL, by=THIEF)

    expected = {"moved": good, "deleted": good, "repaired": newer, "interleaved": newer, "untouched": good}
    assert await tags(api) == {f"team/app:{tag}": digest for tag, digest in expected.items()}
    assert result["skipped"] == [{"repository": "team/app", "tag": "repaired", "current": newer, "actor": ALICE}]
    assert (await api.post("/rollbacks", **ALL, by=THIEF))["changes"] == []


async def test_a_time_keeps_the_earlier_changes_of_the_principal(api: ManagedNode) -> None:
    good, _, bad, _ = await push_images(api)
    await move(api, THIEF, "v1", good)
    leaked = await now()
    await now()
    await move(api, THIEF, "v1", bad)
    await move(api, THIEF, "v2", bad)

    await api.post("/rollbacks", **ALL, by=THIEF, at=leaked, keep_new=True)
    assert await tags(api) == {"team/app:v1": good, "team/app:v2": bad}


async def test_a_block_that_went_back_to_an_image_of_the_principal_does_not_keep_it(api: ManagedNode) -> None:
    good, _, bad, worse = await push_images(api)
    for tag, targets in (("twice", (bad, worse)), ("once", (worse,))):
        await move(api, ALICE, tag, good)
        await move(api, THIEF, tag, *targets)
    await api.post("/image-blocks", reference=worse, reason="A leaked key", roll_back=True)
    assert await tags(api) == {"team/app:twice": bad, "team/app:once": good}

    await api.post("/rollbacks", **ALL, by=THIEF)
    assert await tags(api) == {"team/app:twice": good, "team/app:once": good}


async def test_an_index_around_the_image_of_someone_else_is_undone_alone(api: ManagedNode) -> None:
    image = await api.node.push_image("team/app", "v1")
    content = index(image)
    facts = parse_manifest(content, IMAGE_INDEX).facts
    push = PutManifest(APP, Digest.parse(digest_of(content)), len(content), content, facts, (Tag("v1"),))
    token = current_actor.set(Actor(THIEF))
    await propose_or_raise(api.node.proposer, push)
    current_actor.reset(token)

    await api.post("/rollbacks", **ALL, by=THIEF)
    assert await tags(api) == {"team/app:v1": image}


async def test_a_misspelt_principal_is_an_error_that_names_the_actors(api: ManagedNode) -> None:
    await move(api, THIEF, "v1", await api.node.push_image("team/app", "*"))
    response = await attempt(api, **ALL, by="robot:cl")
    assert response.status_code == 404
    assert "robot:cl has changed no tag that matches team/**:*; the changes were made by robot:ci" in response.text
