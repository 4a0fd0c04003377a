"""On random repositories, retention removes what its preview lists, or less if clients race, and breaks no image."""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random

import pytest

from consensus.state.commands.base import Command, CommandResult
from consensus.state.commands.images import RemoveImages
from node.features.lifecycle.retention import planner
from tests.support.access import advance_wall_clock
from tests.support.lifecycle.retention import Repo, policy, signature_tag
from tests.support.management import document
from tests.support.seeds import SEED

pytestmark = pytest.mark.e2e

SEEDS = [1000 * SEED + each for each in range(200 if SEED else 3)]


@dataclass
class Client:
    """A client that makes random changes, and remembers what retention must not take from it."""

    repo: Repo
    rng: Random
    subjects: dict[str, str] = field(default_factory=dict)  # By the digest of a referrer, or by a signature's tag.
    pinned: set[str] = field(default_factory=set)
    written_tags: dict[str, str] = field(default_factory=dict)

    async def change(self, *, may_delete: bool) -> None:
        repo, rng = self.repo, self.rng
        tag = rng.choice(["", "", f"ci-{rng.randrange(12)}", f"ci-{rng.randrange(12)}", f"keep-{rng.randrange(2)}"])
        action = rng.choice(["image", "index", "index", "referrer", "signature", "again", "pin", "delete"])
        other, digest = rng.choice(repo.pushed or [""]), ""
        if action == "image" or not other:
            digest = await repo.image(tag)
        elif action == "index":
            digest = await repo.index(tag, other, *rng.choices(repo.pushed, k=rng.randrange(3)))
        elif action == "referrer":
            self.subjects[digest := await repo.image(tag, subject=other)] = other
        elif action == "signature":
            await repo.image(signature_tag(other))
            self.subjects[signature_tag(other)] = other
        elif action == "again":
            digest = other if await repo.push_again(other, tag) else ""
        elif action == "pin" and rng.random() < 0.4 and await repo.pin(other, 10**6):
            self.pinned.add(other)
        elif action == "delete" and may_delete:
            await repo.delete(tag or other)
        if tag and digest:
            self.written_tags[tag] = digest


async def content(repo: Repo) -> set[str]:
    return {*await repo.tags(), *await repo.manifests()}


@pytest.mark.parametrize("is_racing", [False, True])
@pytest.mark.parametrize("seed", SEEDS)
async def test_run_follows_its_preview_and_keeps_every_remaining_image_whole(
    repo: Repo, monkeypatch: pytest.MonkeyPatch, seed: int, is_racing: bool
) -> None:
    client, api = Client(repo, Random(seed)), repo.api
    for _ in range(45):
        await client.change(may_delete=True)
    keep_last, untagged = client.rng.randint(1, 3), client.rng.choice([None, 60, 60])
    await api.apply(policy(tags=["ci-*"], keep_last=keep_last, remove_untagged_after=untagged and f"{untagged}s"))
    await api.apply(document("TagRule", "rule", {"repositories": ["**"], "immutable": ["ci-0"], "allow_move": True}))
    advance_wall_clock(monkeypatch, 7200)
    before, tags_before, preview = await content(repo), await repo.tags(), await api.get("/retention/preview")
    planned = {row["tag"] or row["digest"] for row in preview["items"] if row["action"] == "remove"}
    assert all(row["reason"] for row in preview["items"])
    client.written_tags.clear()
    propose = api.services.proposer.propose

    async def propose_after_other_changes(command: Command) -> CommandResult:
        for _ in range(4 if is_racing and isinstance(command, RemoveImages) else 0):
            await client.change(may_delete=False)
        return await propose(command)

    monkeypatch.setattr(planner, "BATCH_STEPS", 1)
    monkeypatch.setattr(planner, "MAX_BATCH_STEPS", 2)  # Clients also get in between the parts of one image.
    monkeypatch.setattr(api.services.proposer, "propose", propose_after_other_changes)
    run = await repo.run()

    after, tags = await content(repo), await repo.tags()
    assert before - after <= planned
    assert run["tags"] + run["manifests"] + run["skipped"] == len(planned)
    assert client.written_tags.items() <= tags.items()
    assert {name for name in tags_before if name.startswith("keep-") or name == "ci-0"} <= after
    assert len([name for name in tags if name.startswith("ci-")]) >= min(
        keep_last, sum("ci-" in t for t in tags_before)
    )
    for name in tags:
        await repo.pull(name)
    assert client.pinned & before <= after
    assert {each for each, subject in client.subjects.items() if subject in after} & before <= after
    if not is_racing:
        assert before - after == planned
        assert (await api.get("/retention/preview"))["repositories"] == []  # Nothing was left for a second run.
        if planned:
            await api.post("/retention/undo", run=run["id"])
        assert await repo.tags() == tags_before
